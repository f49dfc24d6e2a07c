//! The map of a chunk: for each of its 256 parts the slot that holds it, or two if it is split,
//! and which of its blocks lie there. Any other block is coded, or else a hole, which reads as
//! zeros. So each question is either about slots or about data.
//!
//! Called by [`super::chunk`], and by the checkpoint, which has the maps of all chunks. Pure. Must
//! not know files, or how many names a slot has.
//!
//! Bytes, little-endian: its [`History`] | one bit for each part that has a slot, 32 bytes | for
//! each of these, slot u32 and one bit for each block that is there, u16. Before a map with split
//! parts stand 0x40 u8 | count u16, (part u8, blocks in its slot u16, slot of its base u32)*.

use super::map_history::History;
use super::part_layout::{Layout, Placement};
use bytes::{Buf, BufMut};
use smallvec::SmallVec;
use spline_types::limits::{CHUNK_BLOCKS, CHUNK_BYTES, CHUNK_PART_BYTES};
use std::ops::Range;
use std::sync::Arc;

pub use super::part_layout::{Location, PART_BLOCKS, Slot};

/// Parts of a chunk.
pub const PARTS: usize = (CHUNK_BYTES / CHUNK_PART_BYTES) as usize;
const _: () = assert!(PART_BLOCKS == u16::BITS && PARTS == 256);

/// The number of a part without a slot.
const NOWHERE: u32 = u32::MAX;
/// The number of a part whose slot is gone with its slab.
const LOST: u32 = u32::MAX - 1;
/// Numbers from here on name no slot.
pub const SLOTS_MAX: u32 = 0xFFFF_FF00;
/// Marks the list of split parts. No history begins with this byte.
const SPLITS: u8 = 0x40;

impl Location {
    fn of(number: u32) -> Self {
        match number {
            NOWHERE => Self::Nowhere,
            LOST => Self::Lost,
            slot => Self::At(Slot(slot)),
        }
    }

    fn number(self) -> u32 {
        match self {
            Self::Nowhere => NOWHERE,
            Self::Lost => LOST,
            Self::At(slot) => slot.0,
        }
    }
}

/// Where the first block of a run lies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Start {
    /// The blocks are in no slot.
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
    /// The length of [`Parts::encode`].
    pub const ENCODED_BYTES: usize = PARTS / u8::BITS as usize;

    /// Returns one bit for each part of a chunk, the first part in the lowest bit.
    pub fn encode(&self) -> Vec<u8> {
        self.0.into_iter().flat_map(u64::to_le_bytes).collect()
    }

    /// Returns `None` if the length is wrong.
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let fits = bytes.len() == Self::ENCODED_BYTES;
        fits.then(|| Self(std::array::from_fn(|_| bytes.get_u64_le())))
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

/// A part that has some of its blocks in a base.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Split {
    part: u8,
    /// The blocks that are not in the base.
    mask: u16,
    base: u32,
}

/// The map of one chunk at one point in time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Map {
    slots: [u32; PARTS],
    blocks: [u16; PARTS],
    /// Sorted by part.
    splits: Vec<Split>,
    /// Number of parts that have a slot.
    taken: u32,
    /// Its eras, its clone bitmap and its coded blocks.
    pub history: History,
}

impl Default for Map {
    fn default() -> Self {
        Self {
            slots: [NOWHERE; PARTS],
            blocks: [0; PARTS],
            splits: Vec::new(),
            taken: 0,
            history: History::PLAIN,
        }
    }
}

impl Map {
    /// Where a part lies.
    pub fn layout(&self, part: usize) -> Layout {
        let top = Placement { location: Location::of(self.slots[part]), blocks: self.blocks[part] };
        let Ok(at) = self.split_at(part) else { return top.into() };
        let Split { mask, base, .. } = self.splits[at];
        Layout::new(
            Placement { blocks: mask, ..top },
            Placement { location: Location::of(base), ..top },
        )
    }

