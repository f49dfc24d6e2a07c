//! The chunks of a copyset in which a merge may have become possible.
//!
//! Told by [`super::chunk`] and [`super::chunk_store`]. Must not know: maps, what allows a merge.
//! The slabs know their number, so writes to a full disk wait for the merges.

use super::Slabs;
use spline_types::ChunkId;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use tokio::time::Instant;

#[derive(Clone, Copy)]
pub(super) struct UnmergedChunk {
    pub(super) id: ChunkId,
    /// When one of its maps was last dropped.
    pub(super) dropped_at: Option<Instant>,
    /// It was not added again since a round of merges began.
    is_in_round: bool,
}

#[derive(Default)]
pub(super) struct UnmergedChunks(Mutex<BTreeMap<ChunkId, UnmergedChunk>>);

impl UnmergedChunks {
    pub(super) fn add(&self, id: ChunkId, dropped_at: Option<Instant>, slabs: &Slabs) {
        let mut chunks = self.lock();
        let chunk = chunks.entry(id).or_insert_with(|| {
            slabs.note_unmerged(1, 0);
            UnmergedChunk { id, dropped_at, is_in_round: false }
        });
        *chunk =
            UnmergedChunk { id, dropped_at: dropped_at.or(chunk.dropped_at), is_in_round: false };
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    /// Returns all chunks. Each stays until it is [done](Self::done).
    pub(super) fn begin_round(&self) -> Vec<UnmergedChunk> {
        let mut chunks = self.lock();
        chunks.values_mut().for_each(|chunk| chunk.is_in_round = true);
        chunks.values().copied().collect()
    }

    /// Removes a chunk, unless it was added again during the round.
    pub(super) fn done(&self, id: ChunkId, slabs: &Slabs) {
        let mut chunks = self.lock();
        if chunks.get(&id).is_some_and(|chunk| chunk.is_in_round) {
            chunks.remove(&id);
            slabs.note_unmerged(0, 1);
        }
    }

    pub(super) fn clear(&self, slabs: &Slabs) {
        slabs.note_unmerged(0, std::mem::take(&mut *self.lock()).len());
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ChunkId, UnmergedChunk>> {
        self.0.lock().expect("no panic under the lock")
    }
}
