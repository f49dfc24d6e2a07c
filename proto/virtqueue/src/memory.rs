//! The guest's memory as the front-end shared it: where each region is, and safe access to it.
//!
//! Used by `queue` and `request`. [`Mapping`] holds the bytes; [`Ring`] and [`DirtyLog`] are views
//! of them. Must not know: messages, descriptors.
//!
//! `guest_cannot_crash_us`: an address is checked before it becomes a [`Segment`], and the segment
//! is checked again when it is used. Pages that vanish are replaced by zeros. `bounded`: at most
//! [`REGIONS_MAX`] regions.

mod dirty_log;
mod mapping;
mod ring;

pub use dirty_log::DirtyLog;
pub use mapping::{MapError, Mapping};
pub use ring::Ring;

pub use spline_link::queue_loan::GUEST_REGIONS_MAX as REGIONS_MAX;

use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;
use thiserror::Error;

/// The layout of a region (vhost-user specification, "Memory regions description"). All values in
/// bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RegionLayout {
    /// First address for the guest's drivers.
    pub guest_address: u64,
    /// Bytes.
    pub length: u64,
    /// First address in the front-end's own memory. The addresses of rings refer to it.
    pub user_address: u64,
    /// Offset in the file.
    pub offset: u64,
}

/// Why memory is refused.
#[derive(Debug, Error)]
pub enum MemoryError {
    /// A file cannot be mapped.
    #[error("region at guest address {guest_address:#x}: {why}")]
    Map {
        /// Which region.
        guest_address: u64,
        /// Why not.
        why: MapError,
    },
    /// The range exceeds 64 bits.
    #[error(
        "region wraps: guest_address={:#x} user_address={:#x} length={:#x}",
        .0.guest_address, .0.user_address, .0.length
    )]
    Wraps(RegionLayout),
    /// Two regions share guest or user addresses.
    #[error("regions overlap: guest_addresses={0:#x},{1:#x}")]
    Overlap(u64, u64),
    /// More than [`REGIONS_MAX`].
    #[error("too many regions: limit={REGIONS_MAX}")]
    TooMany,
    /// The region to be removed does not exist.
    #[error(
        "no such region: guest_address={:#x} user_address={:#x} length={:#x}",
        .0.guest_address, .0.user_address, .0.length
    )]
    Unknown(RegionLayout),
}

/// An address or range that is not in the guest's memory, or is misaligned.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("not in guest memory: address={address:#x} length={length:#x}")]
pub struct OutsideMemory {
    /// Where it would start.
    pub address: u64,
    /// Bytes.
    pub length: u64,
}

/// One region, mapped.
#[derive(Debug)]
pub struct Region {
    layout: RegionLayout,
    mapping: Mapping,
}

impl Region {
    fn new(
        layout: RegionLayout,
        map: impl FnOnce() -> Result<Mapping, MapError>,
    ) -> Result<Self, MemoryError> {
        let ends = (
            layout.guest_address.checked_add(layout.length),
            layout.user_address.checked_add(layout.length),
        );
        let (Some(_), Some(_)) = ends else { return Err(MemoryError::Wraps(layout)) };
        match map() {
            Ok(mapping) => Ok(Self { layout, mapping }),
            Err(why) => Err(MemoryError::Map { guest_address: layout.guest_address, why }),
        }
    }

    /// Where it lies.
    pub fn layout(&self) -> RegionLayout {
        self.layout
    }

    /// Its file, to be shared with the gateway.
    pub fn file(&self) -> BorrowedFd<'_> {
        self.mapping.fd()
    }

    /// Its first guest address.
    pub fn guest_address(&self) -> u64 {
        self.layout.guest_address
    }

    fn guest_end(&self) -> u64 {
        self.layout.guest_address + self.layout.length
    }

    fn overlaps(&self, other: &Self) -> bool {
        let ours = &self.layout;
        let theirs = &other.layout;
        let apart =
            |a: u64, a_length: u64, b: u64, b_length: u64| a + a_length <= b || b + b_length <= a;
        !apart(ours.guest_address, ours.length, theirs.guest_address, theirs.length)
            || !apart(ours.user_address, ours.length, theirs.user_address, theirs.length)
    }
}

/// A piece of guest memory within one region. Valid for the [`GuestMemory`] that located it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Segment {
    /// Which region.
    pub region: u32,
    /// Offset in the region, bytes.
    pub offset: u64,
    /// Bytes.
    pub length: u32,
}

