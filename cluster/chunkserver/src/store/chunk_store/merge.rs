//! Merges the two slots of a split part once no map needs both versions of a block. The slot with
//! fewer blocks, *from*, gives them to the other, *to*, and is free after the next checkpoint.
//!
//! Called in the background, and for an entry that finds no free slot. Must not know: the log.
//! Merges are not logged, and each replica makes its own.
//!
//! *merge_writes_unused*: a merge writes only blocks that no map, checkpoint, replica transfer or
//! log entry uses. So nothing reads a merge that a crash has torn.

use super::{ChunkStore, Maps, Steps};
use crate::store::chunk::Chunk;
use crate::store::chunk_map::{Parts, Slot};
use crate::store::map_history::MapId;
use crate::store::part_layout::{Layout, Placement};
use crate::store::unmerged_chunks::UnmergedChunk;
use crate::store::{MERGES_AT_ONCE, StoreError};
use futures_util::{StreamExt, TryStreamExt, stream};
use spline_types::ChunkId;
use spline_types::limits::CHUNK_BLOCK_BYTES;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Why a merge has to wait. The later one asks for the sooner action.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum MergeObstacle {
    /// Only the newest kept map would gain, and that may be dropped soon.
    Postponed,
    /// Something else names the slot that would be written, or its blocks are still in doubt.
    SlotInUse,
    /// It needs a newer checkpoint, or one is under way.
    Checkpoint,
}

/// What the maps of a chunk have in one slot.
#[derive(Clone, Copy, Default)]
struct SlotUse {
    blocks: u16,
    names: u16,
    is_kept: bool,
}

#[derive(Clone, Copy)]
struct SlotMerge {
    from: Slot,
    to: Slot,
    /// The blocks that move.
    blocks: u16,
    /// How many maps name `to`.
    names: u16,
    /// The newest kept map is the only one that has the split's slot.
    is_for_newest_kept: bool,
}

/// The outcome of an attempt to merge slots of one part.
enum Attempt {
    Merged,
    /// Nothing can be merged now. An obstacle means that this may pass.
    Ended(Option<MergeObstacle>),
}

impl ChunkStore {
    /// Whether a round of merges would have anything to look at.
    pub fn has_unmerged(&self) -> bool {
        !self.changes.unmerged.is_empty()
    }

    /// Makes the merges that are possible now. Returns what keeps others waiting.
    ///
    /// If each snapshot replaces the one before, merges for the newest kept map alone are wasted.
    /// So they wait until no map of their chunk was dropped for `postponement`.
    ///
    /// # Errors
    /// `Short`; `Io`.
    pub async fn merge_slots(
        &self,
        postponement: Duration,
    ) -> Result<Option<MergeObstacle>, StoreError> {
        let _one = self.merging.lock().await;
        stream::iter(self.changes.unmerged.begin_round())
            .map(|chunk| self.merge_chunk(chunk, postponement))
            .buffer_unordered(MERGES_AT_ONCE)
            .try_fold(None, |obstacle, other| std::future::ready(Ok(obstacle.max(other))))
            .await
    }

    /// Has the chunks with split parts looked at.
    pub(super) fn note_splits(&self, maps: &Maps) {
        for (id, _) in maps.iter().filter(|(_, map)| map.has_splits()) {
            self.changes.unmerged.add(id.chunk, None, &self.disk.slabs);
        }
    }

    async fn merge_chunk(
        &self,
        UnmergedChunk { id: chunk, dropped_at, .. }: UnmergedChunk,
        postponement: Duration,
    ) -> Result<Option<MergeObstacle>, StoreError> {
        let postpones = dropped_at.is_some_and(|at| at.elapsed() < postponement);
        let _permit = self.disk.merge_permits.acquire().await;
        // A chunk without anything to merge needs no disk, and would keep guests waiting.
        tokio::task::yield_now().await;

        let mut parts = Parts::default();
        let mut maps = 0;
        for map in self.maps_of(chunk) {
            map.map().split_parts().for_each(|part| _ = parts.add(part));
            maps += 1;
        }

        let (io, mut obstacle) = (&self.disk.io, None);
        let mut steps = Steps::default();
        for part in parts.iter() {
            loop {
                steps.visited(maps).await;
                match io.retry(|| self.merge_part(chunk, part, postpones)).await? {
                    Attempt::Merged => io.until_room(true).await?,
                    Attempt::Ended(other) => break obstacle = obstacle.max(other),
                }
            }
        }

        if obstacle.is_none() {
            self.changes.unmerged.done(chunk, &self.disk.slabs);
        }
        Ok(obstacle)
    }

