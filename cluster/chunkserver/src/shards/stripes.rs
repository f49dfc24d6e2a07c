//! The stripes of one copyset, on its shards: reads with and without all fragments, and what the
//! leader needs to store and repair them.
//!
//! Called by the copyset. Must not know: maps, the log, whether a stripe is still named.
//! Invariants: `repair_never_loses`, `one_bad_block_is_one`.

use super::client::{ShardClient, Traffic};
use super::decoding::{self, Decoded, Loss, SomeMarked};
use super::marked_blocks::{BlockCollector, Mark, MarkedBlocks, smaller_reads};
use super::messages::{MISSING, ShardOp, decode_fragments, encode_fragments};
use crate::blocking::blocking;
use crate::metrics::Metrics;
use crate::store::slabs::Demand;
use crate::store::stripe::{FragmentId, Stripe, StripeId};
use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use smallvec::SmallVec;
use spline_types::coding::{DATA_FRAGMENTS, SHARDS, ShardId};
use spline_types::limits::CHUNK_BLOCK_BYTES;
use spline_types::{CopysetId, Fault, Level, Unavailable};
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

const BLOCK: usize = CHUNK_BLOCK_BYTES as usize;
/// How often a put is sent to a disk that is about to have room, and the pause in between.
const PUT_TRIES: u32 = 40;
const PUT_PAUSE: Duration = Duration::from_millis(50);
const LATER: Fault = Fault::Unavailable(Unavailable::Overloaded);

/// Why a stripe can not be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StripeError {
    /// It may be readable later.
    #[error("too few shards answer")]
    Unreachable,
    /// All shards have answered.
    #[error("a stripe has too few sound fragments")]
    Damaged,
}

/// One flag for each position of a shard.
pub type Positions = [bool; SHARDS];

/// For each position, the fault that a read of its fragment is known to get. It is then not asked.
pub type KnownFaults = [Option<Fault>; SHARDS];

/// A stripe as its shards have it.
pub struct Loaded {
    /// What can be decoded.
    pub decoded: Decoded,
    /// What each shard that was asked has returned, by fragment.
    pub answers: [Option<Result<MarkedBlocks, Fault>>; SHARDS],
    /// The shards that were asked and have not answered, but may do so later.
    pub silent: Positions,
}

impl Loaded {
    /// Whether a read may return wrong data, because a wrong block matches its checksum.
    pub fn has_wrong_block(&self) -> bool {
        let is_wrong = |(right, answer): (&Bytes, &Option<Result<MarkedBlocks, Fault>>)| {
            let Some(Ok(found)) = answer else { return false };
            let pairs = found.data.chunks(BLOCK).zip(right.chunks(BLOCK));
            pairs.enumerate().any(|(at, (block, right))| found.is_sound(at) && block != right)
        };
        self.decoded.has_wrong_block()
            || self.decoded.data().iter().zip(&self.answers).any(is_wrong)
    }
}

/// What a check of a stripe has found.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Checked {
    /// Blocks of fragments that are missing, bad or wrong, and that can be decoded.
    pub damaged: u64,
    /// Those of them that were stored again.
    pub repaired: u64,
    /// The shards that have not answered, but may do so later.
    pub silent: Positions,
    /// The shards that still lack their fragment, although some of it can be decoded.
    pub lacking: Positions,
    /// The shards that have answered, and of whose fragments some blocks cannot be decoded.
    pub unrepairable: Positions,
    /// What cannot be decoded without the silent shards. `None` if the data matches its hash.
    pub loss: Option<Box<Loss>>,
    /// As [`Decoded::has_wrong_block`].
    pub has_wrong_block: bool,
    /// A shard that has not taken its repaired fragment, and why.
    pub refusal: Option<(ShardId, Fault)>,
}

/// The shards of a copyset at one moment.
#[derive(Clone, Copy)]
pub struct Stripes<'a> {
    /// The way to them.
    pub client: &'a ShardClient,
    /// Counters.
    pub metrics: &'a Metrics,
    /// The copyset.
    pub copyset: CopysetId,
    /// By position.
    pub shards: [ShardId; SHARDS],
    /// Those that never answer again.
    pub lost: Positions,
    /// The cluster's level.
    pub level: Level,
}