impl Segment {
    /// The rest of it after the first `bytes`.
    #[must_use]
    pub fn skip(self, bytes: u32) -> Self {
        let bytes = bytes.min(self.length);
        Self { offset: self.offset + u64::from(bytes), length: self.length - bytes, ..self }
    }
}

/// All regions of a guest. It never changes: a new memory table makes a new one, which shares
/// unchanged regions.
#[derive(Clone, Debug, Default)]
pub struct GuestMemory {
    /// By guest address.
    regions: Vec<Arc<Region>>,
    log: Option<Arc<DirtyLog>>,
}

impl GuestMemory {
    /// Maps a whole memory table (VHOST_USER_SET_MEM_TABLE), without a dirty log.
    ///
    /// # Errors
    /// If a region cannot be mapped, regions overlap, or there are too many.
    pub fn map(table: Vec<(RegionLayout, OwnedFd)>) -> Result<Self, MemoryError> {
        if table.len() > REGIONS_MAX {
            return Err(MemoryError::TooMany);
        }
        let mut memory = Self::default();
        for (layout, fd) in table {
            memory.add(layout, fd)?;
        }
        Ok(memory)
    }

    /// Puts regions that are mapped already at their guest addresses. Rings are found by those too.
    ///
    /// # Errors
    /// As [`map`](Self::map).
    pub fn of_mapped(table: impl IntoIterator<Item = (u64, Mapping)>) -> Result<Self, MemoryError> {
        let mut memory = Self::default();
        for (guest_address, mapping) in table {
            let (length, offset) = (mapping.length(), mapping.offset());
            let layout =
                RegionLayout { guest_address, length, user_address: guest_address, offset };
            memory.insert(layout, || Ok(mapping))?;
        }
        Ok(memory)
    }

    fn add(&mut self, layout: RegionLayout, fd: OwnedFd) -> Result<(), MemoryError> {
        self.insert(layout, || Mapping::new(fd, layout.offset, layout.length))
    }

    fn insert(
        &mut self,
        layout: RegionLayout,
        map: impl FnOnce() -> Result<Mapping, MapError>,
    ) -> Result<(), MemoryError> {
        if self.regions.len() >= REGIONS_MAX {
            return Err(MemoryError::TooMany);
        }
        let region = Region::new(layout, map)?;
        if let Some(other) = self.regions.iter().find(|other| other.overlaps(&region)) {
            return Err(MemoryError::Overlap(other.guest_address(), layout.guest_address));
        }
        let position =
            self.regions.partition_point(|other| other.guest_address() < layout.guest_address);
        self.regions.insert(position, Arc::new(region));
        Ok(())
    }

    /// A copy with one more region (VHOST_USER_ADD_MEM_REG).
    ///
    /// # Errors
    /// As [`map`](Self::map).
    pub fn with_region(&self, layout: RegionLayout, fd: OwnedFd) -> Result<Self, MemoryError> {
        let mut memory = self.clone();
        memory.add(layout, fd)?;
        Ok(memory)
    }

    /// A copy without the region with this layout. The offset is ignored (VHOST_USER_REM_MEM_REG).
    ///
    /// # Errors
    /// If there is no such region.
    pub fn without_region(&self, layout: RegionLayout) -> Result<Self, MemoryError> {
        let is = |region: &Arc<Region>| {
            RegionLayout { offset: layout.offset, ..region.layout } == layout
        };
        let position = self.regions.iter().position(is).ok_or(MemoryError::Unknown(layout))?;
        let mut memory = self.clone();
        memory.regions.remove(position);
        Ok(memory)
    }

    /// A copy with another dirty log, or none.
    #[must_use]
    pub fn with_log(&self, log: Option<Arc<DirtyLog>>) -> Self {
        Self { regions: self.regions.clone(), log }
    }

    /// All regions by guest address. A [`Segment`] refers to a region by its index here.
    pub fn regions(&self) -> impl ExactSizeIterator<Item = &Arc<Region>> {
        self.regions.iter()
    }

    /// The end of the highest region.
    pub fn guest_end(&self) -> u64 {
        self.regions.last().map_or(0, |region| region.guest_end())
    }

    /// Whether a page has vanished because the front-end truncated its file. Such pages read as
    /// zeros from then on.
    pub fn is_damaged(&self) -> bool {
        self.regions.iter().any(|region| region.mapping.is_damaged())
    }

