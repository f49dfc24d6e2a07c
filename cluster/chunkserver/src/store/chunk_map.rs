//! The map of a chunk: for each of its 256 parts the slot that holds it, and which of its blocks
//! are there. Blocks that are not there read as zeros.
//!
//! Called by [`super::chunk`], and by the checkpoint, which has the maps of all chunks. Pure. Must
//! not know files, or how many names a slot has.
//!
//! Bytes, little-endian: its [`History`] | one bit for each part that has a slot, 32 bytes | for
//! each of these, slot u32 and one bit for each block that is there, u16.

use super::map_history::History;
use bytes::{Buf, BufMut};
use smallvec::SmallVec;
use spline_types::limits::{CHUNK_BLOCK_BYTES, CHUNK_BLOCKS, CHUNK_BYTES, CHUNK_PART_BYTES};
use std::ops::Range;

/// Parts of a chunk.
pub const PARTS: usize = (CHUNK_BYTES / CHUNK_PART_BYTES) as usize;
/// Blocks of a part.
pub const PART_BLOCKS: u32 = CHUNK_PART_BYTES / CHUNK_BLOCK_BYTES;
const _: () = assert!(PART_BLOCKS == u16::BITS && PARTS == 256);

/// The number of a part without a slot.
const NOWHERE: u32 = u32::MAX;
/// The number of a part whose slot is gone with its slab.
const LOST: u32 = u32::MAX - 1;
/// Numbers from here on name no slot.
pub const SLOTS_MAX: u32 = 0xFFFF_FF00;

/// 64 KiB of disk that hold a part of a chunk. Slots are numbered across all slabs of a data
/// directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Slot(pub u32);

/// Where a part lies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Location {
    /// It has no data.
    Nowhere,
    /// Its slab is missing, so all its blocks are damaged.
    Lost,
    /// In this slot.
    At(Slot),
}

/// Where the first block of a run lies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Start {
    /// The blocks are not there.
    Nowhere,
    /// As [`Location::Lost`].
    Lost,
    /// In this slot, after so many of its blocks.
    At(Slot, u32),
}

/// Blocks that follow one another, also on disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Run {
    /// The blocks.
    pub blocks: Range<u32>,
    /// Where the first one lies.
    pub start: Start,
}

/// A set of parts of a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Parts([u64; PARTS / 64]);

impl FromIterator<usize> for Parts {
    fn from_iter<I: IntoIterator<Item = usize>>(parts: I) -> Self {
        let mut set = Self::default();
        for part in parts {
            set.add(part);
        }
        set
    }
}

impl Parts {
    /// Returns one bit for each part of a chunk, the first part in the lowest bit.
    pub fn encode(&self) -> Vec<u8> {
        self.0.into_iter().flat_map(u64::to_le_bytes).collect()
    }

    /// Returns `None` if the length is wrong.
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        (bytes.len() == PARTS / 8).then(|| Self(std::array::from_fn(|_| bytes.get_u64_le())))
    }

    /// Whether `part` is in the set.
    pub fn has(&self, part: usize) -> bool {
        (self.0[part / 64] >> (part % 64)) & 1 == 1
    }

    /// Adds a part. Returns whether it is new.
    pub fn add(&mut self, part: usize) -> bool {
        let is_new = !self.has(part);
        self.0[part / 64] |= 1 << (part % 64);
        is_new
    }

    /// Removes a part.
    pub fn remove(&mut self, part: usize) {
        self.0[part / 64] &= !(1 << (part % 64));
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.0 == [0; PARTS / 64]
    }

    /// The parts, in order.
    pub fn iter(&self) -> impl Iterator<Item = usize> + '_ {
        (0..PARTS).filter(|part| self.has(*part))
    }
}

/// The map of one chunk at one point in time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Map {
    slots: [u32; PARTS],
    blocks: [u16; PARTS],
    /// Number of parts that have data.
    taken: u32,
    /// Its eras and its clone bitmap.
    pub history: History,
}

impl Default for Map {
    fn default() -> Self {
        Self { slots: [NOWHERE; PARTS], blocks: [0; PARTS], taken: 0, history: History::PLAIN }
    }
}

impl Map {
    /// Where a part lies.
    pub fn location(&self, part: usize) -> Location {
        match self.slots[part] {
            NOWHERE => Location::Nowhere,
            LOST => Location::Lost,
            slot => Location::At(Slot(slot)),
        }
    }

    /// Which blocks of a part are there, one bit each.
    pub fn blocks(&self, part: usize) -> u16 {
        self.blocks[part]
    }

