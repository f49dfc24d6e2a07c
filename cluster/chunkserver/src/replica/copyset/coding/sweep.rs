//! Compares the shards with the maps: repairs the fragments that are missing or damaged, and
//! deletes those that no map names.
//!
//! `named_is_kept`: the shards are listed before an entry cancels the pending stripe, so no listed
//! fragment gets a name later. And a fragment is deleted only when all members have the entries
//! that have ended its names. That also keeps a leader from deleting whom a salvage has banned.
//! Invariants: `stripes_heal`, `space_comes_back`.

use super::{Failure, Leader, SLICE};
use crate::shards::stripes::{Positions, StripeError, Stripes, is_final, with_parity};
use crate::store::stripe::{FragmentId, Stripe, StripeId};
use futures_util::future::join_all;
use spline_types::Fault;
use spline_types::coding::{DATA_FRAGMENTS, SHARDS, ShardId};
use spline_types::limits::CHUNK_BLOCK_BYTES;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// Least time between two sweeps after changes,
const SWEEP_AFTER_CHANGES: Duration = Duration::from_secs(30);
/// while a disk is short of space or a fragment needs a repair,
const SWEEP_SOON: Duration = Duration::from_secs(2);
/// and without changes.
const SWEEP_EVERY: Duration = Duration::from_hours(1);
/// Most fragments that should wait for their deletion.
const BACKLOG_FRAGMENTS: usize = 4 * SHARDS;

/// What all shards have.
pub(super) struct Listing {
    lists: Vec<Result<BTreeSet<FragmentId>, Fault>>,
    /// The shards that have not answered, but may do so later.
    pub(super) silent: Positions,
}

impl Listing {
    pub(super) async fn of(stripes: Stripes<'_>) -> Self {
        let lists = join_all((0..SHARDS).map(|position| stripes.list(position))).await;
        let is_silent =
            |at: usize| lists[at].as_ref().is_err_and(|it| !is_final(*it)) && !stripes.lost[at];
        Self { silent: std::array::from_fn(is_silent), lists }
    }

    /// The shards that are not known to have their fragment of a stripe.
    pub(super) fn lacking(&self, stripe: StripeId) -> Positions {
        std::array::from_fn(|position| {
            let id = fragment_at(stripe, position);
            !self.lists[position].as_ref().is_ok_and(|list| list.contains(&id))
        })
    }

    /// Why a stripe can not be decoded, if the lists show that.
    pub(super) fn obstacle(&self, stripe: StripeId) -> Option<StripeError> {
        let there = SHARDS - count(self.lacking(stripe));
        let may_be_enough = there + count(self.silent) >= DATA_FRAGMENTS;
        let error = if may_be_enough { StripeError::Unreachable } else { StripeError::Damaged };
        (there < DATA_FRAGMENTS).then_some(error)
    }
}

pub(super) fn fragment_at(stripe: StripeId, position: usize) -> FragmentId {
    FragmentId { stripe, index: stripe.fragment_at(position) as u8 }
}

pub(super) fn fragment_bytes(stripe: &Stripe) -> usize {
    (stripe.fragment_blocks() * CHUNK_BLOCK_BYTES) as usize
}

fn count(positions: Positions) -> usize {
    positions.into_iter().filter(|it| *it).count()
}

/// What a sweep has seen. Another is due when this changes.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Seen {
    table_version: u32,
    starts: u64,
    stripes: u64,
}

#[derive(Default)]
pub(super) struct Sweeper {
    last: Option<(Instant, Seen)>,
    /// Fragments were put since, or the last sweep has left something.
    has_changes: bool,
    /// By the index from which on no map names them, the fragments to delete, each with its
    /// position.
    garbage: BTreeMap<u64, Vec<(usize, FragmentId)>>,
    /// The stripes that a read of all fragments could not recover.
    damaged: BTreeSet<StripeId>,
}

impl Sweeper {
    pub(super) fn note_put(&mut self) {
        self.has_changes = true;
    }

    /// Has a stripe deleted that no map names from the entry `index` on.
    pub(super) fn add_garbage(&mut self, stripe: StripeId, index: u64) {
        let fragments = (0..SHARDS).map(|position| (position, fragment_at(stripe, position)));
        self.garbage.entry(index).or_default().extend(fragments);
    }

    /// Whether much garbage waits for a member.
    pub(super) fn has_backlog(&self) -> bool {
        self.garbage.values().map(Vec::len).sum::<usize>() >= BACKLOG_FRAGMENTS
    }