    /// Finds a range, which may span adjacent regions, and appends its segments to `out`. After an
    /// error `out` is unchanged.
    ///
    /// # Errors
    /// If a byte of it is not in the memory, or the range is empty.
    pub fn locate(
        &self,
        guest_address: u64,
        length: u32,
        out: &mut Vec<Segment>,
    ) -> Result<(), OutsideMemory> {
        let outside = OutsideMemory { address: guest_address, length: length.into() };
        if length == 0 || guest_address.checked_add(length.into()).is_none() {
            return Err(outside);
        }
        let before = out.len();
        let mut index = self.regions.partition_point(|region| region.guest_end() <= guest_address);
        let mut address = guest_address;
        let mut left = length;
        while left > 0 {
            let Some(region) =
                self.regions.get(index).filter(|region| region.guest_address() <= address)
            else {
                out.truncate(before);
                return Err(outside);
            };
            let here = left.min(u32::try_from(region.guest_end() - address).unwrap_or(u32::MAX));
            let offset = address - region.guest_address();
            out.push(Segment { region: index as u32, offset, length: here });
            address += u64::from(here);
            left -= here;
            index += 1;
        }
        Ok(())
    }

    fn region(&self, segment: Segment) -> Option<&Region> {
        let region = self.regions.get(segment.region as usize).map(|region| &**region);
        debug_assert!(region.is_some(), "segment of another memory: {segment:?}");
        region
    }

    /// Reads bytes from byte `at` of a segment on, each byte once. Reads zeros past its end.
    pub fn read(&self, segment: Segment, at: u32, into: &mut [u8]) {
        match self.region(segment) {
            Some(region) if fits(segment, at, into.len()) => {
                region.mapping.read(segment.offset.saturating_add(at.into()), into);
            }
            _ => into.fill(0),
        }
    }

    /// Writes bytes from byte `at` of a segment on. Ignores bytes past its end. Does not mark the
    /// dirty log.
    pub fn write(&self, segment: Segment, at: u32, bytes: &[u8]) {
        if let Some(region) = self.region(segment)
            && fits(segment, at, bytes.len())
        {
            region.mapping.write(segment.offset.saturating_add(at.into()), bytes);
        }
    }

    /// A segment for the kernel to read or write. A segment that is not in this memory becomes an
    /// empty one, so the caller must compare lengths. If a page has vanished, the system call fails
    /// with EFAULT.
    pub fn iovec(&self, segment: Segment) -> libc::iovec {
        let length = segment.length as usize;
        match self.region(segment).and_then(|region| region.mapping.pointer(segment.offset, length))
        {
            Some(base) => libc::iovec { iov_base: base.cast(), iov_len: length },
            None => libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 0 },
        }
    }

    /// Finds a ring by its address in the front-end's memory. It must be within one region and
    /// aligned to `align`, a power of two, both there and in this process's mapping.
    ///
    /// # Errors
    /// If it is not.
    pub fn ring(&self, user_address: u64, length: u64, align: u64) -> Result<Ring, OutsideMemory> {
        let outside = OutsideMemory { address: user_address, length };
        let holds = |region: &&Arc<Region>| {
            let start = user_address.checked_sub(region.layout.user_address)?;
            let end = start.checked_add(length)?;
            (length > 0 && end <= region.layout.length).then_some(start)
        };
        let region = self.regions.iter().find(|region| holds(region).is_some()).ok_or(outside)?;
        let start = holds(&region).ok_or(outside)?;
        let ours = region.mapping.pointer(start, 1).ok_or(outside)? as u64;
        if !user_address.is_multiple_of(align) || !ours.is_multiple_of(align) {
            return Err(outside);
        }
        Ok(Ring::new(Arc::clone(region), start, length))
    }

    /// Marks written segments in this memory's dirty log. The segments belong to `of`, which may be
    /// an older memory.
    pub fn log(&self, segments: &[Segment], of: &Self) {
        if let Some(log) = &self.log {
            for segment in segments {
                if let Some(region) = of.region(*segment) {
                    log.mark(
                        region.guest_address().saturating_add(segment.offset),
                        segment.length.into(),
                    );
                }
            }
        }
    }

    /// Marks a range in the dirty log, whether or not it is in the memory, because the front-end
    /// chooses the address for logging a ring.
    pub fn log_range(&self, guest_address: u64, length: u64) {
        if let Some(log) = &self.log {
            log.mark(guest_address, length);
        }
    }

    /// Whether writes must be logged.
    pub fn is_logged(&self) -> bool {
        self.log.is_some()
    }
}

fn fits(segment: Segment, at: u32, length: usize) -> bool {
    let fits = (at as usize).checked_add(length).is_some_and(|end| end <= segment.length as usize);
    debug_assert!(fits, "access beyond the segment: {segment:?} at={at} length={length}");
    fits
}

#[cfg(test)]
mod tests;