    /// Whether a block is there.
    pub fn has(&self, block: u32) -> bool {
        (self.blocks[part_of(block)] >> (block % PART_BLOCKS)) & 1 == 1
    }

    /// Puts a part into a slot. `blocks` are those that are there, at least one.
    pub fn put(&mut self, part: usize, slot: Slot, blocks: u16) {
        debug_assert!(blocks != 0 && slot.0 < SLOTS_MAX);
        self.taken += u32::from(self.slots[part] == NOWHERE);
        (self.slots[part], self.blocks[part]) = (slot.0, blocks);
    }

    /// Removes blocks. Without any block the part gives up its slot, which is returned.
    pub fn clear(&mut self, part: usize, blocks: u16) -> Option<Slot> {
        self.blocks[part] &= !blocks;
        if self.blocks[part] != 0 || self.slots[part] == NOWHERE {
            return None;
        }
        self.taken -= 1;
        let slot = std::mem::replace(&mut self.slots[part], NOWHERE);
        (slot != LOST).then_some(Slot(slot))
    }

    /// Notes that the slab of a part is missing.
    pub fn lose(&mut self, part: usize) {
        self.slots[part] = LOST;
    }

    /// The number of parts that have data.
    pub fn taken(&self) -> u32 {
        self.taken
    }

    /// Whether no block is there.
    pub fn is_empty(&self) -> bool {
        self.taken == 0
    }

    /// One bit for each eighth that has data, or blocks outside of the clone bitmap.
    pub fn filled(&self) -> u8 {
        let bitmap = &self.history.covered().0;
        let eighths =
            self.blocks.chunks_exact(PARTS / 8).zip(bitmap.chunks_exact(bitmap.len() / 8));
        eighths.rev().fold(0, |bits, (parts, words)| {
            let is_filled =
                parts.iter().any(|part| *part != 0) || words.iter().any(|word| *word != u64::MAX);
            bits << 1 | u8::from(is_filled)
        })
    }

    /// Whether the slab of any part is missing.
    pub fn has_lost(&self) -> bool {
        self.slots.contains(&LOST)
    }

    /// The parts that have a slot, with their slots.
    pub fn slots(&self) -> impl Iterator<Item = (usize, Slot)> + '_ {
        let known = self.slots.iter().enumerate().filter(|(_, slot)| **slot < SLOTS_MAX);
        known.map(|(part, slot)| (part, Slot(*slot)))
    }

    /// Returns the runs of a range of blocks, which cover it exactly.
    pub fn runs(&self, blocks: Range<u32>) -> SmallVec<[Run; 1]> {
        let mut runs = SmallVec::<[Run; 1]>::new();
        for block in blocks {
            let start = match (self.has(block), self.location(part_of(block))) {
                (false, _) | (_, Location::Nowhere) => Start::Nowhere,
                (true, Location::Lost) => Start::Lost,
                (true, Location::At(slot)) => Start::At(slot, block % PART_BLOCKS),
            };
            match runs.last_mut() {
                Some(run) if run.next() == start => run.blocks.end += 1,
                _ => runs.push(Run { blocks: block..block + 1, start }),
            }
        }
        runs
    }

    /// One bit for each block that is there, in words, for digests.
    pub fn words(&self) -> impl Iterator<Item = u64> + '_ {
        let join =
            |parts: &[u16]| parts.iter().rev().fold(0, |word, part| word << 16 | u64::from(*part));
        self.blocks.chunks_exact(4).map(join)
    }

    /// Appends the map.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.history.encode(out);
        let has = |part: usize| self.slots[part] != NOWHERE;
        for eight in 0..PARTS / 8 {
            out.put_u8((0..8).fold(0, |byte, part| byte | u8::from(has(eight * 8 + part)) << part));
        }
        for part in (0..PARTS).filter(|part| has(*part)) {
            out.put_u32_le(self.slots[part]);
            out.put_u16_le(self.blocks[part]);
        }
    }

    /// Takes a map from the front of `body`.
    ///
    /// # Errors
    /// The reason, if it is not valid.
    pub fn decode(body: &mut &[u8]) -> Result<Self, String> {
        let short = |_| "map is too short".to_owned();
        let history = History::decode(body)?;
        let mut present = [0; PARTS / 8];
        body.try_copy_to_slice(&mut present).map_err(short)?;
        let mut map = Self { history, ..Self::default() };
        for part in (0..PARTS).filter(|part| (present[part / 8] >> (part % 8)) & 1 == 1) {
            let slot = body.try_get_u32_le().map_err(short)?;
            let blocks = body.try_get_u16_le().map_err(short)?;
            if blocks == 0 || (slot >= SLOTS_MAX && slot != LOST) {
                return Err(format!("part is not valid: part={part} slot={slot} blocks={blocks}"));
            }
            (map.slots[part], map.blocks[part]) = (slot, blocks);
            map.taken += 1;
        }
        Ok(map)
    }
}