    /// Deletes the garbage of which all members know. The next sweep finds what a failure leaves.
    pub(super) async fn collect(&mut self, leader: Leader<'_>) {
        let synced = leader.copyset.synced_by_all();
        let Some(stripes) = leader.stripes().filter(|_| leader.ensure_leading().is_ok()) else {
            return;
        };
        let due =
            Vec::from_iter(self.garbage.extract_if(..=synced, |_, _| true).flat_map(|it| it.1));

        let delete = async |position: usize| {
            let ids = Vec::from_iter(due.iter().filter(|it| it.0 == position).map(|it| it.1));
            ids.is_empty() || stripes.delete(position, &ids).await.is_ok()
        };
        self.has_changes |= join_all((0..SHARDS).map(delete)).await.contains(&false);
    }

    /// Sweeps if that is due. Returns whether more is to be repaired.
    pub(super) async fn advance(&mut self, leader: Leader<'_>) -> Result<bool, Failure> {
        let Leader { copyset, order, .. } = leader;
        let Some(stripes) = leader.stripes() else {
            *self = Self::default();
            publish_findings(leader, Vec::new(), 0);
            return Ok(false);
        };
        self.collect(leader).await;

        let seen = Seen {
            table_version: leader.table().version,
            starts: order.starts,
            stripes: copyset.shared.store.stored_bytes().stripes,
        };
        let is_due = self.last.is_none_or(|(at, last)| {
            let state = copyset.coding.state.lock();
            let may_lack = Seen { stripes: seen.stripes, ..last } != seen
                || !state.suspects.is_subset(&self.damaged)
                || (!state.incomplete.is_empty() && !order.is_paused);
            let has_changed = self.has_changes || last != seen;
            at.elapsed()
                >= match (has_changed, order.is_short_of_space) {
                    _ if may_lack => SWEEP_SOON,
                    (true, true) => SWEEP_SOON,
                    (true, false) => SWEEP_AFTER_CHANGES,
                    (false, _) => SWEEP_EVERY,
                }
        });
        if !is_due {
            return Ok(false);
        }

        self.last = None;
        let listing = Listing::of(stripes).await;
        let named = leader.named_stripes().await?;
        self.note_garbage(leader, &listing, &named);
        let has_more = self.repair(leader, stripes, &listing, &named).await?;

        // The store counts later, and would miss a stripe that comes and goes before it does.
        let seen = Seen { stripes: named.len() as u64, ..seen };
        self.last = (!has_more).then(|| (Instant::now(), seen));
        Ok(has_more)
    }

    fn note_garbage(
        &mut self,
        leader: Leader<'_>,
        listing: &Listing,
        named: &BTreeMap<StripeId, Stripe>,
    ) {
        let lists = listing.lists.iter().enumerate();
        let listed = lists.flat_map(|(at, list)| list.iter().flatten().map(move |id| (at, *id)));
        let is_unnamed = |&(position, id): &(usize, FragmentId)| {
            !named.contains_key(&id.stripe) || id != fragment_at(id.stripe, position)
        };

        // Garbage that waits is listed again. With a later index, it might wait for ever.
        let waiting = BTreeSet::from_iter(self.garbage.values().flatten().copied());
        let garbage = listed.filter(is_unnamed).filter(|it| !waiting.contains(it));
        self.garbage.entry(leader.begun()).or_default().extend(garbage);
        self.garbage.retain(|_, fragments| !fragments.is_empty());
        self.has_changes = listing.silent.contains(&true);
        self.damaged.retain(|id| named.contains_key(id));
        tracing::debug!(
            copyset = %leader.order.copyset,
            stripes = named.len(),
            garbage = self.garbage.values().map(Vec::len).sum::<usize>(),
            silent = count(listing.silent),
            "the shards are listed"
        );
    }