    /// Checks, copies and changes the maps in one step, or misses and changes nothing.
    fn merge_part(
        &self,
        chunk: ChunkId,
        part: usize,
        postpones: bool,
    ) -> Result<Attempt, StoreError> {
        let _still = self.still();
        let maps = self.maps_of(chunk);
        let layouts: Vec<_> = maps.iter().map(|map| (map.key(), map.layout(part))).collect();

        let mut obstacle = None;
        for merge in possible_merges(&layouts) {
            let postponed =
                (postpones && merge.is_for_newest_kept).then_some(MergeObstacle::Postponed);
            if let Some(found) = postponed.or_else(|| self.obstacle(&maps, part, merge)) {
                obstacle = obstacle.max(Some(found));
                continue;
            }

            let SlotMerge { from, to, blocks, .. } = merge;
            maps[0].copy_for_merge(part, Placement::at(from, blocks), to)?;
            maps.iter().for_each(|map| map.follow_merge(part, from, to));
            self.disk.merges.inc();
            self.disk.merged_bytes.inc_by((blocks.count_ones() * CHUNK_BLOCK_BYTES).into());
            return Ok(Attempt::Merged);
        }
        Ok(Attempt::Ended(obstacle))
    }

    /// Checks `merge_writes_unused` for all but the present maps.
    fn obstacle(
        &self,
        maps: &[Arc<Chunk>],
        part: usize,
        merge: SlotMerge,
    ) -> Option<MergeObstacle> {
        // Its maps may use other blocks than the durable ones and the present ones.
        if !self.changes.left_before.lock().expect("no panic under the lock").is_empty() {
            return Some(MergeObstacle::Checkpoint);
        }

        let names = self.disk.slabs.find(merge.to).map(|slab| slab.names(merge.to));
        if names != Some(merge.names) || maps.iter().any(|map| map.has_doubts()) {
            return Some(MergeObstacle::SlotInUse);
        }

        // The entries after the checkpoint may be applied again to these blocks.
        let durable = self.checkpoints();
        let recorded = durable.maps.range(MapId::all_of(maps[0].id()));
        let mut placements = recorded.flat_map(|(_, map)| map.layout(part).placements());
        let is_used =
            placements.any(|it| it.slot() == Some(merge.to) && it.blocks & merge.blocks != 0);
        is_used.then_some(MergeObstacle::Checkpoint)
    }
}

/// Returns the merges that the maps of a chunk allow in one part. The living map comes last.
fn possible_merges(layouts: &[(MapId, Layout)]) -> impl Iterator<Item = SlotMerge> {
    let mut uses = BTreeMap::<Slot, SlotUse>::new();
    for (id, layout) in layouts {
        for placement in layout.placements() {
            let Some(slot) = placement.slot() else { continue };
            let used = uses.entry(slot).or_default();
            used.blocks |= placement.blocks;
            used.names += 1;
            used.is_kept |= id.is_kept();
        }
    }

    let living = layouts.last().filter(|(id, _)| !id.is_kept());
    let own = living.and_then(|(_, layout)| layout.top().slot()).filter(|slot| !uses[slot].is_kept);
    let newest_kept = layouts.iter().map(|(id, _)| *id).rfind(|id| id.is_kept());

    // The newest first: if the living map can lose its base, the next write copies nothing.
    layouts.iter().rev().filter_map(move |(id, layout)| {
        let (top, base) = layout.top().slot().zip(layout.base().slot())?;
        let count = |slot| uses[&slot].blocks.count_ones();
        let (from, to) = if count(top) <= count(base) { (top, base) } else { (base, top) };

        // The next write would need a new slot, which no leader has reserved.
        let shares_own = own == Some(top) && uses[&base].is_kept;
        let blocks = uses[&from].blocks;
        let is_possible = blocks & uses[&to].blocks == 0 && !shares_own;
        let is_for_newest_kept = newest_kept == Some(*id) && uses[&top].names == 1;
        is_possible.then_some(SlotMerge {
            from,
            to,
            blocks,
            names: uses[&to].names,
            is_for_newest_kept,
        })
    })
}
