//! Finds the map that a view of a chunk means, and tells what has changed between snapshots.
//!
//! Called by the copyset, while entries are applied. Must not know whether a snapshot is sealed or lives: the caller checks both.

use super::ChunkStore;
use crate::store::chunk::Chunk;
use crate::store::history::MapId;
use crate::store::map::Map;
use crate::store::{Patience, StoreError};
use spline_types::{ChunkChanges, ChunkId, Era, View, VolumeId};
use std::sync::Arc;

/// How often a read starts again because its map was replaced meanwhile. For a living snapshot that happens once.
const TRIES: usize = 4;

impl ChunkStore {
    /// Calls `look` with the chunk as a view has it, or with `None` if it has none. The living map may be kept and then changed while
    /// `look` runs, so it may be called again.
    ///
    /// # Errors
    /// Those of `look`; `WouldBlock` if the chunk is being changed.
    pub fn viewed<T>(
        &self,
        id: ChunkId,
        view: View,
        patience: Patience,
        look: impl Fn(Option<(&Arc<Chunk>, Arc<Map>)>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let find = || if view.snapshot { self.first_after(id, view.era) } else { self.find(id.into()) };
        for _ in 0..TRIES {
            let Some(chunk) = find() else { return look(None) };
            let map = chunk.map_within(patience)?;
            let seen = look((!view.snapshot || map.history.since <= view.era).then_some((&chunk, map)));
            if find().is_some_and(|again| Arc::ptr_eq(&again, &chunk)) {
                return seen;
            }
        }
        Err(StoreError::WouldBlock)
    }

    /// Compares all chunks of a snapshot with an older one, which need not live. Blocks.
    ///
    /// # Errors
    /// As [`ChunkStore::viewed`].
    pub fn changes(
        &self,
        volume: VolumeId,
        snapshot: Era,
        base: Era,
    ) -> Result<Vec<ChunkChanges>, StoreError> {
        let view = View { era: snapshot, snapshot: true, layered: false };
        let mut changes = Vec::new();
        for id in self.chunks_of(volume) {
            let map = self.viewed(id, view, Patience::Blocking, |found| Ok(found.map(|(_, map)| map)))?;
            changes.extend(map.map(|map| {
                let changed = if base < Era::FIRST { map.filled() } else { map.history.changed_after(base) };
                ChunkChanges { index: id.index, changed, filled: map.filled() }
            }));
        }
        Ok(changes)
    }

    /// The oldest map of a chunk that did not end before a snapshot. It is the snapshot's, unless it began after it.
    pub(super) fn first_after(&self, chunk: ChunkId, snapshot: Era) -> Option<Arc<Chunk>> {
        let later = MapId { chunk, until: snapshot.next()? }..=chunk.into();
        self.shared().range(later).next().map(|(_, chunk)| Arc::clone(chunk))
    }
}
