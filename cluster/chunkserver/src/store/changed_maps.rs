//! Which maps of a copyset have changed, so that checkpoints and heartbeats need not visit the
//! others.
//!
//! Told by [`super::chunk`] and [`super::chunk_store`]. Must not know: what has changed. It may
//! also name maps that have not changed, or that the store does not have.

use super::map_history::MapId;
use spline_types::ChunkId;
use std::collections::BTreeSet;
use std::sync::Mutex;

#[derive(Default)]
pub(super) struct ChangedMaps {
    uncaptured: Mutex<BTreeSet<MapId>>,
    uncounted: Mutex<BTreeSet<ChunkId>>,
}

impl ChangedMaps {
    /// Notes that the next checkpoint must capture a map.
    pub(super) fn note_uncaptured(&self, id: MapId) {
        self.uncaptured.lock().expect("no panic under the lock").insert(id);
    }

    pub(super) fn take_uncaptured(&self) -> BTreeSet<MapId> {
        std::mem::take(&mut *self.uncaptured.lock().expect("no panic under the lock"))
    }

    /// Notes that a chunk has other slots or maps than when they were counted.
    pub(super) fn note_uncounted(&self, chunk: ChunkId) {
        self.uncounted.lock().expect("no panic under the lock").insert(chunk);
    }

    pub(super) fn take_uncounted(&self) -> BTreeSet<ChunkId> {
        std::mem::take(&mut *self.uncounted.lock().expect("no panic under the lock"))
    }
}