    /// Where a block lies.
    pub fn location(&self, block: u32) -> Location {
        let mut placements = self.layout(part_of(block)).placements();
        placements
            .find(|placement| placement.has(block))
            .map_or(Location::Nowhere, |it| it.location)
    }

    /// Where a part is, or would be, among the split ones.
    fn split_at(&self, part: usize) -> Result<usize, usize> {
        self.splits.binary_search_by_key(&part, |split| split.part.into())
    }

    /// The parts that are split, in order.
    pub fn split_parts(&self) -> impl DoubleEndedIterator<Item = usize> + ExactSizeIterator + '_ {
        self.splits.iter().map(|split| split.part.into())
    }

    /// Whether any part is split.
    pub fn has_splits(&self) -> bool {
        !self.splits.is_empty()
    }

    /// Which blocks of a part lie in slots, one bit each.
    pub fn blocks_in_slots(&self, part: usize) -> u16 {
        self.blocks[part]
    }

    /// Which blocks of a part lie in the stripe.
    pub fn coded_blocks(&self, part: usize) -> u16 {
        self.history.coded.as_ref().map_or(0, |coded| coded.blocks.0[part])
    }

    /// Which blocks of a part are no holes.
    pub fn data_blocks(&self, part: usize) -> u16 {
        self.blocks[part] | self.coded_blocks(part)
    }

    /// Whether any of these blocks lies in the stripe.
    pub fn has_coded(&self, blocks: &Range<u32>) -> bool {
        self.history.coded.is_some()
            && parts_of(blocks).any(|part| self.coded_blocks(part) & within(part, blocks).1 != 0)
    }

    /// Whether a block lies in a slot.
    pub fn is_in_slot(&self, block: u32) -> bool {
        (self.blocks[part_of(block)] >> (block % PART_BLOCKS)) & 1 == 1
    }

    /// Puts a part into a slot. `blocks` are those that are there, at least one.
    pub fn put(&mut self, part: usize, slot: Slot, blocks: u16) {
        debug_assert!(blocks != 0 && slot.0 < SLOTS_MAX);
        self.set(part, Placement::at(slot, blocks).into());
    }

    /// Changes where a part lies.
    pub fn set(&mut self, part: usize, layout: Layout) {
        self.taken -= u32::from(self.blocks[part] != 0);
        (self.slots[part], self.blocks[part]) = (layout.top().location.number(), layout.blocks());
        self.taken += u32::from(self.blocks[part] != 0);

        let base = layout.base().location.number();
        let split = Split { part: part as u8, mask: layout.top().blocks, base };
        match (self.split_at(part), layout.is_split()) {
            (Ok(at), true) => self.splits[at] = split,
            (Err(at), true) => self.splits.insert(at, split),
            // Its memory would stay for as long as the map does not change.
            (Ok(_), false) if self.splits.len() == 1 => self.splits = Vec::new(),
            (Ok(at), false) => drop(self.splits.remove(at)),
            (Err(_), false) => {}
        }
    }

    /// Notes that the slab with a slot of a part is missing.
    pub fn lose(&mut self, part: usize, slot: Slot) {
        self.set(part, self.layout(part).moved(slot, Location::Lost));
    }

    /// The number of parts that have a slot.
    pub fn parts_in_slots(&self) -> u32 {
        self.taken
    }

    /// The number of parts that have data.
    pub fn data_parts(&self) -> u32 {
        match self.history.coded {
            None => self.taken,
            Some(_) => (0..PARTS).filter(|part| self.data_blocks(*part) != 0).count() as u32,
        }
    }

    /// Whether all blocks are holes.
    pub fn is_empty(&self) -> bool {
        self.taken == 0 && self.history.coded.is_none()
    }

    /// One bit for each eighth that has data, or blocks outside of the clone bitmap.
    pub fn filled(&self) -> u8 {
        let bitmap = &self.history.covered().0;
        let mut bits = 0;
        for (word, (data, covered)) in self.data_words().zip(bitmap).enumerate() {
            bits |= u8::from(data != 0 || *covered != u64::MAX) << (word * 8 / bitmap.len());
        }
        bits
    }

    /// Whether the slab of any part is missing.
    pub fn has_lost(&self) -> bool {
        self.slots.contains(&LOST) || self.splits.iter().any(|split| split.base == LOST)
    }

    /// All slots, each with its part. The bases come last.
    pub fn slots(&self) -> impl Iterator<Item = (usize, Slot)> + '_ {
        let bases = self.splits.iter().map(|split| (split.part.into(), split.base));
        let all = self.slots.iter().copied().enumerate().chain(bases);
        all.filter(|(_, slot)| *slot < SLOTS_MAX).map(|(part, slot)| (part, Slot(slot)))
    }

    /// Counts the slots of the maps of one chunk, each once. A lost one counts for each part.
    pub fn count_slots(maps: impl Iterator<Item = Arc<Self>>) -> u64 {
        // Neighbours share most of their slots, so only what differs is collected.
        let (mut tops, mut bases) = ([NOWHERE; PARTS], [NOWHERE; PARTS]);
        let mut found = Vec::new();
        let mut note = |last: &mut u32, part: usize, number: u32| {
            if std::mem::replace(last, number) != number && number != NOWHERE {
                found.push((part, number));
            }
        };
        for map in maps {
            for (part, (last, number)) in tops.iter_mut().zip(&map.slots).enumerate() {
                note(last, part, *number);
            }
            for split in &map.splits {
                let part = usize::from(split.part);
                note(&mut bases[part], part, split.base);
            }
        }

        found.sort_unstable();
        found.dedup();
        found.len() as u64
    }

    /// Returns the runs of a range of blocks in the slots, which cover it exactly.
    pub fn slot_runs(&self, blocks: Range<u32>) -> SmallVec<Run, 1> {
        let mut runs = SmallVec::<Run, 1>::new();
        for part in parts_of(&blocks) {
            let layout = self.layout(part);
            for block in within(part, &blocks).0 {
                let placement = if layout.top().has(block) { layout.top() } else { layout.base() };
                let start = match (placement.has(block), placement.location) {
                    (false, _) | (_, Location::Nowhere) => Start::Nowhere,
                    (true, Location::Lost) => Start::Lost,
                    (true, Location::At(slot)) => Start::At(slot, block % PART_BLOCKS),
                };
                match runs.last_mut() {
                    Some(run) if run.start_of(block) == start => run.blocks.end += 1,
                    _ => runs.push(Run { blocks: block..block + 1, start }),
                }
            }
        }
        runs
    }

    /// One bit for each block that lies in a slot, in words, for digests.
    pub fn slot_words(&self) -> impl Iterator<Item = u64> + '_ {
        words(|part| self.blocks[part])
    }

    /// One bit for each block that is no hole, in words.
    pub fn data_words(&self) -> impl Iterator<Item = u64> + '_ {
        words(|part| self.data_blocks(part))
    }

    /// Appends the map.
    pub fn encode(&self, out: &mut Vec<u8>) {
        if self.has_splits() {
            out.put_u8(SPLITS);
            out.put_u16_le(self.splits.len() as u16);
            for Split { part, mask, base } in &self.splits {
                out.put_u8(*part);
                out.put_u16_le(*mask);
                out.put_u32_le(*base);
            }
        }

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
        let mut splits = Vec::new();
        if body.first() == Some(&SPLITS) {
            body.advance(1);
            for _ in 0..body.try_get_u16_le().map_err(short)? {
                splits.push(Split {
                    part: body.try_get_u8().map_err(short)?,
                    mask: body.try_get_u16_le().map_err(short)?,
                    base: body.try_get_u32_le().map_err(short)?,
                });
            }
        }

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

        let mut before = None;
        for split in &splits {
            if before.replace(split.part) >= Some(split.part) || !map.may_have(*split) {
                return Err(format!("split is not valid: {split:?}"));
            }
        }
        splits.shrink_to_fit();
        Ok(Self { splits, ..map })
    }

    /// Whether both slots of a split would have blocks of its part.
    fn may_have(&self, Split { part, mask, base }: Split) -> bool {
        let (slot, blocks) = (self.slots[usize::from(part)], self.blocks[usize::from(part)]);
        let is_subset = mask != 0 && mask != blocks && mask & !blocks == 0;
        is_subset && base != slot && (base < SLOTS_MAX || base == LOST)
    }
}

