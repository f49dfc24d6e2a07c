//! The slots that a check has read of the current chunk, whose maps come one after the other.
//!
//! Called by [`super::Scrub`]. Pure. Must not know: how a block is checked.

use crate::store::chunk::PIECE_BLOCKS;
use crate::store::chunk_map::{Map, PART_BLOCKS, PARTS, Parts, Slot, part_of};
use spline_types::ChunkId;
use std::collections::HashMap;
use std::ops::Range;

#[derive(Default)]
pub(super) struct CheckedSlots {
    chunk: Option<ChunkId>,
    blocks: HashMap<Slot, u16>,
    /// Parts with damage. Repairing may have helped only one map.
    doubted: Parts,
}

impl CheckedSlots {
    /// Returns the blocks of a map that must be read, in runs within a piece, and how many of its
    /// slots no map before had.
    pub(super) fn add(&mut self, chunk: ChunkId, map: &Map) -> (Vec<Range<u32>>, u64) {
        if self.chunk != Some(chunk) {
            *self = Self { chunk: Some(chunk), ..Self::default() };
        }

        let mut runs = Vec::<Range<u32>>::new();
        let mut new = 0;
        for part in 0..PARTS {
            let mut is_due = self.doubted.has(part) && map.blocks_in_slots(part) != 0;
            for placement in map.layout(part).placements() {
                let before = placement.slot().map_or(0, |slot| {
                    let seen = self.blocks.entry(slot).or_default();
                    std::mem::replace(seen, *seen | placement.blocks)
                });
                new += u64::from(before == 0);
                is_due |= placement.blocks & !before != 0;
            }
            if !is_due {
                continue;
            }

            let first = part as u32 * PART_BLOCKS;
            match runs.last_mut() {
                Some(run) if run.end == first && !first.is_multiple_of(PIECE_BLOCKS) => {
                    run.end += PART_BLOCKS
                }
                _ => runs.push(first..first + PART_BLOCKS),
            }
        }
        (runs, new)
    }

    /// Has a block read in every further map.
    pub(super) fn doubt(&mut self, block: u32) {
        self.doubted.add(part_of(block));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::part_layout::{Layout, Placement};

    #[test]
    fn a_shared_slot_is_read_again_only_for_more_blocks_or_after_damage() {
        let (mut seen, mut map) = (CheckedSlots::default(), Map::default());
        let chunk = ChunkId { volume: Default::default(), index: Default::default() };
        (0..9).for_each(|part| map.put(part, Slot(part as u32), 1));
        assert_eq!(seen.add(chunk, &map), (vec![0..128, 128..144], 9));
        map.put(0, Slot(20), 1);
        map.put(2, Slot(2), 3);
        seen.doubt(64);
        assert_eq!(seen.add(chunk, &map), (vec![0..16, 32..48, 64..80], 1));

        // The base was read, but not the block that the next map has there.
        let base = Placement::at(Slot(2), 7);
        map.set(2, Layout::new(Placement::at(Slot(21), 4), base));
        assert_eq!(seen.add(chunk, &map), (vec![32..48, 64..80], 1));
        map.set(2, base.into());
        assert_eq!(seen.add(chunk, &map), (vec![32..48, 64..80], 0));
    }
}
