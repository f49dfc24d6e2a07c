//! Finds the chunks that are due, and gives each a new stripe.
//!
//! Invariants: `fragments_before_finish`, `coding_is_invisible`. Coding replaces three copies by
//! the leader's, so a second replica must confirm each block, and the hash each carried one.

use super::plan::{Plan, Terms};
use super::sweep::Sweeper;
use super::{Failure, Leader, SLICE};
use crate::blocking::blocking;
use crate::replica::repair::HashRequest;
use crate::shards::AUDIT;
use crate::shards::codec::{self, Fragments};
use crate::shards::stripes::{Positions, StripeError, Stripes};
use crate::state_machine::command::Command;
use crate::state_machine::fence::coding::PendingStripe;
use crate::store::chunk::{Blocks, PIECE_BLOCKS, PIECES, PartHash};
use crate::store::chunk_map::{PART_BLOCKS, PARTS, Parts, part_of};
use crate::store::chunk_store::{NewStripe, Steps};
use crate::store::part_hash::HashMethod;
use crate::store::slabs::Demand;
use crate::store::stripe::{BlockSet, FragmentId, Stripe, StripeId};
use crate::store::{MapId, StoreError};
use bytes::Bytes;
use futures_util::future::{join, join_all};
use spline_types::coding::{DATA_FRAGMENTS, SHARDS};
use spline_types::limits::{CHUNK_BLOCK_BYTES, CHUNK_BLOCKS};
use spline_types::space::SpacePriority;
use spline_types::{ChunkId, Fault, Invalid};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// A chunk is due if it frees so many slots on all disks together: 3 MiB.
const GAIN_MIN: i64 = 48;
/// A chunk that could not be coded is left alone for so long, unless overwrites wait.
const SKIP_FOR: Duration = Duration::from_secs(60);
/// After a shard had no room, stripes do not grow for so long.
const NO_GROWTH_FOR: Duration = Duration::from_secs(10);
/// The chunks are searched at most so often, unless a disk is full.
const SEARCH_EVERY: Duration = Duration::from_secs(2);
/// How long a peer may take to apply the entry that has begun the stripe, and how often it is
/// asked.
const PEER_WAIT: Duration = Duration::from_secs(1);
const PEER_LOOK_EVERY: Duration = Duration::from_millis(5);
const BLOCK: usize = CHUNK_BLOCK_BYTES as usize;

/// What decides whether chunks are due. While it stays the same, no search finds more.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Rule {
    applied: u64,
    /// Pieces that have not changed after this index are cold.
    cold: Option<u64>,
    /// A member's disk is full, so any gain counts.
    is_urgent: bool,
    may_grow: bool,
    /// Old stripes can not be deleted while a member lags, so new ones would only take space.
    may_recode: bool,
    /// A replica transfer would begin again if a chunk got its first stripe.
    only_recodes: bool,
    excluded: usize,
}

#[derive(Default)]
pub(super) struct NewStripes {
    /// The largest gain last.
    due: Vec<ChunkId>,
    searched: Option<(Instant, Rule)>,
    skipped: BTreeMap<ChunkId, Instant>,
    /// When a shard had no room for a larger stripe, and which.
    no_room: Option<(Instant, Failure)>,
}

impl NewStripes {
    /// Codes for a while. Returns whether more is due.
    pub(super) async fn advance(
        &mut self,
        leader: Leader<'_>,
        cold: Option<u64>,
        sweeper: &mut Sweeper,
    ) -> Result<bool, Failure> {
        let Leader { copyset, order, .. } = leader;
        let is_urgent = copyset.has_full_member() || copyset.coding.lent_slots() > 0;
        // A new shard would never catch up.
        let is_moving = order.change.is_some_and(|it| it.version > leader.table().version);
        let is_possible = order.after.is_some() && !order.is_paused && (is_urgent || !is_moving);
        let Some(stripes) = leader.stripes().filter(|_| is_possible) else { return Ok(false) };

        let begun = Instant::now();
        self.no_room.take_if(|(at, _)| begun - *at >= NO_GROWTH_FOR);
        let rule = Rule {
            applied: leader.begun(),
            cold: if is_urgent || order.is_short_of_space { Some(u64::MAX) } else { cold },
            is_urgent,
            may_grow: self.no_room.is_none(),
            may_recode: !sweeper.has_backlog(),
            only_recodes: copyset.shared.is_sending(),
            excluded: leader.orders.excluded.len(),
        };
        self.search(leader, rule).await;

        while let Some(chunk) = self.due.pop() {
            let Some(plan) = plan_of(leader, rule, chunk, None) else { continue };
            let bytes = (plan.rows().count() * PART_BLOCKS) as usize * BLOCK * SHARDS;
            match leader.paced(bytes, Box::pin(code(leader, stripes, rule, chunk, sweeper))).await {
                Ok(true) => sweeper.collect(leader).await,
                Ok(false) | Err(Failure::Stripe(StripeError::Damaged)) => {
                    self.skipped.insert(chunk, Instant::now());
                }
                Err(failure) => {
                    self.searched = None;
                    if plan.grows() && matches!(failure, Failure::Shard(_, Fault::NoSpace)) {
                        self.no_room = Some((Instant::now(), failure));
                    }
                    return Err(failure);
                }
            }
            let is_outdated = (copyset.has_full_member() && !is_urgent)
                || (copyset.shared.is_sending() && !rule.only_recodes)
                || (sweeper.has_backlog() && rule.may_recode);
            if begun.elapsed() > SLICE || is_outdated {
                return Ok(true);
            }
        }
        self.no_room.map_or(Ok(false), |(_, failure)| Err(failure))
    }

