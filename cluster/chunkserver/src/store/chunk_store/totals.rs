//! Running totals of the slots that each volume takes. A slot that several maps share counts once.
//!
//! Called by the heartbeat. Only chunks that have changed are counted again, and only so many at a
//! time. No entry's outcome may depend on this, because replicas share slots in different ways.

use super::ChunkStore;
use crate::store::chunk::Chunk;
use crate::store::chunk_map::Map;
use crate::store::slab::SLOT_BYTES;
use spline_types::{ChunkId, ChunkIndex, TenantId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard};

/// A count ends with the chunk in which it has visited so many maps. That takes some milliseconds.
const RECOUNT_MAPS: usize = 16_384;

/// The bytes that the chunks of a copyset take on disk.
pub struct StoredBytes {
    /// By volume, with those of its snapshots.
    pub volumes: Vec<(VolumeId, u64)>,
    /// Of all volumes, what only snapshots hold.
    pub snapshots: u64,
}

#[derive(Clone, Copy, Default)]
struct SlotCount {
    all: u64,
    /// Those that only snapshots hold.
    snapshots: u64,
}

impl SlotCount {
    /// Takes all maps of a chunk, in order.
    fn of(id: ChunkId, chunks: &[Arc<Chunk>]) -> Self {
        let slots = Map::count_slots(chunks.iter().map(|chunk| chunk.map()));
        // Maps without data take memory, so they count against a tenant's limit too.
        let least = if id.volume.tenant().is_operator() { 0 } else { chunks.len() as u64 };
        let living = chunks.last().filter(|chunk| !chunk.key().is_kept());
        let living = living.map_or(0, |chunk| u64::from(chunk.parts()));
        Self { all: slots.max(least), snapshots: slots.saturating_sub(living) }
    }
}

#[derive(Default)]
struct VolumeCount {
    sum: SlotCount,
    chunks: BTreeMap<ChunkIndex, SlotCount>,
}

impl VolumeCount {
    fn set(&mut self, index: ChunkIndex, count: SlotCount) {
        let before = if count.all == 0 {
            self.chunks.remove(&index)
        } else {
            self.chunks.insert(index, count)
        };
        let before = before.unwrap_or_default();
        self.sum.all = self.sum.all + count.all - before.all;
        self.sum.snapshots = self.sum.snapshots + count.snapshots - before.snapshots;
    }
}

#[derive(Default)]
pub(super) struct Totals {
    volumes: BTreeMap<VolumeId, VolumeCount>,
    /// Changed chunks that are counted before any that change later, so that each has its turn.
    round: BTreeSet<ChunkId>,
}

impl ChunkStore {
    /// Returns the bytes on disk by volume, after a [recount](ChunkStore::recount).
    pub fn usage(&self) -> Vec<(VolumeId, u64)> {
        self.recount();
        self.stored_bytes().volumes
    }

    /// Returns the bytes on disk, as of the last [recount](ChunkStore::recount).
    pub fn stored_bytes(&self) -> StoredBytes {
        let totals = self.totals();
        let used = totals.volumes.iter().filter(|(_, count)| count.sum.all > 0);
        let snapshots: u64 = totals.volumes.values().map(|count| count.sum.snapshots).sum();
        StoredBytes {
            volumes: used.map(|(volume, count)| (*volume, count.sum.all * SLOT_BYTES)).collect(),
            snapshots: snapshots * SLOT_BYTES,
        }
    }

    /// Counts the chunks that have changed. If these have very many maps, some are left to the next
    /// call. Returns how many maps it has visited.
    pub fn recount(&self) -> usize {
        self.recount_up_to(RECOUNT_MAPS)
    }

    pub(super) fn recount_up_to(&self, maps_max: usize) -> usize {
        let mut totals = self.totals();
        let mut visited = self.count_round(&mut totals, maps_max);
        if totals.round.is_empty() {
            totals.round = self.changes.maps.take_uncounted();
            visited += self.count_round(&mut totals, maps_max.saturating_sub(visited));
        }

        totals.volumes.retain(|volume, _| self.shared().has_volume(*volume));
        visited
    }

    fn count_round(&self, totals: &mut Totals, maps_max: usize) -> usize {
        let mut visited = 0;
        while visited < maps_max
            && let Some(id) = totals.round.pop_first()
        {
            let chunks = self.maps_of(id);
            totals.volumes.entry(id.volume).or_default().set(id.index, SlotCount::of(id, &chunks));
            visited += chunks.len().max(1);
        }
        visited
    }

    /// Adds the number of each tenant's maps to `counts`.
    pub fn count_maps_of_tenants(&self, counts: &mut BTreeMap<TenantId, usize>) {
        let table = self.shared();
        for (volume, maps) in table.volumes_from(*TenantId::PUBLIC.volume_ids().start()) {
            *counts.entry(volume.tenant()).or_default() += maps.count();
        }
    }

    fn totals(&self) -> MutexGuard<'_, Totals> {
        self.totals.lock().expect("no panic under the lock")
    }
}
