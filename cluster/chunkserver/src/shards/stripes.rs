//! The stripes of one copyset, on its shards: reads with and without all fragments, and what the
//! leader needs to store and repair them.
//!
//! Called by the copyset. Must not know: maps, the log, whether a stripe is still named.

use super::client::{ShardClient, Traffic};
use super::codec::{self, Fragments, SomeFragments};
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
use spline_types::{CopysetId, Fault, Unavailable};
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

/// A stripe whose data matches its hash.
pub struct Loaded {
    /// Its data fragments.
    pub data: [Bytes; DATA_FRAGMENTS],
    /// What each shard that was asked has returned, by fragment.
    answers: [Option<Result<Bytes, Fault>>; SHARDS],
}

/// What a check of a stripe has found, in fragments.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Checked {
    /// Missing, damaged, or with wrong bytes.
    pub damaged: u64,
    /// Those of them that were put again.
    pub repaired: u64,
    /// On shards that have not answered.
    pub unchecked: u64,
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
            self.read_span(stripe.id, *fragment, span.clone())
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
        id: StripeId,
        fragment: usize,
        blocks: Range<u32>,
    ) -> Result<(Bytes, bool), StripeError> {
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
        Ok((Box::pin(self.read_degraded(id, fragment, blocks)).await?, is_damaged))
    }

    /// Asks all shards, and decodes from the first four. The wanted one may answer first after all.
    async fn read_degraded(
        &self,
        id: StripeId,
        wanted: usize,
        blocks: Range<u32>,
    ) -> Result<Bytes, StripeError> {
        let ask = |fragment| {
            let read = self.read_fragment(Traffic::Guest, id, fragment, blocks.clone());
            read.map(move |answer| (fragment, answer))
        };
        let mut answers: FuturesUnordered<_> = (0..SHARDS).map(ask).collect();

        let (mut some, mut error) = (SomeFragments::default(), StripeError::Damaged);
        let mut awaited = self.lost.iter().filter(|is_lost| !**is_lost).count();
        while let Some((fragment, answer)) = answers.next().await {
            let is_lost = self.lost[id.position_of(fragment)];
            match answer {
                Ok(data) if fragment == wanted => return Ok(data),
                Ok(data) => some[fragment] = Some(data),
                Err(fault) if is_final(fault) || is_lost => {}
                Err(_) => error = StripeError::Unreachable,
            }
            if some.iter().flatten().count() == DATA_FRAGMENTS {
                let data = codec::decode(&some).ok_or(StripeError::Damaged)?;
                return Ok(data[wanted].clone());
            }

            awaited -= usize::from(!is_lost);
            if awaited == 0 {
                break;
            }
        }
        Err(error)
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

    /// Reads a stripe from four shards, if possible not from those to `avoid`. If that does not
    /// match its hash, the others are asked too.
    ///
    /// # Errors
    /// If no four fragments match the hash.
    pub async fn load(&self, stripe: &Stripe, avoid: Positions) -> Result<Loaded, StripeError> {
        self.load_from(stripe, DATA_FRAGMENTS, avoid).await
    }

    async fn load_from(
        &self,
        stripe: &Stripe,
        at_first: usize,
        avoid: Positions,
    ) -> Result<Loaded, StripeError> {
        let is_lost = |fragment: usize| self.lost[stripe.id.position_of(fragment)];
        let mut order: [usize; SHARDS] = std::array::from_fn(|fragment| fragment);
        order.sort_by_key(|fragment| is_lost(*fragment) || avoid[stripe.id.position_of(*fragment)]);

        let mut answers: [Option<Result<Bytes, Fault>>; SHARDS] = Default::default();
        let (first, rest) = order.split_at(at_first);
        for fragments in [first, rest].into_iter().filter(|it| !it.is_empty()) {
            let blocks = 0..stripe.fragment_blocks();
            let read = |it: &usize| {
                self.read_fragment(Traffic::Background, stripe.id, *it, blocks.clone())
            };
            for (fragment, answer) in
                fragments.iter().zip(join_all(fragments.iter().map(read)).await)
            {
                answers[*fragment] = Some(answer);
            }

            let (some, hash) = (answers.clone().map(|answer| answer?.ok()), stripe.hash);
            let recovered = blocking(move || Ok(codec::recover(&some, hash))).await;
            if let Some(data) = recovered.map_err(|_| StripeError::Unreachable)? {
                return Ok(Loaded { data, answers });
            }
        }

        let may_answer = |fragment: usize| {
            matches!(answers[fragment], Some(Err(fault)) if !is_final(fault)) && !is_lost(fragment)
        };
        Err(if (0..SHARDS).any(may_answer) {
            StripeError::Unreachable
        } else {
            StripeError::Damaged
        })
    }

    /// Reads all six fragments, compares them with hash and parity, and puts the wrong ones again.
    ///
    /// # Errors
    /// As [`Stripes::load`].
    pub async fn check(&self, stripe: &Stripe) -> Result<Checked, StripeError> {
        let Loaded { data, answers } = self.load_from(stripe, SHARDS, Positions::default()).await?;
        let right = with_parity(data).await.ok_or(StripeError::Unreachable)?;

        let mut checked = Checked::default();
        for (fragment, (answer, right)) in answers.into_iter().flatten().zip(right).enumerate() {
            match answer {
                Ok(found) if found == right => {}
                Err(fault) if !is_final(fault) => checked.unchecked += 1,
                _ => {
                    checked.damaged += 1;
                    let position = stripe.id.position_of(fragment);
                    checked.repaired +=
                        u64::from(self.repair(stripe.id, position, right).await.is_ok());
                }
            }
        }
        Ok(checked)
    }

    /// Puts the fragment again that the shard at a position should have.
    ///
    /// # Errors
    /// As [`ShardClient::call`].
    pub async fn repair(
        &self,
        stripe: StripeId,
        position: usize,
        data: Bytes,
    ) -> Result<(), Fault> {
        self.put(stripe, position, Demand::Fragment, data).await?;
        self.metrics.repaired_fragments.inc();
        let shard = self.shards[position];
        tracing::warn!(copyset = %self.copyset, %stripe, %shard, "a fragment was repaired");
        Ok(())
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
        data: Bytes,
    ) -> Result<(), Fault> {
        let id = FragmentId { stripe, index: stripe.fragment_at(position) as u8 };
        for _ in 1..PUT_TRIES {
            match self.call(position, ShardOp::Put(id, demand), data.clone()).await {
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
        // It comes from memory, and a dead host must not hold up each turn of a rebuild for long.
        let (shard, none) = (self.shards[position], Bytes::new());
        let answer =
            self.client.call(Traffic::Listing, self.copyset, shard, ShardOp::List, none).await?;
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

/// Adds the parity, on a thread that may block.
pub async fn with_parity(data: [Bytes; DATA_FRAGMENTS]) -> Option<Fragments> {
    blocking(move || Ok(codec::encode(data))).await.ok().flatten()
}

/// Whether a shard has answered that it has no sound fragment.
pub fn is_final(fault: Fault) -> bool {
    matches!(fault, MISSING | Fault::Corrupt)
}
