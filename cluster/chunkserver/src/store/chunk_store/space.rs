//! How many more slots a change needs.
//!
//! Called by the copyset. No entry's outcome may depend on this, because replicas share slots in
//! different ways.

use super::ChunkStore;
use crate::store::chunk::{Chunk, partial_blocks};
use crate::store::chunk_map::{Location, Map, Parts, Slot, parts_of};
use crate::store::map_history::{MapId, Moment};
use spline_types::{ChunkCommand, ChunkId, ChunkOp, CloneBitmap, VolumeId};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// The slots that a change needs beyond those that its chunk has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SlotNeed {
    /// For parts that are new, or that a snapshot holds. All replicas need these.
    pub lasting: u64,
    /// For coded parts that no snapshot holds. All replicas need these until the chunk is coded
    /// again.
    pub overwritten: u64,
    /// For parts that this replica holds for a while: for its log, its last checkpoint, or a copy
    /// to a peer.
    pub passing: u64,
    /// All parts that take a slot, also those for which none is reserved.
    pub parts: Parts,
}

impl ChunkStore {
    /// The lowest of these volumes that has a map.
    pub fn first_volume_in(&self, ids: RangeInclusive<VolumeId>) -> Option<VolumeId> {
        let first = *self.shared().volumes_from(*ids.start()).next()?.0;
        ids.contains(&first).then_some(first)
    }

    /// Returns what a change would need if it were applied now.
    pub fn missing(&self, command: &ChunkCommand, now: Moment) -> SlotNeed {
        let ChunkCommand { chunk: id, op, range, .. } = *command;
        let map = self.get(id).map(|chunk| chunk.map()).unwrap_or_default();

        let mut need = SlotNeed::default();
        let mut write = |range| {
            let blocks = CloneBitmap::blocks_of(range);
            for part in parts_of(&blocks) {
                match map.layout(part).top().location {
                    Location::Nowhere if op == ChunkOp::Discard && !map.has_coded(&blocks) => {
                        continue;
                    }
                    Location::Nowhere if self.is_overwrite(id, &map, part, now) => {
                        need.overwritten += 1;
                    }
                    Location::Nowhere => need.lasting += 1,
                    _ if map.history.is_needed(now) => need.lasting += 1,
                    Location::At(slot)
                        if (!map.history.is_plain() || map.history.coded.is_some())
                            && self.disk.slabs.is_shared(slot) =>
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

    /// Whether a part is coded, and only the living map needs it.
    fn is_overwrite(&self, chunk: ChunkId, living: &Map, part: usize, now: Moment) -> bool {
        let holds = |it: &Arc<Chunk>| it.key().is_kept() && it.map().coded_blocks(part) != 0;
        living.coded_blocks(part) != 0
            && !living.history.is_needed(now)
            && !self.shared().range(MapId::all_of(chunk)).rev().any(holds)
    }

    /// Whether a kept map has blocks of a part in this slot.
    fn is_kept(&self, chunk: ChunkId, part: usize, slot: Slot) -> bool {
        let has = |map: &Arc<Chunk>| map.key().is_kept() && map.layout(part).names(slot);
        self.shared().range(MapId::all_of(chunk)).rev().any(has)
    }
}