    /// Repairs for a while, first the stripes that lack most. Returns whether some are left.
    async fn repair(
        &mut self,
        leader: Leader<'_>,
        stripes: Stripes<'_>,
        listing: &Listing,
        named: &BTreeMap<StripeId, Stripe>,
    ) -> Result<bool, Failure> {
        let suspects = std::mem::take(&mut leader.copyset.coding.state.lock().suspects);
        let to_put = |id: StripeId| -> Positions {
            let lacking = listing.lacking(id);
            std::array::from_fn(|at| lacking[at] && listing.lists[at].is_ok() && !stripes.lost[at])
        };
        let is_beyond_repair = |id: &StripeId| listing.obstacle(*id) == Some(StripeError::Damaged);
        let is_doubted = |id: &StripeId| suspects.contains(id) || self.damaged.contains(id);
        let is_due = |it: &&Stripe| {
            listing.obstacle(it.id).is_none()
                && (is_doubted(&it.id) || to_put(it.id).contains(&true))
        };
        let mut due =
            Vec::from_iter(named.values().filter(is_due).map(|it| (*it, is_doubted(&it.id))));
        due.sort_by_key(|(stripe, _)| count(listing.lacking(stripe.id)));

        let (begun, mut outcome) = (Instant::now(), Ok(()));
        let mut left = Vec::new();
        let waits = |id: &&StripeId| listing.obstacle(**id) == Some(StripeError::Unreachable);
        let waiting = Vec::from_iter(named.keys().filter(waits).copied());
        // A shard does not become whole by falling silent.
        let known = leader.copyset.coding.state.lock().incomplete.clone();
        let publish = |sweeper: &Self, stripes_left: &[(Stripe, bool)]| {
            let unrepaired = || stripes_left.iter().map(|(it, _)| &it.id).chain(&waiting);
            let lacks = |at: &usize| {
                (listing.silent[*at] && known.contains(&stripes.shards[*at]))
                    || unrepaired().any(|id| to_put(*id)[*at])
            };
            let incomplete = (0..SHARDS).filter(lacks).map(|at| stripes.shards[at]).collect();
            let is_damaged = |id: &&StripeId| is_beyond_repair(id) || sweeper.damaged.contains(id);
            publish_findings(leader, incomplete, named.keys().filter(is_damaged).count());
        };
        publish(self, &due);
        note_listed(leader, stripes, listing);
        while let Some((stripe, is_doubted)) = due.pop() {
            let repair =
                repair(stripes, &stripe, listing.lacking(stripe.id), to_put(stripe.id), is_doubted);
            match leader.paced(fragment_bytes(&stripe) * DATA_FRAGMENTS, Box::pin(repair)).await {
                Ok(()) => _ = self.damaged.remove(&stripe.id),
                Err(Failure::Stripe(StripeError::Damaged)) => _ = self.damaged.insert(stripe.id),
                Err(failure) => {
                    outcome = Err(failure);
                    left.push((stripe, is_doubted));
                }
            }
            if begun.elapsed() > SLICE && !self.damaged.contains(&stripe.id) {
                break;
            }
        }

        let has_more = !due.is_empty();
        left.append(&mut due);
        left.iter()
            .filter(|(_, is_doubted)| *is_doubted)
            .for_each(|(it, _)| leader.copyset.suspect(it.id));
        publish(self, &left);
        outcome.map(|()| has_more)
    }
}

/// Notes the shards for which the findings hold.
fn note_listed(leader: Leader<'_>, stripes: Stripes<'_>, listing: &Listing) {
    let listed = &mut leader.copyset.coding.state.lock().listed;
    let is_listed =
        |at: &usize| listing.lists[*at].is_ok() || listed.contains(&stripes.shards[*at]);
    *listed = (0..SHARDS).filter(is_listed).map(|at| stripes.shards[at]).collect();
}

/// Makes them part of the next report.
fn publish_findings(leader: Leader<'_>, incomplete: Vec<ShardId>, damaged: usize) {
    let mut state = leader.copyset.coding.state.lock();
    if damaged as u64 > state.damaged_stripes {
        let copyset = leader.order.copyset;
        tracing::error!(%copyset, stripes = damaged, "stripes have too few sound fragments");
    }
    (state.incomplete, state.damaged_stripes) = (incomplete, damaged as u64);
}

/// Puts fragments of a stripe again. If it `is_doubted`, only a read of all shows which.
async fn repair(
    stripes: Stripes<'_>,
    stripe: &Stripe,
    lacking: Positions,
    to_put: Positions,
    is_doubted: bool,
) -> Result<(), Failure> {
    if is_doubted {
        return Ok(stripes.check(stripe).await.map(drop)?);
    }

    let data = stripes.load(stripe, lacking).await?.data;
    let fragments = with_parity(data).await.ok_or(Failure::Disk(Fault::Internal))?;
    for position in (0..SHARDS).filter(|position| to_put[*position]) {
        let put =
            stripes.repair(stripe.id, position, fragments[stripe.id.fragment_at(position)].clone());
        put.await.map_err(|fault| Failure::Shard(stripes.shards[position], fault))?;
    }
    Ok(())
}