impl Run {
    /// Where a later block would lie if the run went on.
    pub fn start_of(&self, block: u32) -> Start {
        match self.start {
            Start::At(slot, skip) => {
                let end = skip + (block - self.blocks.start);
                Start::At(Slot(slot.0 + end / PART_BLOCKS), end % PART_BLOCKS)
            }
            start => start,
        }
    }
}

/// Joins the bits of neighbouring parts.
fn words(blocks_of: impl Fn(usize) -> u16) -> impl Iterator<Item = u64> {
    const WORD_PARTS: usize = (u64::BITS / PART_BLOCKS) as usize;
    (0..PARTS).step_by(WORD_PARTS).map(move |first| {
        let parts = (first..first + WORD_PARTS).rev();
        parts.fold(0, |word, part| word << PART_BLOCKS | u64::from(blocks_of(part)))
    })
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
        lost.lose(1, Slot(8));
        for map in [map(), lost, split(), Map::default()] {
            let mut bytes = Vec::new();
            map.encode(&mut bytes);
            assert_eq!(Map::decode(&mut &bytes[..]), Ok(map));
            for end in 0..bytes.len() {
                assert!(Map::decode(&mut &bytes[..end]).is_err());
            }
        }
        bytes[0] = 16;
        assert!(Map::decode(&mut &bytes[..]).is_err_and(|why| why.contains("flags=16")));
    }

    fn split() -> Map {
        let mut map = map();
        map.set(1, Layout::new(Placement::at(Slot(20), 6), map.layout(1).top()));
        map
    }

    #[test]
    fn golden_bytes_of_a_split() {
        let mut bytes = Vec::new();
        split().encode(&mut bytes);
        assert_eq!(bytes[..12], [0x40, 1, 0, 1, 6, 0, 8, 0, 0, 0, 0, 3]);
        assert_eq!(bytes[10 + 33 + 6..][..6], [20, 0, 0, 0, 0xFF, 0xFF]);
        for (at, byte) in [(3, 2), (3, 0), (4, 0), (6, 20)] {
            let mut bad = bytes.clone();
            bad[at] = byte;
            assert!(Map::decode(&mut &bad[..]).is_err_and(|why| why.contains("split")), "at={at}");
        }
    }

    #[test]
    fn each_slot_of_a_split_is_lost_alone() {
        let mut map = split();
        map.lose(1, Slot(8));
        assert!(map.has_lost());
        assert_eq!([16, 17].map(|it| map.location(it)), [Location::Lost, Location::At(Slot(20))]);
        map.lose(1, Slot(20));
        assert!(!map.has_splits() && map.location(17) == Location::Lost);
    }

    #[test]
    fn runs_are_neighbours_on_disk() {
        let runs = map().slot_runs(0..CHUNK_BLOCKS);
        let expected = [
            (0..1, Start::At(Slot(7), 0)),
            (1..15, Start::Nowhere),
            (15..32, Start::At(Slot(7), 15)),
            (32..4095, Start::Nowhere),
            (4095..4096, Start::At(Slot(3), 15)),
        ];
        assert_eq!(runs[..], expected.map(|(blocks, start)| Run { blocks, start }));
        assert_eq!(map().slot_runs(5..5)[..], []);
        let words: Vec<_> = map().slot_words().collect();
        assert_eq!((words[0], words[63], words.len()), (0xFFFF_8001, 0x8000 << 48, 64));
    }

    #[test]
    fn a_part_without_blocks_gives_up_its_slot() {
        let mut map = split();
        assert_eq!((map.parts_in_slots(), map.slots().count()), (3, 4));
        [0, 1, 255].into_iter().for_each(|part| map.set(part, map.layout(part).only(0)));
        assert!(map.is_empty() && map == Map::default());
        assert_eq!(map.splits.capacity(), 0);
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