    async fn search(&mut self, leader: Leader<'_>, rule: Rule) {
        let (now, shared) = (Instant::now(), &leader.copyset.shared);
        let (skipped, lent) = (self.skipped.len(), leader.copyset.coding.lent_slots());
        let skip_for = if rule.is_urgent { SEARCH_EVERY } else { SKIP_FOR };
        self.skipped.retain(|_, at| now - *at < skip_for);
        let is_current = self.searched.is_some_and(|(at, last)| {
            let is_same = last == rule && self.skipped.len() == skipped && lent == 0;
            let may_wait = !self.due.is_empty() || now - at < SEARCH_EVERY;
            is_same || (may_wait && !rule.is_urgent)
        });
        if is_current {
            return;
        }

        shared.drop_all_dead().await;
        let mut chunks =
            Vec::from_iter(shared.store.list(|_, _| true).await.iter().map(|it| it.chunk));
        chunks.dedup();
        let (mut due, mut steps) = (Vec::new(), Steps::default());
        for chunk in chunks.into_iter().filter(|chunk| !self.skipped.contains_key(chunk)) {
            due.extend(plan_of(leader, rule, chunk, None).map(|plan| (plan.gain, chunk)));
            steps.visited_slots().await;
        }
        due.sort_unstable();

        let is_held_up = !self.skipped.is_empty() || !rule.may_recode;
        if due.is_empty() && !(is_held_up && leader.copyset.has_full_member()) {
            // Whatever overwrites still have, no coding brings back.
            leader.copyset.coding.give_back(lent);
        }
        self.due = due.into_iter().map(|(_, chunk)| chunk).collect();
        self.searched = Some((now, rule));
    }
}

/// The plan for a chunk, if it is due. It may be limited to some parts.
fn plan_of(leader: Leader<'_>, rule: Rule, chunk: ChunkId, only: Option<Parts>) -> Option<Plan> {
    let Leader { copyset, orders, .. } = leader;
    let changed = copyset.shared.changed(chunk);
    let is_cold = |part: &usize| {
        let piece = *part * PIECES as usize / PARTS;
        only.map_or(Some(changed[piece]) <= rule.cold, |only| only.has(*part))
    };

    let ignores_gain = copyset.server.codes_without_gain;
    let terms = Terms {
        cold: (0..PARTS).filter(is_cold).collect(),
        replicas: copyset.voters().count() as u64,
        may_grow: rule.may_grow,
        ignores_gain,
    };
    let plan = Plan::of(&copyset.shared.store.family(chunk), terms);
    let least = if rule.is_urgent || ignores_gain { 1 } else { GAIN_MIN };
    let is_due = plan.gain >= least || (ignores_gain && !plan.maps.is_empty());
    let is_allowed = !orders.excludes(chunk.volume)
        && if plan.old.is_some() { rule.may_recode } else { !rule.only_recodes };
    (is_due && is_allowed && plan.rows().count() > 0).then_some(plan)
}

