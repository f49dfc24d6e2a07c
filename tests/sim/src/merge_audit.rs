//! Checks `merge_writes_unused` against the checkpoints in a replica's files. A merge that breaks
//! it harms a guest only after partial writes, two cuts and a crash, so few histories show it.

use crate::{coverage, trace};
use spline_chunkserver::replica::copyset::Copyset;
use spline_chunkserver::state_machine::Shared;
use spline_chunkserver::state_machine::checkpoint::Meta;
use spline_chunkserver::store::chunk_map::{Map, Slot};
use spline_chunkserver::store::{ChunkStore, MapId, Maps};
use spline_types::ChunkId;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

/// The merges of one chunkserver that no checkpoint covers yet.
#[derive(Default)]
pub(crate) struct MergeAudit {
    steps: Vec<MergeStep>,
}

/// Merges between which nothing else has run.
struct MergeStep {
    replica: Arc<Shared>,
    /// A checkpoint before this entry was begun before the merges.
    applied: u64,
    written: Vec<WrittenBlocks>,
    /// The last entry of the first checkpoint that was found afterwards.
    checkpoint: Option<u64>,
}

#[derive(Debug)]
struct WrittenBlocks {
    chunk: ChunkId,
    part: usize,
    slot: Slot,
    blocks: u16,
}

impl MergeAudit {
    /// Runs `merges`, and notes what they write. A simulated thread runs until it waits, so only
    /// they change maps while they are polled.
    pub(crate) async fn watch<F: Future>(&mut self, copyset: &Copyset, merges: F) -> F::Output {
        let (replica, mut merges) = (copyset.shared(), pin!(merges));
        poll_fn(|context| {
            let applied = copyset.group().status().applied.map_or(0, |position| position.index);
            let before = maps(&replica.store);
            let poll = merges.as_mut().poll(context);

            let written = written_between(&before, &maps(&replica.store));
            if !written.is_empty() {
                let replica = Arc::clone(replica);
                self.steps.push(MergeStep { replica, applied, written, checkpoint: None });
            }
            poll
        })
        .await
    }

    /// Compares the noted merges of a replica with its checkpoint.
    pub(crate) fn check(&mut self, replica: &Arc<Shared>) {
        self.steps.retain(|step| !step.replica.stop.is_cancelled());
        let is_own = |step: &MergeStep| Arc::ptr_eq(&step.replica, replica);
        if !self.steps.iter().any(is_own) {
            return;
        }

        // The map file may be replaced during the read. The next call then finds the new one.
        let Ok(checkpoint) = Meta::load(&replica.dir, replica.copyset) else { return };
        let end = checkpoint.position.map_or(0, |position| position.index);
        self.steps.retain(|step| !is_own(step) || end < step.applied);
        for step in self.steps.iter_mut().filter(|step| is_own(step)) {
            step.check(end, &checkpoint.maps);
        }
    }
}

impl MergeStep {
    /// Takes a checkpoint that was begun before the merges: its last entry, and its maps.
    fn check(&mut self, end: u64, maps: &Maps) {
        let applied = self.applied;
        if let Some(used) = self.written.iter().find(|written| written.is_used_by(maps)) {
            trace::violation(
                "merge_writes_unused",
                format!("checkpoint {end} uses what a merge wrote at entry {applied}: {used:?}"),
            );
        }
        if *self.checkpoint.get_or_insert(end) != end {
            trace::violation(
                "merge_writes_unused",
                format!("checkpoint {end} was under way during a merge at entry {applied}"),
            );
        }
        coverage::add("check.merge", 1);
    }
}

impl WrittenBlocks {
    fn is_used_by(&self, maps: &Maps) -> bool {
        let mut of_chunk = maps.range(MapId::all_of(self.chunk));
        of_chunk.any(|(_, map)| blocks_in(map, self.part, self.slot) & self.blocks != 0)
    }
}

fn maps(store: &ChunkStore) -> Maps {
    store.keys().into_iter().filter_map(|id| Some((id, store.get(id)?.map()))).collect()
}

/// The blocks that have come into a slot.
fn written_between(before: &Maps, after: &Maps) -> Vec<WrittenBlocks> {
    let mut written = Vec::new();
    for (id, map) in after.iter().filter(|(id, map)| !Arc::ptr_eq(map, &before[id])) {
        for (part, slot) in map.slots() {
            let blocks = blocks_in(map, part, slot) & !blocks_in(&before[id], part, slot);
            if blocks != 0 {
                written.push(WrittenBlocks { chunk: id.chunk, part, slot, blocks });
            }
        }
    }
    written
}

fn blocks_in(map: &Map, part: usize, slot: Slot) -> u16 {
    let placement = map.layout(part).placements().find(|it| it.slot() == Some(slot));
    placement.map_or(0, |placement| placement.blocks)
}
