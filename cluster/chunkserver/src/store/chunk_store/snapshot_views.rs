//! Finds the map that a view of a chunk means, and tells what has changed between snapshots.
//!
//! Called by the copyset, while entries are applied. Must not know whether a snapshot is sealed or
//! lives: the caller checks both.

use super::ChunkStore;
use crate::store::chunk::Chunk;
use crate::store::chunk_map::Map;
use crate::store::map_history::MapId;
use spline_types::{ChunkChanges, ChunkId, Era, View, VolumeId};
use std::sync::Arc;

/// A chunk as a view had it at one moment. The living map may be kept and then changed while it is
/// looked at.
pub struct ChunkView {
    id: ChunkId,
    view: View,
    candidate: Option<(Arc<Chunk>, Arc<Map>)>,
}

impl ChunkView {
    /// The chunk and its map; `None` if the view has none.
    pub fn found(&self) -> Option<(&Chunk, &Map)> {
        let (chunk, map) = self.candidate.as_ref()?;
        (!self.view.snapshot || map.history.since <= self.view.era).then_some((chunk, map))
    }
}

impl ChunkStore {
    /// Returns a chunk as a view has it now. What is read from it counts only if it [is
    /// current](ChunkStore::is_current) afterwards.
    pub fn view(&self, id: ChunkId, view: View) -> ChunkView {
        let candidate = self.candidate(id, view).map(|chunk| (Arc::clone(&chunk), chunk.map()));
        ChunkView { id, view, candidate }
    }

    /// Whether the view still means the same map. For a living snapshot that changes once.
    pub fn is_current(&self, viewed: &ChunkView) -> bool {
        let Some((chunk, _)) = &viewed.candidate else { return true };
        self.candidate(viewed.id, viewed.view).is_some_and(|again| Arc::ptr_eq(&again, chunk))
    }

    /// Compares all chunks of a snapshot with an older one, which need not live.
    pub fn changes(&self, volume: VolumeId, snapshot: Era, base: Era) -> Vec<ChunkChanges> {
        let view = View { era: snapshot, snapshot: true, layered: false };
        let changes = |id: ChunkId| {
            let viewed = std::iter::repeat_with(|| self.view(id, view))
                .find(|viewed| self.is_current(viewed))?;
            let (_, map) = viewed.found()?;
            let changed =
                if base < Era::FIRST { map.filled() } else { map.history.changed_after(base) };
            Some(ChunkChanges { index: id.index, changed, filled: map.filled() })
        };
        self.chunks_of(volume).into_iter().filter_map(changes).collect()
    }

    fn candidate(&self, id: ChunkId, view: View) -> Option<Arc<Chunk>> {
        if view.snapshot { self.first_after(id, view.era) } else { self.get(id) }
    }

    /// The oldest map of a chunk that did not end before a snapshot. It is the snapshot's, unless
    /// it began after it.
    pub(super) fn first_after(&self, chunk: ChunkId, snapshot: Era) -> Option<Arc<Chunk>> {
        let later = MapId { chunk, until: snapshot.next()? }..=chunk.into();
        self.shared().range(later).next().map(|(_, chunk)| Arc::clone(chunk))
    }
}