impl Run {
    /// Where the block after the last one would lie.
    fn next(&self) -> Start {
        match self.start {
            Start::At(slot, skip) => {
                let end = skip + self.blocks.len() as u32;
                Start::At(Slot(slot.0 + end / PART_BLOCKS), end % PART_BLOCKS)
            }
            start => start,
        }
    }
}

/// The part that a block belongs to.
pub fn part_of(block: u32) -> usize {
    (block / PART_BLOCKS) as usize
}

/// The parts that a range of blocks touches.
pub fn parts_of(blocks: &Range<u32>) -> Range<usize> {
    debug_assert!(blocks.end <= CHUNK_BLOCKS);
    part_of(blocks.start)..(blocks.end.div_ceil(PART_BLOCKS) as usize).max(part_of(blocks.start))
}

/// The blocks of `part` that are in `blocks`: their numbers, and one bit for each.
pub fn within(part: usize, blocks: &Range<u32>) -> (Range<u32>, u16) {
    let first = part as u32 * PART_BLOCKS;
    let here = blocks.start.max(first)..blocks.end.min(first + PART_BLOCKS).max(first);
    let bits = (u32::from(u16::MAX) >> (PART_BLOCKS - here.len() as u32)) << (here.start - first);
    (here, bits as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map() -> Map {
        let mut map = Map::default();
        map.put(0, Slot(7), 0x8001);
        map.put(1, Slot(8), 0xFFFF);
        map.put(255, Slot(3), 0x8000);
        map
    }

    #[test]
    fn golden_bytes() {
        let mut bytes = Vec::new();
        map().encode(&mut bytes);
        assert_eq!(bytes.len(), 33 + 3 * 6);
        assert_eq!((bytes[0], bytes[1], bytes[32]), (0, 3, 0x80));
        assert_eq!(bytes[33..], [7, 0, 0, 0, 1, 0x80, 8, 0, 0, 0, 0xFF, 0xFF, 3, 0, 0, 0, 0, 0x80]);
        let mut lost = map();
        lost.lose(1);
        for map in [map(), lost, Map::default()] {
            let mut bytes = Vec::new();
            map.encode(&mut bytes);
            assert_eq!(Map::decode(&mut &bytes[..]), Ok(map));
            for end in 0..bytes.len() {
                assert!(Map::decode(&mut &bytes[..end]).is_err());
            }
        }
        bytes[0] = 4;
        assert!(Map::decode(&mut &bytes[..]).is_err_and(|why| why.contains("flags=4")));
    }

    #[test]
    fn runs_are_neighbours_on_disk() {
        let runs = map().runs(0..CHUNK_BLOCKS);
        let expected = [
            (0..1, Start::At(Slot(7), 0)),
            (1..15, Start::Nowhere),
            (15..32, Start::At(Slot(7), 15)),
            (32..4095, Start::Nowhere),
            (4095..4096, Start::At(Slot(3), 15)),
        ];
        assert_eq!(runs[..], expected.map(|(blocks, start)| Run { blocks, start }));
        assert_eq!(map().runs(5..5)[..], []);
        let words: Vec<_> = map().words().collect();
        assert_eq!((words[0], words[63], words.len()), (0xFFFF_8001, 0x8000 << 48, 64));
    }

    #[test]
    fn a_part_without_blocks_gives_up_its_slot() {
        let mut map = map();
        assert_eq!((map.taken(), map.clear(0, 1), map.clear(0, 0xFFFF)), (3, None, Some(Slot(7))));
        assert_eq!(
            (map.clear(0, 1), map.clear(1, 0xFFFF), map.clear(255, 0x8000)),
            (None, Some(Slot(8)), Some(Slot(3)))
        );
        assert!(map.is_empty() && map == Map::default());
    }

    #[test]
    fn a_range_is_cut_at_parts() {
        assert_eq!(parts_of(&(15..33)), 0..3);
        assert_eq!(parts_of(&(16..16)), 1..1);
        assert_eq!(within(0, &(15..33)), (15..16, 0x8000));
        assert_eq!(within(1, &(15..33)), (16..32, 0xFFFF));
        assert_eq!(within(2, &(15..33)), (32..33, 1));
    }
}
