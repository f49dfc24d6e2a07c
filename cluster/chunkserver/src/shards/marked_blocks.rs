//! Blocks of a fragment, each with a mark that says whether it is sound. Pure.
//!
//! Bytes: the blocks | one mark u8 for each.

use crate::store::chunk_map::PART_BLOCKS;
use bytes::Bytes;
use spline_types::limits::CHUNK_BLOCK_BYTES;
use std::ops::Range;

const BLOCK: usize = CHUNK_BLOCK_BYTES as usize;

/// What is known of one block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mark {
    /// It matches its checksum.
    Sound = 0,
    /// It cannot be read, or does not match its checksum. If only the checksum is damaged, its
    /// bytes are still right.
    Bad = 1,
    /// It matches a checksum of the kind that older levels write.
    OldChecksum = 2,
}

/// Neighbouring blocks of a fragment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MarkedBlocks {
    /// Their bytes.
    pub data: Bytes,
    /// One mark for each block.
    pub marks: Vec<Mark>,
}

impl MarkedBlocks {
    /// Marks all blocks as sound.
    pub fn sound(data: Bytes) -> Self {
        Self { marks: vec![Mark::Sound; data.len() / BLOCK], data }
    }

    /// Whether a block is sound. It is counted from the first of these blocks.
    pub fn is_sound(&self, block: usize) -> bool {
        self.marks[block] != Mark::Bad
    }

    /// Whether all blocks are sound.
    pub fn is_whole(&self) -> bool {
        !self.marks.contains(&Mark::Bad)
    }

    /// Whether any block is sound.
    pub fn has_sound(&self) -> bool {
        self.marks.iter().any(|mark| *mark != Mark::Bad)
    }

    /// The bytes of some blocks.
    pub fn slice(&self, blocks: Range<usize>) -> Bytes {
        self.data.slice(blocks.start * BLOCK..blocks.end * BLOCK)
    }

    /// Encodes the payload of a message.
    pub fn encode(&self) -> Bytes {
        let marks = Vec::from_iter(self.marks.iter().map(|mark| *mark as u8));
        [&self.data[..], &marks].concat().into()
    }

    /// Returns `None` if the length is wrong, or a mark is unknown.
    pub fn decode(mut payload: Bytes) -> Option<Self> {
        if !payload.len().is_multiple_of(BLOCK + 1) {
            return None;
        }
        let data = payload.split_to(payload.len() / (BLOCK + 1) * BLOCK);
        let known = [Mark::Sound, Mark::Bad, Mark::OldChecksum];
        let marks = payload.iter().map(|byte| known.into_iter().find(|it| *it as u8 == *byte));
        Some(Self { data, marks: marks.collect::<Option<_>>()? })
    }
}

/// Collects [`MarkedBlocks`] in any order. A block that is never set is bad.
pub(super) struct BlockCollector {
    first: u32,
    data: Vec<u8>,
    marks: Vec<Mark>,
}

impl BlockCollector {
    pub(super) fn new(blocks: &Range<u32>) -> Self {
        let data = vec![0; blocks.len() * BLOCK];
        Self { first: blocks.start, data, marks: vec![Mark::Bad; blocks.len()] }
    }

    /// Sets the blocks from `first` on.
    pub(super) fn set(&mut self, first: u32, data: &[u8], mark: Mark) {
        let at = (first - self.first) as usize;
        self.data[at * BLOCK..][..data.len()].copy_from_slice(data);
        self.marks[at..][..data.len() / BLOCK].fill(mark);
    }

    pub(super) fn finish(self) -> MarkedBlocks {
        MarkedBlocks { data: self.data.into(), marks: self.marks }
    }
}

/// The smaller reads that follow a failed one: one for each slot, and within a slot one for each
/// block. Nothing follows the read of one block.
pub(super) fn smaller_reads(failed: &Range<u32>) -> Vec<Range<u32>> {
    let slots = failed.start / PART_BLOCKS..failed.end.div_ceil(PART_BLOCKS);
    if slots.len() > 1 {
        let within =
            |slot| failed.start.max(slot * PART_BLOCKS)..failed.end.min((slot + 1) * PART_BLOCKS);
        slots.map(within).collect()
    } else if failed.len() > 1 {
        failed.clone().map(|block| block..block + 1).collect()
    } else {
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let marks = vec![Mark::Sound, Mark::Bad, Mark::OldChecksum];
        let blocks = MarkedBlocks { data: vec![7; 3 * BLOCK].into(), marks };
        let golden = Bytes::from([&[7; 3 * BLOCK][..], &[0, 1, 2]].concat());
        assert_eq!(blocks.encode(), golden);
        assert_eq!(MarkedBlocks::decode(golden.clone()), Some(blocks));

        assert_eq!(MarkedBlocks::decode(golden.slice(1..)), None);
        assert_eq!(MarkedBlocks::decode(vec![3; BLOCK + 1].into()), None);
    }

    #[test]
    fn a_failed_read_is_divided_into_slots_and_then_into_blocks() {
        assert_eq!(smaller_reads(&(14..33)), [14..16, 16..32, 32..33]);
        assert_eq!(smaller_reads(&(14..16)), [14..15, 15..16]);
        assert!(smaller_reads(&(15..16)).is_empty());
    }
}