/// Gives a chunk a new stripe. Returns false if it has changed too much meanwhile.
async fn code(
    leader: Leader<'_>,
    stripes: Stripes<'_>,
    rule: Rule,
    chunk: ChunkId,
    sweeper: &mut Sweeper,
) -> Result<bool, Failure> {
    let shared = &leader.copyset.shared;
    let newest = || shared.store.family(chunk).pop();
    let Some(since) = newest().map(|(_, map)| map.history.since) else { return Ok(false) };
    let id = StripeId(rand::random());
    let begun =
        leader.log(Command::Begin(Some(PendingStripe { chunk, id, since })), Bytes::new()).await?;

    // Only now do the replicas note what changes.
    let source = newest().map(|(id, _)| id);
    let Some((source, plan)) = source.zip(plan_of(leader, rule, chunk, None)) else {
        return Ok(false);
    };
    let fresh = read_confirmed(leader, source, plan.parts(), begun).await?;
    let plan = plan_of(leader, rule, chunk, Some(fresh.parts));
    let is_same_source = newest().is_some_and(|(id, _)| id == source);
    let Some(mut plan) = plan.filter(|_| is_same_source) else { return Ok(false) };

    // A repair turns zeros into holes, so a replica may lack a kept map that has nothing else.
    let had_maps = !plan.maps.is_empty();
    plan.maps.retain(|until, blocks| *until == MapId::LIVING || !fresh.are_zeros(blocks));
    if had_maps && plan.maps.is_empty() {
        return Ok(false);
    }

    let old = match plan.old.filter(|_| plan.carried.count() > 0) {
        Some(old) => Some((old, stripes.load(&old, Positions::default()).await?.data)),
        None => None,
    };
    let to_build = plan.clone();
    let built = blocking(move || Ok(build(id, &to_build, &fresh.blocks, old))).await;
    let (stripe, fragments) = built.ok().flatten().ok_or(Failure::Disk(Fault::Internal))?;

    sweeper.note_put();
    put_all(leader, stripes, id, fragments, plan.grows()).await?;
    let new = NewStripe { stripe, carried: plan.carried, maps: plan.maps };
    tracing::trace!(target: AUDIT, stripe = id.0, "finished");
    let finished = match leader.log(Command::Finish(chunk), new.encode()).await {
        Err(Failure::Log(Fault::Invalid(Invalid::Gone))) => {
            sweeper.add_garbage(id, leader.begun());
            return Ok(false);
        }
        finished => finished?,
    };

    shared.metrics.stripes_made.inc();
    plan.old.iter().for_each(|old| sweeper.add_garbage(old.id, finished));
    leader.copyset.coding.give_back(plan.freed);
    Ok(true)
}

/// The blocks of some parts that lie in slots.
#[derive(Default)]
struct FreshParts {
    parts: Parts,
    blocks: BTreeMap<u32, Bytes>,
}

impl FreshParts {
    fn are_zeros(&self, blocks: &BlockSet) -> bool {
        let mut named = self.blocks.iter().filter(|(block, _)| blocks.has(**block));
        named.all(|(_, bytes)| bytes.iter().all(|byte| *byte == 0))
    }
}

/// Reads those of the `parts` of a map that are sound, and the same on a peer.
async fn read_confirmed(
    leader: Leader<'_>,
    source: MapId,
    parts: Parts,
    begun: u64,
) -> Result<FreshParts, Failure> {
    let shared = &leader.copyset.shared;
    let mut fresh = FreshParts::default();
    let Some(chunk) = shared.store.visit(source).filter(|_| !parts.is_empty()) else {
        return Ok(fresh);
    };
    let method = HashMethod::at(shared.level());

    let read = async {
        let mut hashes = BTreeMap::new();
        for first in (0..CHUNK_BLOCKS).step_by(PIECE_BLOCKS as usize) {
            let piece = part_of(first)..part_of(first + PIECE_BLOCKS);
            let wanted = Vec::from_iter(piece.filter(|part| parts.has(*part)));
            let export = |part: &usize| {
                chunk.export(*part as u32 * PART_BLOCKS..(*part as u32 + 1) * PART_BLOCKS)
            };
            for (part, exported) in wanted.iter().zip(join_all(wanted.iter().map(export)).await) {
                let Blocks { sums, data, has_damage } = exported?;
                let blocks = data
                    .iter()
                    .flat_map(|run| run.as_chunks::<BLOCK>().0.iter().map(|it| run.slice_ref(it)));
                let blocks = Vec::from_iter(sums.iter().map(|(block, _)| *block).zip(blocks));
                if !has_damage {
                    hashes.insert(*part, method.hash(blocks.iter().map(|(at, it)| (*at, &it[..]))));
                    fresh.blocks.extend(blocks);
                }
            }
        }
        Ok::<_, StoreError>(hashes)
    };
    let (ours, theirs) =
        join(read, peer_hashes(leader, source, HashRequest { parts, method }, begun)).await;

    let ours = ours.map_err(|error| Failure::Disk(error.fault()))?;
    let is_same =
        |(part, hash): &PartHash| hash.is_some_and(|it| ours.get(part) == Some(&it.get()));
    fresh.parts = theirs?.into_iter().filter(is_same).map(|(part, _)| part).collect();
    Ok(fresh)
}

