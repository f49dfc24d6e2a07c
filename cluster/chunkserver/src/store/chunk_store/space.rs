//! How many slots the chunks take, and how many more a change needs. A slot that several maps share
//! counts once.
//!
//! Called by the heartbeat and the copyset. No entry's outcome may depend on this, because replicas
//! share slots in different ways.

use super::ChunkStore;
use crate::store::chunk::partial_blocks;
use crate::store::chunk_map::{Location, Map, PARTS, Parts, Slot, parts_of};
use crate::store::map_history::{MapId, Moment};
use crate::store::slab::SLOT_BYTES;
use spline_types::{
    ChunkCommand, ChunkId, ChunkIndex, ChunkOp, CloneBitmap, Era, TenantId, VolumeId,
};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};

/// The slots that a change needs beyond those that its chunk has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SlotNeed {
    /// For parts that are new, or that a snapshot holds. All replicas need these.
    pub lasting: u64,
    /// For parts that this replica holds for a while: for its log, its last checkpoint, or a copy
    /// to a peer.
    pub passing: u64,
    /// All parts that take a slot, also those for which none is reserved.
    pub parts: Parts,
}

/// The slots of a chunk that has several maps. Each heartbeat asks, so they are counted again only
/// after a change.
pub(super) struct SlotCount {
    /// A map to which a weak pointer exists moves when it changes.
    maps: Vec<Weak<Map>>,
    slots: u64,
}

/// The bytes that the chunks of a copyset take on disk.
pub struct StoredBytes {
    /// By volume, with those of its snapshots.
    pub volumes: Vec<(VolumeId, u64)>,
    /// Of all volumes, what only snapshots hold.
    pub snapshots: u64,
}

impl ChunkStore {
    /// Returns the bytes on disk by volume, with those of its snapshots.
    pub fn usage(&self) -> Vec<(VolumeId, u64)> {
        self.stored_bytes().volumes
    }

    /// The lowest of these volumes that has a map.
    pub fn first_volume_in(&self, ids: RangeInclusive<VolumeId>) -> Option<VolumeId> {
        let chunk = ChunkId { volume: *ids.start(), index: ChunkIndex::default() };
        let first = self.shared().range(MapId::all_of(chunk).start()..).next()?.0.chunk.volume;
        ids.contains(&first).then_some(first)
    }

    /// Adds the number of each tenant's maps to `counts`.
    pub fn count_maps_of_tenants(&self, counts: &mut BTreeMap<TenantId, usize>) {
        let volume = *TenantId::PUBLIC.volume_ids().start();
        let first = MapId::all_of(ChunkId { volume, index: ChunkIndex::default() });
        for (id, _) in self.shared().range(first.start()..) {
            *counts.entry(id.chunk.volume.tenant()).or_default() += 1;
        }
    }

    /// Counts the bytes on disk.
    pub fn stored_bytes(&self) -> StoredBytes {
        let all: Vec<_> = self.shared().iter().map(|(id, chunk)| (*id, chunk.clone())).collect();
        let mut counted = self.counted.lock().expect("no panic under the lock");
        let mut before = std::mem::take(&mut *counted);
        let (mut usage, mut snapshots) = (BTreeMap::<VolumeId, u64>::new(), 0);

        for chunks in all.chunk_by(|(one, _), (next, _)| one.chunk == next.chunk) {
            let id = chunks[0].0.chunk;
            let slots: u64 = if let [(_, only)] = chunks {
                let map = only.map();
                u64::from(map.taken()) + map.split_parts().len() as u64
            } else {
                let maps: Vec<_> = chunks.iter().map(|(_, chunk)| chunk.map()).collect();
                let is_same = |known: &SlotCount| {
                    known.maps.iter().map(Weak::as_ptr).eq(maps.iter().map(Arc::as_ptr))
                };
                let known = before.remove(&id).filter(is_same).unwrap_or_else(|| count(&maps));
                counted.entry(id).or_insert(known).slots
            };
            // Maps without data take memory, so they count against a tenant's limit too.
            let least = if id.volume.tenant().is_operator() { 0 } else { chunks.len() as u64 };
            *usage.entry(id.volume).or_default() += slots.max(least) * SLOT_BYTES;

            let living = chunks.last().filter(|(map, _)| !map.is_kept());
            let living = living.map_or(0, |(_, chunk)| chunk.parts().into());
            snapshots += slots.saturating_sub(living) * SLOT_BYTES;
        }

        let volumes = usage.into_iter().filter(|(_, bytes)| *bytes > 0).collect();
        StoredBytes { volumes, snapshots }
    }

    /// Returns what a change would need if it were applied now.
    pub fn missing(&self, command: &ChunkCommand, now: Moment) -> SlotNeed {
        let ChunkCommand { chunk: id, op, range, .. } = *command;
        let map = self.get(id).map(|chunk| chunk.map()).unwrap_or_default();

        let mut need = SlotNeed::default();
        let mut write = |range| {
            for part in parts_of(&CloneBitmap::blocks_of(range)) {
                match map.layout(part).top().location {
                    Location::Nowhere if op == ChunkOp::Discard => continue,
                    Location::Nowhere => need.lasting += 1,
                    _ if map.history.is_needed(now) => need.lasting += 1,
                    Location::At(slot)
                        if !map.history.is_plain() && self.disk.slabs.is_shared(slot) =>
                    {
                        if self.is_kept(id, part, slot) {
                            need.lasting += 1;
                        } else {
                            need.passing += 1;
                        }
                    }
                    Location::At(slot) if !self.disk.slabs.is_shared(slot) => continue,
                    // These take one of the spare slots.
                    Location::At(_) | Location::Lost => {}
                }
                need.parts.add(part);
            }
        };

        if op == ChunkOp::Discard {
            partial_blocks(range).for_each(write)
        } else {
            write(range)
        };
        need
    }

    /// Whether a kept map has blocks of a part in this slot.
    fn is_kept(&self, chunk: ChunkId, part: usize, slot: Slot) -> bool {
        let kept = MapId { chunk, until: Era::default() }..chunk.into();
        self.shared().range(kept).rev().any(|(_, kept)| kept.layout(part).names(slot))
    }
}

fn count(maps: &[Arc<Map>]) -> SlotCount {
    let mut locations = Vec::new();
    let mut slots = 0;
    for part in 0..PARTS {
        let placements = maps.iter().flat_map(|map| map.layout(part).placements());
        locations.extend(placements.map(|placement| placement.location));
        locations.sort_unstable();
        locations.dedup();
        slots += locations.len() as u64;
        locations.clear();
    }
    SlotCount { maps: maps.iter().map(Arc::downgrade).collect(), slots }
}
