//! Where a block and its checksum lie in the slabs. Pure.

use crate::store::chunk_map::{PART_BLOCKS, Slot};
use std::ops::Add;

/// Checksums of one page: 4 KiB, for 4 MiB of data.
pub(super) const PAGE_SUMS: usize = 1024;

/// A block of a slot, numbered across all slabs. Neighbours are always in one file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Address(u64);

/// A page of checksums, numbered across all slabs. It lies in one file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Page(u32);

impl Address {
    /// The block of a slot after its first `skip`.
    pub fn new(slot: Slot, skip: u32) -> Self {
        Self(u64::from(slot.0) * u64::from(PART_BLOCKS) + u64::from(skip))
    }

    /// Its slot.
    pub fn slot(self) -> Slot {
        Slot((self.0 / u64::from(PART_BLOCKS)) as u32)
    }

    /// Blocks of its slot before it.
    pub fn skip(self) -> u32 {
        (self.0 % u64::from(PART_BLOCKS)) as u32
    }

    /// The page that has its checksum.
    pub fn page(self) -> Page {
        Page((self.0 / PAGE_SUMS as u64) as u32)
    }

    /// Checksums of that page before its own.
    pub fn in_page(self) -> usize {
        (self.0 % PAGE_SUMS as u64) as usize
    }

    /// Blocks from `earlier` to this one.
    pub fn since(self, earlier: Self) -> usize {
        (self.0 - earlier.0) as usize
    }

    /// This block and the following ones, `count` in all.
    pub fn run(self, count: usize) -> impl Iterator<Item = Self> {
        (0..count).map(move |number| self + number)
    }

    /// The pages of such a run.
    pub fn pages(self, count: usize) -> impl Iterator<Item = Page> {
        (self.page().0..=(self + count.saturating_sub(1)).page().0).map(Page)
    }
}

impl Add<usize> for Address {
    type Output = Self;

    fn add(self, blocks: usize) -> Self {
        Self(self.0 + blocks as u64)
    }
}

impl Page {
    /// The page that has the checksums of a slot.
    pub fn of(slot: Slot) -> Self {
        Address::new(slot, 0).page()
    }

    /// The first slot whose checksums it has.
    pub fn first_slot(self) -> Slot {
        Address(u64::from(self.0) * PAGE_SUMS as u64).slot()
    }
}
