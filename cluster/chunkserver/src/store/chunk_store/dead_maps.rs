//! Drops the kept maps that no living snapshot needs, in steps of a few chunks.
//!
//! Called by the state machine for the first step, and in the background for the others. Must not
//! know: the log, the fence.
//!
//! No entry's outcome and no read of a living snapshot depends on whether a dead map is still
//! there. So each replica drops them at its own pace (`replicas_identical`). A checkpoint or a
//! replica transfer may have some, and all maps that come from one are looked at again
//! (`space_comes_back`).

use super::ChunkStore;
use super::bounded_steps::STEP_MAPS;
use crate::store::map_history::{History, MapId};
use spline_types::{ChunkId, ChunkIndex, Era, VolumeId};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

/// The volumes that may have dead maps. Each counts as one slot that is ending.
#[derive(Default)]
pub(super) struct Sweeps {
    /// The chunk with which each goes on. Held during a step, so that a step with an older list
    /// does not undo a new beginning.
    next: Mutex<Positions>,
    begun: Notify,
}

type Positions = BTreeMap<VolumeId, ChunkIndex>;

impl ChunkStore {
    /// Begins to drop the kept maps of a volume that no snapshot needs, and takes the first step.
    /// `newest_before` returns the newest living snapshot before an era.
    pub fn drop_dead(&self, volume: VolumeId, newest_before: impl Fn(Era) -> Era) {
        self.begin_sweep(volume);
        self.sweep(&mut self.sweeps(), volume, newest_before);
    }

    /// Takes a further step, and returns whether there was one. `living` returns what
    /// [`ChunkStore::drop_dead`] needs for a volume, or `None` if that is not known now.
    pub fn drop_more_dead<F: Fn(Era) -> Era>(
        &self,
        living: impl FnOnce(VolumeId) -> Option<F>,
    ) -> bool {
        let mut sweeps = self.sweeps();
        let Some(volume) = sweeps.keys().next().copied() else { return false };
        let Some(newest_before) = living(volume) else { return false };
        self.sweep(&mut sweeps, volume, newest_before);
        true
    }

    /// Whether steps remain.
    pub fn may_have_dead(&self) -> bool {
        !self.sweeps().is_empty()
    }

    /// Waits until steps remain. Only one task may wait.
    pub async fn until_may_have_dead(&self) {
        while !self.may_have_dead() {
            self.sweeps.begun.notified().await;
        }
    }

    /// Has all chunks of a volume looked at. The store must not be kept still.
    pub(super) fn begin_sweep(&self, volume: VolumeId) {
        let mut sweeps = self.sweeps();
        if sweeps.insert(volume, ChunkIndex::default()).is_none() {
            self.disk.slabs.note_ending(1, 0);
        }
        self.sweeps.begun.notify_one();
    }

    pub(super) fn forget_sweeps(&self) {
        self.disk.slabs.note_ending(0, std::mem::take(&mut *self.sweeps()).len());
    }

    fn sweep(&self, sweeps: &mut Positions, volume: VolumeId, newest_before: impl Fn(Era) -> Era) {
        let Some(first) = sweeps.get(&volume).copied() else { return };
        let mut visited = 0;
        for chunk in self.chunks_from(volume, first) {
            if visited >= STEP_MAPS {
                sweeps.insert(volume, chunk.index);
                return;
            }
            visited += self.drop_dead_of(chunk, &newest_before);
        }

        sweeps.remove(&volume);
        self.disk.slabs.note_ending(0, 1);
    }

    /// Drops the dead maps of one chunk. Returns how many maps it had.
    pub(super) fn drop_dead_of(&self, id: ChunkId, newest_before: impl Fn(Era) -> Era) -> usize {
        let _still = self.still();
        let all = self.maps_of(id);
        let (mut has_dropped, mut has_splits) = (false, false);
        // The changes of the dead maps since the last one that stays.
        let mut dropped: Option<History> = None;

        for chunk in &all {
            let (key, map) = (chunk.key(), chunk.map());
            if is_dead(key, &map.history, &newest_before) {
                dropped.get_or_insert_with(|| map.history.clone()).absorb(&map.history);
                has_dropped = true;
                self.detach(key);
                self.disk.dropped_maps.inc();
                continue;
            }

            has_splits |= map.has_splits();
            let changes = dropped.take().filter(|_| map.history.change_bits.is_some());
            // A map that anybody holds would be copied for the change.
            drop(map);
            if let Some(changes) = changes {
                chunk.change_history(|history| history.absorb(&changes));
            }
        }

        if has_dropped {
            self.changes.maps.note_uncounted(id);
        }
        if has_dropped && has_splits {
            self.changes.unmerged.add(id, Some(Instant::now()), &self.disk.slabs);
        }
        all.len()
    }

    /// Whether the store has a map, and is not about to drop it.
    pub fn keeps(&self, id: MapId, newest_before: impl Fn(Era) -> Era) -> bool {
        self.get(id).is_some_and(|chunk| !is_dead(id, &chunk.map().history, newest_before))
    }

    fn sweeps(&self) -> MutexGuard<'_, Positions> {
        self.sweeps.next.lock().expect("no panic under the lock")
    }
}

fn is_dead(id: MapId, history: &History, newest_before: impl Fn(Era) -> Era) -> bool {
    id.is_kept() && newest_before(id.until) < history.since
}
