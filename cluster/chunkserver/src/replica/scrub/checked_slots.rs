//! The slots that a check has read of the current chunk, whose maps come one after the other.
//!
//! Called by [`super::Scrub`]. Pure. Must not know: how a block is checked.

use crate::store::chunk::PIECE_BLOCKS;
use crate::store::chunk_map::{Location, Map, PART_BLOCKS, PARTS, Parts, Slot, part_of};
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
    /// parts no map before had.
    pub(super) fn add(&mut self, chunk: ChunkId, map: &Map) -> (Vec<Range<u32>>, u64) {
        if self.chunk != Some(chunk) {
            *self = Self { chunk: Some(chunk), ..Self::default() };
        }

        let mut runs = Vec::<Range<u32>>::new();
        let mut new = 0;
        for part in 0..PARTS {
            let before = match map.location(part) {
                Location::Nowhere => continue,
                Location::Lost => 0,
                Location::At(slot) => {
                    let seen = self.blocks.entry(slot).or_default();
                    std::mem::replace(seen, *seen | map.blocks(part))
                }
            };
            new += u64::from(before == 0);
            if map.blocks(part) & !before == 0 && !self.doubted.has(part) {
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
    }
}