impl Stripes<'_> {
    /// Reads runs of a chunk's blocks, each within one part, for a guest. Returns the data of each
    /// run, and whether a fragment needs a repair.
    ///
    /// # Errors
    /// If a block can be neither read nor decoded.
    pub async fn read(
        &self,
        stripe: &Stripe,
        runs: &[Range<u32>],
    ) -> Result<(Vec<Bytes>, bool), StripeError> {
        let mut spans: [Option<Range<u32>>; DATA_FRAGMENTS] = Default::default();
        for run in runs {
            let first = stripe.rows.locate(run.start);
            let span = spans[first.fragment].get_or_insert(first.block..first.block);
            span.end = first.block + run.len() as u32;
        }

        let spans = (0..).zip(spans).filter_map(|(fragment, span)| Some((fragment, span?)));
        let spans: SmallVec<_, DATA_FRAGMENTS> = spans.collect();
        let read = |(fragment, span): &(usize, Range<u32>)| {
            self.read_span(stripe, runs, *fragment, span.clone())
        };
        let pieces = match &spans[..] {
            [only] => vec![read(only).await?],
            all => Box::pin(try_join_all(all.iter().map(read))).await?,
        };

        let data_of = |run: &Range<u32>| {
            let first = stripe.rows.locate(run.start);
            let at = spans.partition_point(|(fragment, _)| *fragment < first.fragment);
            let skipped = (first.block - spans[at].1.start) as usize * BLOCK;
            pieces[at].0.slice(skipped..skipped + run.len() * BLOCK)
        };
        Ok((runs.iter().map(data_of).collect(), pieces.iter().any(|(_, is_damaged)| *is_damaged)))
    }

    async fn read_span(
        &self,
        stripe: &Stripe,
        runs: &[Range<u32>],
        fragment: usize,
        blocks: Range<u32>,
    ) -> Result<(Bytes, bool), StripeError> {
        let id = stripe.id;
        let (position, begun) = (id.position_of(fragment), Instant::now());
        let disk = self.shards[position].chunkserver;
        let mut is_damaged = false;
        if let Some(patience) = self.client.patience(disk, begun).filter(|_| !self.lost[position]) {
            let read = self.read_fragment(Traffic::Guest, id, fragment, blocks.clone());
            let answer = timeout_at(begun + patience, read).await.unwrap_or(Err(LATER));
            is_damaged = answer.as_ref().is_err_and(|fault| is_final(*fault));
            self.client.note_read(disk, begun, answer.is_err() && !is_damaged);
            if let Ok(data) = answer {
                return Ok((data, false));
            }
        }

        self.metrics.degraded_reads.inc();
        let (data, has_damage) =
            Box::pin(self.read_degraded(stripe, runs, fragment, blocks)).await?;
        Ok((data, is_damaged || has_damage))
    }

    /// Asks all shards, and decodes each block from the first four that have theirs. The wanted
    /// shard may answer first after all. Only the blocks of the `runs` must be readable. Also
    /// returns whether a shard has told of bad blocks.
    async fn read_degraded(
        &self,
        stripe: &Stripe,
        runs: &[Range<u32>],
        wanted: usize,
        blocks: Range<u32>,
    ) -> Result<(Bytes, bool), StripeError> {
        let mut is_needed = vec![false; blocks.len()];
        for run in runs {
            let first = stripe.rows.locate(run.start);
            if first.fragment == wanted {
                is_needed[(first.block - blocks.start) as usize..][..run.len()].fill(true);
            }
        }

        let ask = |fragment| {
            let read = self.read_marked(Traffic::Guest, stripe.id, fragment, blocks.clone());
            read.map(move |answer| (fragment, answer))
        };
        let mut answers: FuturesUnordered<_> = (0..SHARDS).map(ask).collect();

        let mut some = SomeMarked::default();
        let mut error = StripeError::Damaged;
        let mut awaited = self.lost.iter().filter(|is_lost| !**is_lost).count();
        while let Some((fragment, answer)) = answers.next().await {
            let is_lost = self.lost[stripe.id.position_of(fragment)];
            match answer {
                Ok(found) => some[fragment] = Some(found),
                Err(fault) if is_final(fault) || is_lost => {}
                Err(_) => error = StripeError::Unreachable,
            }
            if let Some(data) = decoding::read(&some, wanted, &is_needed) {
                return Ok((data, some.iter().flatten().any(|found| !found.is_whole())));
            }

            awaited -= usize::from(!is_lost);
            if awaited == 0 {
                break;
            }
        }
        Err(error)
    }

    /// Whether shards can tell and store which blocks of a fragment are bad.
    pub fn has_marks(&self) -> bool {
        self.level >= Level::BLOCK_REPAIR
    }

    /// Reads blocks of one fragment, also if some of them are bad.
    async fn read_marked(
        &self,
        traffic: Traffic,
        stripe: StripeId,
        fragment: usize,
        blocks: Range<u32>,
    ) -> Result<MarkedBlocks, Fault> {
        match self.read_fragment(traffic, stripe, fragment, blocks.clone()).await {
            Err(Fault::Corrupt) => {}
            read => return read.map(MarkedBlocks::sound),
        }
        if self.has_marks() {
            return Box::pin(self.examine(traffic, stripe, fragment, blocks)).await;
        }

        // The shard can only refuse a whole read, so smaller reads must find the bad blocks.
        let mut collector = BlockCollector::new(&blocks);
        let mut pending = smaller_reads(&blocks);
        while let Some(run) = pending.pop() {
            match self.read_fragment(traffic, stripe, fragment, run.clone()).await {
                Err(Fault::Corrupt) => pending.extend(smaller_reads(&run)),
                read => collector.set(run.start, &read?, Mark::Sound),
            }
        }
        Ok(collector.finish())
    }

    async fn examine(
        &self,
        traffic: Traffic,
        stripe: StripeId,
        fragment: usize,
        blocks: Range<u32>,
    ) -> Result<MarkedBlocks, Fault> {
        let shard = self.shards[stripe.position_of(fragment)];
        let op = ShardOp::Examine(FragmentId { stripe, index: fragment as u8 }, blocks.clone());
        let answer = self.client.call(traffic, self.copyset, shard, op, Bytes::new()).await?;
        let found = MarkedBlocks::decode(answer).filter(|it| it.marks.len() == blocks.len());
        found.ok_or(Fault::Internal)
    }

    /// Reads blocks of one fragment from its shard.
    ///
    /// # Errors
    /// As [`ShardClient::call`].
    pub async fn read_fragment(
        &self,
        traffic: Traffic,
        stripe: StripeId,
        fragment: usize,
        blocks: Range<u32>,
    ) -> Result<Bytes, Fault> {
        let (shard, bytes) = (self.shards[stripe.position_of(fragment)], blocks.len() * BLOCK);
        let op = ShardOp::Read(FragmentId { stripe, index: fragment as u8 }, blocks);
        let data = self.client.call(traffic, self.copyset, shard, op, Bytes::new()).await?;
        if data.len() == bytes { Ok(data) } else { Err(Fault::Corrupt) }
    }

    /// Reads a stripe from four shards. If that does not match its hash, the others are asked too.
    ///
    /// # Errors
    /// `Unreachable` if the process is ending.
    pub async fn load(&self, stripe: &Stripe, known: KnownFaults) -> Result<Loaded, StripeError> {
        self.load_from(stripe, DATA_FRAGMENTS, known).await
    }

    /// Asks so many shards `at_first`. If those are all, they also tell of old checksums.
    async fn load_from(
        &self,
        stripe: &Stripe,
        at_first: usize,
        known: KnownFaults,
    ) -> Result<Loaded, StripeError> {
        let id = stripe.id;
        let mut answers: [_; SHARDS] = std::array::from_fn(|at| known[id.position_of(at)].map(Err));
        let mut order = Vec::from_iter((0..SHARDS).filter(|at| answers[*at].is_none()));
        order.sort_by_key(|fragment| self.lost[id.position_of(*fragment)]);
        let read = async |fragment: usize| {
            let blocks = 0..stripe.fragment_blocks();
            if at_first == SHARDS && self.has_marks() {
                self.examine(Traffic::Background, id, fragment, blocks).await
            } else {
                self.read_marked(Traffic::Background, id, fragment, blocks).await
            }
        };

        let mut some = SomeMarked::default();
        let mut verified = None;
        for fragments in order.chunks(at_first) {
            let found = join_all(Vec::from_iter(fragments.iter().map(|at| read(*at)))).await;
            for (fragment, answer) in fragments.iter().zip(found) {
                some[*fragment] = answer.clone().ok();
                answers[*fragment] = Some(answer);
            }

            let found = some.clone();
            let hash = stripe.hash;
            verified = compute(move || decoding::verify(&found, hash)).await?;
            if verified.is_some() {
                break;
            }
        }

        let stripe = *stripe;
        let decoded = match verified {
            Some(data) => Decoded::Verified(data),
            None => compute(move || decoding::decode_each(&some, &stripe)).await?,
        };
        let silent = std::array::from_fn(|position| {
            let answer = &answers[id.fragment_at(position)];
            matches!(answer, Some(Err(fault)) if !is_final(*fault)) && !self.lost[position]
        });
        Ok(Loaded { decoded, answers, silent })
    }

    /// Reads all six fragments, and compares them with hash and parity. Stores a fragment again if
    /// that repairs any of its blocks, or if the hash vouches for blocks with old checksums.
    ///
    /// # Errors
    /// As [`Stripes::load`].
    pub async fn check(&self, stripe: &Stripe, known: KnownFaults) -> Result<Checked, StripeError> {
        let Loaded { decoded, answers, silent } = self.load_from(stripe, SHARDS, known).await?;
        let is_verified = matches!(decoded, Decoded::Verified(_));
        let mut checked = Checked {
            damaged: 0,
            repaired: 0,
            silent,
            lacking: Positions::default(),
            unrepairable: Positions::default(),
            loss: (!is_verified).then(|| Box::new(decoded.loss(stripe.rows))),
            has_wrong_block: decoded.has_wrong_block(),
            refusal: None,
        };

        for (fragment, right) in fragments_of(decoded).await?.iter().enumerate() {
            let position = stripe.id.position_of(fragment);
            let found = match &answers[fragment] {
                _ if self.lost[position] => continue,
                Some(Ok(found)) => Some(found),
                Some(Err(fault)) if is_final(*fault) => None,
                _ => continue,
            };
            checked.unrepairable[position] = !right.is_whole();
            // The slots of a fragment that is replaced become free.
            let demand = if found.is_some() { Demand::Recoding } else { Demand::Fragment };

            let blocks = repairable_blocks(found, right);
            if blocks == 0 {
                let is_old = found.is_some_and(|it| it.marks.contains(&Mark::OldChecksum));
                if is_old
                    && is_verified
                    && self.put(stripe.id, position, demand, right).await.is_ok()
                {
                    self.metrics.renewed_fragments.inc();
                }
                continue;
            }

            checked.damaged += blocks;
            checked.lacking[position] = found.is_none();
            if !self.can_put(right) {
                continue;
            }
            let shard = self.shards[position];
            match self.put(stripe.id, position, demand, right).await {
                Ok(()) => {
                    checked.repaired += blocks;
                    checked.lacking[position] = false;
                    self.metrics.repaired_fragments.inc();
                    let copyset = self.copyset;
                    let stripe = stripe.id;
                    tracing::warn!(%copyset, %stripe, %shard, blocks, "a fragment was repaired");
                }
                // The whole shard is gone, and the metadata server has it rebuilt.
                Err(MISSING) => checked.lacking[position] = false,
                Err(fault) => checked.refusal = Some((shard, fault)),
            }
        }
        Ok(checked)
    }

    /// Whether a shard can store a fragment, and that has anything to store.
    pub fn can_put(&self, blocks: &MarkedBlocks) -> bool {
        blocks.is_whole() || (self.has_marks() && blocks.has_sound())
    }

    /// Stores the fragment of the shard at a position.
    ///
    /// # Errors
    /// As [`ShardClient::call`].
    pub async fn put(
        &self,
        stripe: StripeId,
        position: usize,
        demand: Demand,
        blocks: &MarkedBlocks,
    ) -> Result<(), Fault> {
        let id = FragmentId { stripe, index: stripe.fragment_at(position) as u8 };
        let (op, payload) = if blocks.is_whole() {
            (ShardOp::Put(id, demand), blocks.data.clone())
        } else {
            assert!(self.has_marks(), "bad blocks are put at level {}", self.level);
            (ShardOp::PutMarked(id, demand), blocks.encode())
        };
        for _ in 1..PUT_TRIES {
            match self.call(position, op.clone(), payload.clone()).await {
                Err(LATER) => tokio::time::sleep(PUT_PAUSE).await,
                answer => return answer.map(drop),
            }
        }
        Err(LATER)
    }

    /// The fragments of the shard at a position.
    ///
    /// # Errors
    /// As [`ShardClient::call`].
    pub async fn list(&self, position: usize) -> Result<BTreeSet<FragmentId>, Fault> {
        self.ask_for_list(position, ShardOp::List).await
    }

    /// Those of them in which the shard knows of a bad block, as far as it can tell.
    ///
    /// # Errors
    /// As [`ShardClient::call`].
    pub async fn list_damaged(&self, position: usize) -> Result<BTreeSet<FragmentId>, Fault> {
        if !self.has_marks() {
            return Ok(BTreeSet::new());
        }
        self.ask_for_list(position, ShardOp::ListDamaged).await
    }

    async fn ask_for_list(
        &self,
        position: usize,
        op: ShardOp,
    ) -> Result<BTreeSet<FragmentId>, Fault> {
        // It comes from memory, and a dead host must not hold up each turn of a rebuild for long.
        let shard = self.shards[position];
        let answer =
            self.client.call(Traffic::Listing, self.copyset, shard, op, Bytes::new()).await?;
        Ok(decode_fragments(&answer).ok_or(Fault::Internal)?.into_iter().collect())
    }

    /// Removes fragments from the shard at a position.
    ///
    /// # Errors
    /// As [`ShardClient::call`].
    pub async fn delete(&self, position: usize, ids: &[FragmentId]) -> Result<(), Fault> {
        self.call(position, ShardOp::Delete, encode_fragments(ids.iter().copied())).await.map(drop)
    }

    async fn call(&self, position: usize, op: ShardOp, payload: Bytes) -> Result<Bytes, Fault> {
        self.client
            .call(Traffic::Background, self.copyset, self.shards[position], op, payload)
            .await
    }
}

/// Returns all fragments of a stripe, with their parity.
///
/// # Errors
/// As [`Stripes::load`].
pub async fn fragments_of(decoded: Decoded) -> Result<[MarkedBlocks; SHARDS], StripeError> {
    compute(move || decoded.into_fragments()).await?.ok_or(StripeError::Damaged)
}

/// Runs long arithmetic on a thread that may block.
async fn compute<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, StripeError> {
    blocking(move || Ok(work())).await.map_err(|_| StripeError::Unreachable)
}

/// Counts the sound blocks of the `right` fragment that a shard lacks, or has with other bytes.
fn repairable_blocks(found: Option<&MarkedBlocks>, right: &MarkedBlocks) -> u64 {
    let has = |at: usize| {
        found.is_some_and(|it| it.is_sound(at) && it.slice(at..at + 1) == right.slice(at..at + 1))
    };
    (0..right.marks.len()).filter(|at| right.is_sound(*at) && !has(*at)).count() as u64
}

/// Whether a shard has answered that it has no sound fragment.
pub fn is_final(fault: Fault) -> bool {
    matches!(fault, MISSING | Fault::Corrupt)
}

#[cfg(test)]
mod tests;
