//! The stripes whose data does not match their hash, and what that costs.
//!
//! The sweep adds them. Only lost blocks that a map still names are damage. A stripe without such
//! blocks is replaced, so that its data is redundant again (`one_bad_block_is_one`).

use super::Leader;
use crate::shards::decoding::Loss;
use crate::shards::stripes::Positions;
use crate::store::chunk_store::Steps;
use crate::store::stripe::{BlockSet, StripeId};
use spline_types::ChunkId;
use spline_types::damage::{Damage, Unreadable};
use spline_types::limits::{CHUNK_BLOCK_BYTES, CHUNK_BYTES};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// Such a stripe is read again after so long if a read or a scrub has failed on it,
const SUSPECT_AFTER: Duration = Duration::from_secs(10);
/// and otherwise after so long.
pub(super) const STALE_AFTER: Duration = Duration::from_mins(10);
/// While entries are applied, the losses are compared with the maps so often.
const COUNT_EVERY: Duration = Duration::from_secs(1);

/// What a stripe had lost when it was last checked.
pub(super) struct StripeLoss {
    pub(super) chunk: ChunkId,
    /// What is lost for certain.
    pub(super) loss: Box<Loss>,
    /// Some block is wrong, so any may be.
    pub(super) has_wrong_block: bool,
    /// The shards that have not answered the last check.
    pub(super) silent: Positions,
    /// The shards that lack a fragment of which something could be decoded, or blocks for which a
    /// silent shard is needed.
    pub(super) lacking: Positions,
    /// `None` if the shards may have changed since.
    pub(super) checked_at: Option<Instant>,
}

#[derive(Default)]
pub(super) struct Losses {
    stripes: BTreeMap<StripeId, StripeLoss>,
    /// When they were last compared with the maps, and at which index. `None` after a change.
    counted: Option<(Instant, u64)>,
    /// The chunks whose stripes have lost only blocks that no map names.
    pub(super) to_replace: BTreeSet<ChunkId>,
    /// The chunks whose living maps have exposed blocks in their stripes.
    pub(super) to_fill: BTreeSet<ChunkId>,
}

impl Losses {
    pub(super) fn get(&self, stripe: StripeId) -> Option<&StripeLoss> {
        self.stripes.get(&stripe)
    }

    /// The blocks that a stripe is known to have lost.
    pub(super) fn lost_in(&self, stripe: StripeId) -> &BlockSet {
        self.get(stripe).map_or(&BlockSet::EMPTY, |it| &it.loss.lost)
    }

    /// Takes the result of a check. A silent shard may have what seems lost, so such a check does
    /// not change what is reported.
    pub(super) fn set_checked(&mut self, stripe: StripeId, mut found: StripeLoss) {
        if found.silent.contains(&true) {
            let before = self.stripes.remove(&stripe);
            found.has_wrong_block = before.as_ref().is_some_and(|it| it.has_wrong_block);
            found.loss = before.map_or_else(|| Box::new(Loss::NONE), |it| it.loss);
        }
        self.set(stripe, found);
    }

    /// Takes a loss that is certain.
    pub(super) fn set(&mut self, stripe: StripeId, found: StripeLoss) {
        self.stripes.insert(stripe, found);
        self.counted = None;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.stripes.is_empty()
    }

    /// Notes that a stripe matches its hash.
    pub(super) fn remove(&mut self, stripe: StripeId) {
        if self.stripes.remove(&stripe).is_some() {
            self.counted = None;
        }
    }

    /// Notes that a stripe has replaced another, and which `lost` blocks it has carried over.
    pub(super) fn hand_on(&mut self, old: StripeId, new: StripeId, lost: &BlockSet) {
        let Some(mut known) = self.stripes.remove(&old) else { return };
        if !lost.is_empty() {
            known.loss.lost.clone_from(lost);
            self.stripes.insert(new, StripeLoss { checked_at: None, ..known });
        }
        self.counted = None;
    }

    /// Has all stripes checked again, because the shards have changed.
    pub(super) fn expire(&mut self) {
        self.stripes.values_mut().for_each(|it| it.checked_at = None);
    }

    /// Whether a suspicion is a reason to read a stripe now.
    pub(super) fn may_check(&self, stripe: StripeId, now: Instant) -> bool {
        self.get(stripe).and_then(|it| it.checked_at).is_none_or(|at| now - at >= SUSPECT_AFTER)
    }

    /// Whether a stripe is among these, and another check may find more of it, or less.
    pub(super) fn is_stale(&self, stripe: StripeId, silent: Positions, now: Instant) -> bool {
        self.get(stripe).is_some_and(|it| {
            it.silent != silent || it.checked_at.is_none_or(|at| now - at >= STALE_AFTER)
        })
    }

