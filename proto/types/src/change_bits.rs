//! Which blocks of a chunk have changed: since its previous map, or between two snapshots.

use crate::limits::{CHUNK_BLOCK_BYTES, CHUNK_BLOCKS, CHUNK_BYTES};
use crate::{ChunkIndex, ChunkRange, CloneBitmap};
use std::ops::Range;

const WORDS: usize = (CHUNK_BLOCKS / u64::BITS) as usize;

/// One bit for each 4 KiB block of a chunk, lowest bit first.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangeBits(pub [u64; WORDS]);

impl ChangeBits {
    /// No block has changed.
    pub const NONE: Self = Self([0; WORDS]);

    /// All blocks of some eighths, of which each has one bit.
    pub fn of_eighths(eighths: u8) -> Self {
        let has = |word: usize| (eighths >> (word * u8::BITS as usize / WORDS)) & 1 == 1;
        Self(std::array::from_fn(|word| if has(word) { u64::MAX } else { 0 }))
    }

    /// Whether a block has changed.
    pub fn has(&self, block: u32) -> bool {
        (self.0[(block / u64::BITS) as usize] >> (block % u64::BITS)) & 1 == 1
    }

    /// Whether all blocks that a range touches have changed.
    pub fn has_all(&self, range: ChunkRange) -> bool {
        CloneBitmap::blocks_of(range).all(|block| self.has(block))
    }

    /// Adds the blocks that a range touches.
    pub fn add(&mut self, range: ChunkRange) {
        for block in CloneBitmap::blocks_of(range) {
            self.0[(block / u64::BITS) as usize] |= 1 << (block % u64::BITS);
        }
    }

    /// The blocks of either.
    pub fn union(&self, other: &Self) -> Self {
        Self(std::array::from_fn(|word| self.0[word] | other.0[word]))
    }

    /// The blocks of both.
    pub fn intersection(&self, other: &Self) -> Self {
        Self(std::array::from_fn(|word| self.0[word] & other.0[word]))
    }
}

/// Where a chunk may differ between two live snapshots. Elsewhere it is equal
/// (`unchanged_is_equal`).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkDiff {
    /// The chunk.
    pub index: ChunkIndex,
    /// The blocks that may differ.
    pub blocks: ChangeBits,
    /// Only the eighths are known in which something was written, so most of the blocks may be
    /// equal.
    pub is_coarse: bool,
}

impl ChunkDiff {
    /// The blocks as bytes of the volume, in order, each range as long as possible.
    pub fn ranges(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        let chunk = u64::from(self.index.get()) * u64::from(CHUNK_BYTES);
        let offset = move |block: u32| chunk + u64::from(block * CHUNK_BLOCK_BYTES);
        let mut blocks = 0..CHUNK_BLOCKS;
        std::iter::from_fn(move || {
            let first = blocks.find(|block| self.blocks.has(*block))?;
            let end = blocks.find(|block| !self.blocks.has(*block)).unwrap_or(CHUNK_BLOCKS);
            Some(offset(first)..offset(end))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_whole_blocks_of_the_volume() {
        let mut blocks = ChangeBits::of_eighths(0x80);
        blocks.add(ChunkRange::new(8191, 2).expect("inside"));
        let diff = ChunkDiff { index: ChunkIndex::new(1), blocks, is_coarse: false };
        let chunk = 16 << 20;
        assert_eq!(
            diff.ranges().collect::<Vec<_>>(),
            [chunk + 4096..chunk + 12_288, 30 << 20..32 << 20]
        );
    }
}