/// Asks a peer that has applied the entry `begun`. One that lags could lack the same write as the
/// leader's disk. Peers are tried in a random order, because one may have damage.
async fn peer_hashes(
    Leader { copyset, .. }: Leader<'_>,
    source: MapId,
    request: HashRequest,
    begun: u64,
) -> Result<Vec<PartHash>, Failure> {
    let mut peers = copyset.transfer_targets();
    let turn = rand::random::<u8>() as usize % peers.len().max(1);
    peers.rotate_left(turn);
    for peer in peers {
        let has_applied = async {
            while copyset.progress_of(peer, source).await?.applied < begun {
                tokio::time::sleep(PEER_LOOK_EVERY).await;
            }
            Some(())
        };
        if tokio::time::timeout(PEER_WAIT, has_applied).await == Ok(Some(()))
            && let Ok(hashes) = copyset.hashes_of(peer, source, request).await
        {
            return Ok(hashes.parts);
        }
    }
    Err(Failure::Unconfirmed)
}

/// Makes all fragments. `None` if they do not decode, which only bad memory can cause.
fn build(
    id: StripeId,
    plan: &Plan,
    fresh: &BTreeMap<u32, Bytes>,
    old: Option<(Stripe, [Bytes; DATA_FRAGMENTS])>,
) -> Option<(Stripe, Fragments)> {
    let mut stripe = Stripe { id, rows: plan.rows(), ..Stripe::default() };
    let mut data: [_; DATA_FRAGMENTS] =
        std::array::from_fn(|_| vec![0; stripe.fragment_blocks() as usize * BLOCK]);
    let carried = |block| {
        let (old, fragments) = old.as_ref().filter(|_| plan.carried.has(block))?;
        let from = old.rows.locate(block);
        Some(&fragments[from.fragment][from.block as usize * BLOCK..][..BLOCK])
    };
    for block in 0..CHUNK_BLOCKS {
        // A block that was written after it was read has changed its part, which stays in slots.
        let fresh = || fresh.get(&block).filter(|_| plan.fresh.has(block)).map(|it| &it[..]);
        let Some(bytes) = carried(block).or_else(fresh) else { continue };
        let to = stripe.rows.locate(block);
        data[to.fragment][to.block as usize * BLOCK..][..BLOCK].copy_from_slice(bytes);
    }

    let data = data.map(Bytes::from);
    stripe.hash = codec::hash(&data);
    Some((stripe, codec::encode(data).filter(codec::is_decodable)?))
}

/// Stores all six fragments. If one fails, the others are deleted: no entry can name them.
async fn put_all(
    leader: Leader<'_>,
    stripes: Stripes<'_>,
    id: StripeId,
    fragments: Fragments,
    grows: bool,
) -> Result<(), Failure> {
    let put = |position: usize| {
        let demand = demand_of(leader, stripes, position, grows);
        stripes.put(id, position, demand, fragments[id.fragment_at(position)].clone())
    };
    let answers = join_all((0..SHARDS).map(put)).await;
    let failed =
        |(shard, answer): (_, &Result<(), Fault>)| Some(Failure::Shard(shard, answer.err()?));
    let Some(failure) = stripes.shards.into_iter().zip(&answers).find_map(failed) else {
        return Ok(());
    };

    for position in (0..SHARDS).filter(|position| answers[*position].is_ok()) {
        let fragment = FragmentId { stripe: id, index: id.fragment_at(position) as u8 };
        // A sweep finds what remains.
        let _ = stripes.delete(position, &[fragment]).await;
    }
    Err(failure)
}

/// A larger stripe takes space for good from a disk that has no replica to free. That disk may only
/// get as full as the members are (`background_never_fills`).
fn demand_of(leader: Leader<'_>, stripes: Stripes<'_>, position: usize, grows: bool) -> Demand {
    let copyset = leader.copyset;
    let nearly_full = copyset.server.nearly_full.load();
    if !grows || copyset.voters().any(|it| it == stripes.shards[position].chunkserver) {
        Demand::Recoding
    } else if copyset.has_full_member() {
        Demand::Fragment
    } else if copyset.voters().any(|it| nearly_full.contains(&it)) {
        SpacePriority::Guest.into()
    } else {
        SpacePriority::Background.into()
    }
}
