//! The clone bitmap of a clone's chunk: which of its blocks are the clone's own. The others are
//! read from the layer below.

use crate::ChunkRange;
use crate::limits::{CHUNK_BLOCK_BYTES, CHUNK_BLOCKS};
use std::ops::Range;

const WORDS: usize = (CHUNK_BLOCKS / u64::BITS) as usize;

/// One bit for each 4 KiB block of a chunk, lowest bit first. A covered block is the clone's own,
/// whether it has data or zeros.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CloneBitmap(pub [u64; WORDS]);

impl CloneBitmap {
    /// The layer shows everywhere.
    pub const NONE: Self = Self([0; WORDS]);
    /// The layer shows nowhere.
    pub const ALL: Self = Self([u64::MAX; WORDS]);

    /// The blocks that a range touches.
    pub fn blocks_of(range: ChunkRange) -> Range<u32> {
        let first = range.offset() / CHUNK_BLOCK_BYTES;
        first..if range.length() == 0 { first } else { range.end().div_ceil(CHUNK_BLOCK_BYTES) }
    }

    /// Whether a block is covered.
    pub fn has(&self, block: u32) -> bool {
        (self.0[(block / u64::BITS) as usize] >> (block % u64::BITS)) & 1 == 1
    }

    /// Whether any block that the range touches is covered.
    pub fn has_any(&self, range: ChunkRange) -> bool {
        Self::blocks_of(range).any(|block| self.has(block))
    }

    /// Covers the blocks that the range touches.
    pub fn add(&mut self, range: ChunkRange) {
        for block in Self::blocks_of(range) {
            self.0[(block / u64::BITS) as usize] |= 1 << (block % u64::BITS);
        }
    }

    /// The parts of a range that are not in the bitmap, in order, each as long as possible.
    pub fn gaps(&self, range: ChunkRange) -> impl Iterator<Item = ChunkRange> + '_ {
        let mut blocks = Self::blocks_of(range);
        std::iter::from_fn(move || {
            let start =
                (blocks.find(|block| !self.has(*block))? * CHUNK_BLOCK_BYTES).max(range.offset());
            let end = blocks
                .find(|block| self.has(*block))
                .map_or(range.end(), |block| block * CHUNK_BLOCK_BYTES);
            ChunkRange::new(start, end - start)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_end_at_covered_blocks_and_at_the_range() {
        let range = |offset, length| ChunkRange::new(offset, length).unwrap();
        let mut bitmap = CloneBitmap::NONE;
        bitmap.add(range(8192, 1));
        bitmap.add(range(100, 0));
        assert_eq!(
            bitmap.gaps(range(512, 12_288)).collect::<Vec<_>>(),
            [range(512, 7680), range(12_288, 512)]
        );
        assert!(bitmap.has_any(range(8191, 2)) && !bitmap.has_any(range(0, 8192)));
        assert_eq!(CloneBitmap::ALL.gaps(range(0, 1 << 24)).count(), 0);
    }
}