    /// Whether the shard at a position lacks a fragment of any of these stripes.
    pub(super) fn lacks_any(&self, position: usize) -> bool {
        self.stripes.values().any(|it| it.lacking[position])
    }

    /// Compares the losses with the maps if either has changed, and puts the damage into the next
    /// report.
    pub(super) async fn count(&mut self, leader: Leader<'_>) {
        let now = Instant::now();
        let applied = leader.copyset.group.applied().unwrap_or(0);
        let is_current = |(at, index)| index == applied || now - at < COUNT_EVERY;
        if self.counted.is_some_and(is_current) {
            return;
        }
        self.counted = Some((now, applied));
        self.to_replace.clear();
        self.to_fill.clear();
        if !self.stripes.is_empty() {
            leader.copyset.shared.drop_all_dead().await;
        }

        let store = &leader.copyset.shared.store;
        let mut damage = Damage::default();
        let mut damaged = BTreeSet::new();
        let mut unnamed = Vec::new();
        let mut steps = Steps::default();
        for (id, known) in &self.stripes {
            steps.visited_slots().await;
            let Some(named) = store.coded_of(known.chunk).filter(|it| it.stripe.id == *id) else {
                unnamed.push(*id);
                continue;
            };
            let living = store.get(known.chunk).and_then(|it| it.map().history.coded.clone());
            let living = living.map_or(BlockSet::EMPTY, |it| it.blocks);

            if let Some(unreadable) = known.unreadable(&named.blocks, &living) {
                damage.add(unreadable);
                damaged.insert(*id);
                if !living.intersection(&known.loss.exposed).is_empty() {
                    self.to_fill.insert(known.chunk);
                }
            } else if !known.silent.contains(&true) {
                self.to_replace.insert(known.chunk);
            }
        }
        unnamed.iter().for_each(|id| _ = self.stripes.remove(id));

        let mut state = leader.copyset.coding.state.lock();
        if damaged.len() > state.damaged.len() {
            let copyset = leader.order.copyset;
            tracing::error!(%copyset, stripes = damaged.len(), "stripes have lost blocks");
        }
        state.damage = damage;
        state.damaged = damaged;
    }
}

impl StripeLoss {
    /// The damage, if any maps have the blocks `named` in the stripe, and the living map `living`.
    fn unreadable(&self, named: &BlockSet, living: &BlockSet) -> Option<Unreadable> {
        let lost = if self.has_wrong_block { named } else { &named.intersection(&self.loss.lost) };
        let first_living = lost.intersection(living).iter().next();
        let first = first_living.or_else(|| lost.iter().next())?;
        Some(Unreadable {
            volume: self.chunk.volume,
            offset: offset_of(self.chunk, first),
            bytes: u64::from(lost.count() * CHUNK_BLOCK_BYTES),
            only_in_snapshots: first_living.is_none(),
        })
    }
}

/// The offset of a chunk's block in its volume.
pub(super) fn offset_of(chunk: ChunkId, block: u32) -> u64 {
    u64::from(chunk.index.get()) * u64::from(CHUNK_BYTES) + u64::from(block * CHUNK_BLOCK_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_types::{ChunkIndex, VolumeId};

    const STRIPE: StripeId = StripeId(1);

    fn blocks(all: &[u32]) -> BlockSet {
        let mut set = BlockSet::EMPTY;
        all.iter().for_each(|block| set.insert(*block));
        set
    }

    fn lost(all: &[u32], is_silent: bool) -> StripeLoss {
        StripeLoss {
            chunk: ChunkId { volume: VolumeId::new(1), index: ChunkIndex::new(2) },
            loss: Box::new(Loss { lost: blocks(all), ..Loss::NONE }),
            has_wrong_block: false,
            silent: [is_silent; _],
            lacking: Positions::default(),
            checked_at: None,
        }
    }

    #[test]
    fn only_blocks_that_a_map_names_are_damage() {
        let known = lost(&[1, 17], false);
        let damage = |named: &[u32], living: &[u32]| {
            let found = known.unreadable(&blocks(named), &blocks(living))?;
            Some((found.offset - (32 << 20), found.bytes, found.only_in_snapshots))
        };
        assert_eq!(damage(&[0, 1, 17], &[0, 17]), Some((17 * 4096, 8192, false)));
        assert_eq!(damage(&[0, 1], &[0]), Some((4096, 4096, true)));
        assert_eq!(damage(&[0], &[0]), None);
    }

    #[test]
    fn a_silent_shard_neither_adds_nor_ends_a_loss() {
        let mut losses = Losses::default();
        losses.set_checked(STRIPE, lost(&[1], true));
        assert!(losses.lost_in(STRIPE).is_empty());
        losses.set_checked(STRIPE, lost(&[2], false));
        losses.set_checked(STRIPE, lost(&[2, 3], true));
        assert_eq!(*losses.lost_in(STRIPE), blocks(&[2]));
    }
}
