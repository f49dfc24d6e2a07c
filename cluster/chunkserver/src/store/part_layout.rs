//! Where the blocks of one part lie: in one slot, or in two if the part is *split*.
//!
//! Called by [`super::chunk_map`] and by all that change a map. Pure. Must not know how many names
//! a slot has. The layout is local to a replica, so no entry's outcome may depend on it.

use spline_types::limits::{CHUNK_BLOCK_BYTES, CHUNK_PART_BYTES};
use std::ops::Range;

/// Blocks of a part.
pub const PART_BLOCKS: u32 = CHUNK_PART_BYTES / CHUNK_BLOCK_BYTES;
/// A write that would have to copy so many blocks copies the whole part. That takes hardly longer,
/// and ends the split.
const COPY_ALL_FROM: u32 = 4;

/// 64 KiB of disk that hold a part of a chunk. Slots are numbered across all slabs of a data
/// directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Slot(pub u32);

/// Where blocks of a part lie.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Location {
    /// It has no data.
    Nowhere,
    /// Its slab is missing, so all its blocks are damaged.
    Lost,
    /// In this slot.
    At(Slot),
}

/// Blocks of a part that lie in one slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Placement {
    /// The slot.
    pub location: Location,
    /// One bit for each block.
    pub blocks: u16,
}

impl Placement {
    /// No blocks.
    pub const NONE: Self = Self { location: Location::Nowhere, blocks: 0 };

    /// Blocks in a slot that is not lost.
    pub fn at(slot: Slot, blocks: u16) -> Self {
        Self { location: Location::At(slot), blocks }
    }

    /// Its slot, unless that is lost.
    pub fn slot(self) -> Option<Slot> {
        if let Location::At(slot) = self.location { Some(slot) } else { None }
    }

    /// Whether it has a block, counted from the start of the part or of the chunk.
    pub fn has(self, block: u32) -> bool {
        (self.blocks >> (block % PART_BLOCKS)) & 1 == 1
    }

    /// From its first block to its last one, counted from the start of the part.
    pub fn span(self) -> Range<u32> {
        self.blocks.trailing_zeros()..u16::BITS - self.blocks.leading_zeros()
    }

    fn only(self, blocks: u16) -> Self {
        let blocks = self.blocks & blocks;
        if blocks == 0 { Self::NONE } else { Self { blocks, ..self } }
    }
}

/// The slots of a part.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Layout {
    top: Placement,
    base: Placement,
}

impl Layout {
    /// That of a part without data.
    pub const EMPTY: Self = Self { top: Placement::NONE, base: Placement::NONE };

    /// Puts `top` over `base`. A slot in which no block remains is left out.
    pub fn new(top: Placement, base: Placement) -> Self {
        let base = base.only(!top.blocks);
        if top.blocks == 0 {
            Self { top: base, base: Placement::NONE }
        } else if top.location == base.location {
            Self { top: Placement { blocks: top.blocks | base.blocks, ..top }, ..Self::EMPTY }
        } else {
            Self { top, base }
        }
    }

    /// The slot that takes writes, if nothing else names it.
    pub fn top(self) -> Placement {
        self.top
    }

    /// The slot with the other blocks; [`Placement::NONE`] unless the part is split.
    pub fn base(self) -> Placement {
        self.base
    }

    /// Whether it has two slots.
    pub fn is_split(self) -> bool {
        self.base.blocks != 0
    }

    /// One bit for each block that is there.
    pub fn blocks(self) -> u16 {
        self.top.blocks | self.base.blocks
    }

    /// Its slots that have blocks, also lost ones.
    pub fn placements(self) -> impl Iterator<Item = Placement> {
        [self.top, self.base].into_iter().filter(|placement| placement.blocks != 0)
    }

    /// Its slots that are not lost.
    pub fn slots(self) -> impl Iterator<Item = Slot> {
        self.placements().filter_map(Placement::slot)
    }

    /// Whether any of its blocks lie in a slot.
    pub fn names(self, slot: Slot) -> bool {
        self.slots().any(|named| named == slot)
    }

    /// Only some of its blocks.
    pub fn only(self, blocks: u16) -> Self {
        Self::new(self.top.only(blocks), self.base.only(blocks))
    }

    /// The layout once the blocks in slot `from` lie in `to`.
    pub fn moved(self, from: Slot, to: Location) -> Self {
        let moved = |placement: Placement| match placement.slot() {
            Some(slot) if slot == from => Placement { location: to, ..placement },
            _ => placement,
        };
        Self::new(moved(self.top), moved(self.base))
    }

    /// Returns the base for a new slot that takes the `written` blocks. Blocks that are in neither
    /// must be copied.
    pub fn base_after(self, written: u16) -> Placement {
        let Self { top, base } = self.only(!written);
        let (copied, kept) = if top.blocks.count_ones() <= base.blocks.count_ones() {
            (top, base)
        } else {
            (base, top)
        };
        let is_kept = copied.blocks.count_ones() < COPY_ALL_FROM && kept.location != Location::Lost;
        if is_kept { kept } else { Placement::NONE }
    }
}

impl From<Placement> for Layout {
    fn from(placement: Placement) -> Self {
        Self::new(placement, Placement::NONE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_keeps_the_fuller_slot_as_its_base_unless_it_would_copy_much() {
        let (top, base) = (Slot(1), Slot(2));
        let split = |mask| Layout::new(Placement::at(top, mask), Placement::at(base, u16::MAX));
        for (mask, written, kept) in [
            (0, 1, Placement::at(base, 0xFFFE)),
            (0b0111, 0x100, Placement::at(base, 0xFEF8)),
            (0b1111, 0b0001, Placement::at(base, 0xFFF0)),
            (0b1111, 0x100, Placement::NONE),
            (0xFFFC, 0x100, Placement::at(top, 0xFEFC)),
            (1, u16::MAX, Placement::NONE),
        ] {
            assert_eq!(split(mask).base_after(written), kept, "mask={mask:#x}");
        }
        assert_eq!(split(1).moved(base, Location::Lost).base_after(2), Placement::NONE);
        assert_eq!(split(1).moved(top, Location::At(base)), split(0));
        assert_eq!(split(1).only(2), Placement::at(base, 2).into());
    }
}
