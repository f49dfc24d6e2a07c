//! Running totals of the slots that each volume takes. A slot that several maps share counts once.
//!
//! Called by the heartbeat. Only chunks that have changed are counted again, and only so many at a
//! time. No entry's outcome may depend on this, because replicas share slots in different ways.

use super::ChunkStore;
use crate::store::chunk::Chunk;
use crate::store::chunk_map::{Map, PARTS, Parts};
use crate::store::slab::SLOT_BYTES;
use crate::store::stripe::BlockSet;
use spline_types::limits::CHUNK_BLOCK_BYTES;
use spline_types::{ChunkId, ChunkIndex, TenantId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Add, Sub};
use std::sync::{Arc, MutexGuard};

/// A count ends with the chunk in which it has visited so many maps. That takes some milliseconds.
const RECOUNT_MAPS: usize = 16_384;

/// The bytes that the chunks of a copyset take.
#[derive(Default)]
pub struct StoredBytes {
    /// By volume, with those of its snapshots. A part counts once, coded or not.
    pub volumes: Vec<(VolumeId, u64)>,
    /// The coded blocks of those volumes that have any.
    pub coded: Vec<(VolumeId, u64)>,
    /// Of all volumes, what only snapshots hold.
    pub snapshots: u64,
    /// What this replica takes on its disk.
    pub replica: u64,
    /// What each shard takes on its disk.
    pub shard: u64,
    /// The number of stripes.
    pub stripes: u64,
    /// The term in which the replica had [caught up](ChunkStore::note_caught_up) before these
    /// were counted.
    pub caught_up_in: Option<u64>,
}

#[derive(Clone, Copy, Default)]
struct SlotCount {
    /// With the coded parts.
    all: u64,
    /// Those that only snapshots hold.
    snapshots: u64,
    /// Those that are slots of this replica.
    own: u64,
    coded_blocks: u64,
    rows: u64,
    stripes: u64,
}

impl SlotCount {
    /// Takes all maps of a chunk, in order.
    fn of(id: ChunkId, chunks: &[Arc<Chunk>]) -> Self {
        let own = Map::count_slots(chunks.iter().map(|chunk| chunk.map()));
        let (mut stripe, mut coded, mut only_coded) = (None, BlockSet::EMPTY, Parts::default());
        for map in chunks.iter().map(|chunk| chunk.map()) {
            let Some(its) = &map.history.coded else { continue };
            stripe = Some(its.stripe);
            coded.add(&its.blocks);
            let is_so = |part: &usize| its.blocks.0[*part] != 0 && map.blocks_in_slots(*part) == 0;
            (0..PARTS).filter(is_so).for_each(|part| _ = only_coded.add(part));
        }
        let parts = own + stripe.map_or(0, |_| only_coded.iter().count() as u64);

        // Maps without data take memory, so they count against a tenant's limit too.
        let least = if id.volume.tenant().is_operator() { 0 } else { chunks.len() as u64 };
        let living = chunks.last().filter(|chunk| !chunk.key().is_kept());
        let living = living.map_or(0, |chunk| u64::from(chunk.map().data_parts()));
        Self {
            all: parts.max(least),
            snapshots: parts.saturating_sub(living),
            own,
            coded_blocks: stripe.map_or(0, |_| coded.count().into()),
            rows: stripe.map_or(0, |it| it.rows.count().into()),
            stripes: stripe.is_some().into(),
        }
    }

    fn with(self, other: Self, join: fn(u64, u64) -> u64) -> Self {
        Self {
            all: join(self.all, other.all),
            snapshots: join(self.snapshots, other.snapshots),
            own: join(self.own, other.own),
            coded_blocks: join(self.coded_blocks, other.coded_blocks),
            rows: join(self.rows, other.rows),
            stripes: join(self.stripes, other.stripes),
        }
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
        self.sum = self.sum.with(count, u64::add).with(before.unwrap_or_default(), u64::sub);
    }
}

#[derive(Default)]
pub(super) struct Totals {
    volumes: BTreeMap<VolumeId, VolumeCount>,
    /// Changed chunks that are counted before any that change later, so that each has its turn.
    round: BTreeSet<ChunkId>,
    caught_up_in: CaughtUpIn,
}

/// The term in which the replica has caught up. A count can take many heartbeats, and is current
/// only if it began after that.
#[derive(Default)]
struct CaughtUpIn {
    now: Option<u64>,
    at_start_of_round: Option<u64>,
    counted: Option<u64>,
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
        let mut stored =
            StoredBytes { caught_up_in: totals.caught_up_in.counted, ..StoredBytes::default() };
        for (volume, VolumeCount { sum, .. }) in &totals.volumes {
            let coded = sum.coded_blocks * u64::from(CHUNK_BLOCK_BYTES);
            stored.volumes.extend((sum.all > 0).then_some((*volume, sum.all * SLOT_BYTES)));
            stored.coded.extend((coded > 0).then_some((*volume, coded)));
            stored.snapshots += sum.snapshots * SLOT_BYTES;
            stored.replica += sum.own * SLOT_BYTES;
            stored.shard += sum.rows * SLOT_BYTES;
            stored.stripes += sum.stripes;
        }
        stored
    }

    /// Notes that the replica has applied all that was committed before `term` or before its start.
    pub fn note_caught_up(&self, term: u64) {
        self.totals().caught_up_in.now = Some(term);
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
            totals.caught_up_in.at_start_of_round = totals.caught_up_in.now;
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

        if totals.round.is_empty() {
            totals.caught_up_in.counted = totals.caught_up_in.at_start_of_round;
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
