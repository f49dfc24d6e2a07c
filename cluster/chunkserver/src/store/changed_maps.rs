//! Which maps of a copyset have changed, so that checkpoints, heartbeats and the search for cold
//! data need not visit the others.
//!
//! Told by [`super::chunk`] and [`super::chunk_store`]. Must not know: what has changed. It may
//! also name maps that have not changed, or that the store does not have.

use super::map_history::MapId;
use spline_types::ChunkId;
use std::collections::BTreeSet;
use std::sync::Mutex;

/// With more changed chunks, the search for cold data looks at all chunks.
const UNPLANNED_MAX: usize = 1 << 16;

#[derive(Default)]
pub(super) struct ChangedMaps {
    uncaptured: Mutex<BTreeSet<MapId>>,
    uncounted: Mutex<BTreeSet<ChunkId>>,
    /// The chunks that were counted since [`ChangedMaps::take_unplanned`]; `None` if not known.
    unplanned: Mutex<Option<BTreeSet<ChunkId>>>,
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
        let mut unplanned = self.unplanned.lock().expect("no panic under the lock");
        let taken = std::mem::take(&mut *self.uncounted.lock().expect("no panic under the lock"));
        unplanned.take_if(|chunks| chunks.len() + taken.len() > UNPLANNED_MAX);
        unplanned.iter_mut().for_each(|chunks| chunks.extend(&taken));
        taken
    }

    /// The chunks that have got other slots or maps since the last call; `None` if any may have.
    pub(super) fn take_unplanned(&self) -> Option<BTreeSet<ChunkId>> {
        let mut unplanned = self.unplanned.lock().expect("no panic under the lock");
        let mut chunks = unplanned.replace(BTreeSet::new())?;
        chunks.extend(self.uncounted.lock().expect("no panic under the lock").iter());
        Some(chunks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_types::{ChunkIndex, VolumeId};

    #[test]
    fn the_search_for_cold_data_gets_only_the_chunks_that_have_changed() {
        let chunk = |index| ChunkId { volume: VolumeId::new(1), index: ChunkIndex::new(index) };
        let changes = ChangedMaps::default();
        assert_eq!(changes.take_unplanned(), None);

        changes.note_uncounted(chunk(1));
        changes.take_uncounted();
        changes.note_uncounted(chunk(2));
        assert_eq!(changes.take_unplanned(), Some([chunk(1), chunk(2)].into()));
        changes.take_uncounted();
        changes.take_unplanned();
        assert_eq!(changes.take_unplanned(), Some(BTreeSet::new()));

        (0..=UNPLANNED_MAX as u32).for_each(|index| changes.note_uncounted(chunk(index)));
        changes.take_uncounted();
        assert_eq!(changes.take_unplanned(), None);
    }
}
