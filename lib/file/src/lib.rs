//! A local file or block device as a disk. Executes guests' requests by system calls that may
//! block.
//!
//! Used by nebd for a file that a gateway has lent, and by the gateway for nebds that cannot borrow
//! files. Knows: descriptors, direct IO, and which operations a file system may lack. Must not
//! know: paths, locks, links, guests.
//!
//! An answered write is durable once a later flush is answered, or at once if the request asked for
//! that (FUA). `acked_is_durable`: after a failed sync the kernel forgets the data that it could
//! not write, so a later sync would succeed although data is missing. Therefore a failed sync makes
//! the disk [damaged](Disk::is_damaged), and it accepts no more writes.
#![allow(unsafe_code)]

mod alignment;
mod error;
mod shared_inode;
#[cfg(test)]
mod tests;

use alignment::Alignment;
pub use error::{DiskError, is_full};
use rustix::fs::{FallocateFlags, FileType, SeekFrom, fallocate, fdatasync, fstat, seek};
use rustix::io::{Errno, ReadWriteFlags};
use shared_inode::Inode;
pub use shared_inode::PartWrite;
use spline_types::lock::Mutex;
use spline_types::{BlockOp, BlockSize, ByteRange, Extent};
use std::cell::Cell;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Zeros for file systems that cannot zero a range themselves, written in pieces of this size.
static ZEROS: [u8; 1 << 20] = [0; 1 << 20];
/// Most extents that one status request looks for; each costs two system calls. The client can ask
/// for the rest.
const EXTENTS_MAX: usize = 1024;
/// Bytes of a page of the page cache.
pub const PAGE_BYTES: u64 = 4096;
/// Most pieces of memory of one system call (IOV_MAX).
pub const PIECES_MAX: usize = 1024;

/// A piece of mapped memory, for system calls only; laid out as `struct iovec`.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RawPiece {
    /// First byte.
    pub start: *mut u8,
    /// Bytes.
    pub length: usize,
}

// SAFETY: the memory belongs to no thread, and the code that uses the pointer keeps it mapped.
unsafe impl Send for RawPiece {}

/// The result of a request.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Transfer {
    /// Bytes read before the end of the file; the rest of the range reads as zeros. For other
    /// requests, the length of the range.
    pub moved: u64,
    /// For a status request: the allocation of the range, from its start. It may cover less than
    /// the range.
    pub extents: Vec<Extent>,
}

/// A buffer for [`Disk::serve`].
#[derive(Debug)]
pub enum Buffer<'a> {
    /// For a read, as long as its range.
    Into(&'a mut [u8]),
    /// For a write, as long as its range.
    From(&'a [u8]),
    /// For every other request.
    None,
}

/// An open file or block device.
#[derive(Debug)]
pub struct Disk {
    /// First, so that it is dropped while the file is open. Afterwards a new file may get the same
    /// number, and would count as damaged.
    inode: Arc<Inode>,
    /// For IO through the page cache. If the disk may be written, the file's lock belongs to this
    /// open file.
    pub buffered: OwnedFd,
    /// For IO past the page cache, if that is wanted and the file system supports it.
    pub direct: Option<OwnedFd>,
    /// Only for syncs, one at a time. The kernel reports lost data once for each open file, and
    /// nothing else may consume the report that a flush, or a write that must be durable, needs.
    pub syncs: OwnedFd,
    is_device: bool,
    alignment: Alignment,
    /// Held during a sync of `syncs`.
    syncing: Mutex<()>,
}

impl Disk {
    /// A disk made of three open files for the same file.
    ///
    /// # Errors
    /// If the kernel does not report the kind of the file, or it is neither a regular file nor a
    /// block device.
    pub fn new(buffered: OwnedFd, direct: Option<OwnedFd>, syncs: OwnedFd) -> Result<Self, Errno> {
        let stat = fstat(&buffered)?;
        let is_device = match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile => false,
            FileType::BlockDevice => true,
            _ => return Err(Errno::INVAL),
        };
        let alignment = Alignment::of(direct.as_ref());
        let inode = shared_inode::of(&stat);
        Ok(Self { buffered, direct, syncs, is_device, alignment, inode, syncing: Mutex::default() })
    }

    /// Whether a sync of the file has failed since this process first opened it. Then writes and
    /// flushes must be refused ([`DiskError::Damaged`]).
    pub fn is_damaged(&self) -> bool {
        self.inode.is_damaged.load(Ordering::Acquire)
    }

    /// Marks the disk as damaged, after a sync or a write that had to be durable has failed.
    pub fn damage(&self) {
        self.inode.is_damaged.store(true, Ordering::Release);
    }

    /// Whether a read or write of this range and memory can bypass the page cache.
    pub fn takes_direct(&self, range: ByteRange, pieces: &[RawPiece]) -> bool {
        self.direct.is_some() && self.alignment.fits(range, pieces)
    }

    /// The file, if all data of a range is in the page cache and reads take it from there. False if
    /// the kernel cannot tell (before Linux 6.5) or there are holes.
    pub fn cached(&self, range: ByteRange) -> Option<BorrowedFd<'_>> {
        let is_cached = self.direct.is_none()
            && cached_pages(self.buffered.as_fd(), range)
                == range.end().div_ceil(PAGE_BYTES) - range.offset() / PAGE_BYTES
            && (self.is_device
                || seek(&self.syncs, SeekFrom::Hole(range.offset()))
                    .is_ok_and(|hole| hole >= range.end()));
        is_cached.then(|| self.buffered.as_fd())
    }

    /// Must be held during a write that is not made by [`execute`](Self::execute). `None` if
    /// the write cannot begin now; `execute` waits until it can.
    pub fn begin_write(&self, range: ByteRange, is_direct: bool) -> Option<PartWrite> {
        if covers_pages(range) {
            Some(PartWrite::default())
        } else {
            PartWrite::begin(&self.inode, is_direct)
        }
    }

    fn wait_to_write(&self, range: ByteRange, is_direct: bool) -> PartWrite {
        if covers_pages(range) {
            PartWrite::default()
        } else {
            PartWrite::wait(&self.inode, is_direct)
        }
    }

    /// Executes a request whose data is in the caller's buffer. Blocks.
    ///
    /// # Errors
    /// Why not.
    pub fn serve(
        &self,
        op: BlockOp,
        range: ByteRange,
        fua: bool,
        buffer: Buffer<'_>,
    ) -> Result<Transfer, DiskError> {
        let piece = match (op, buffer) {
            (BlockOp::Read, Buffer::Into(bytes)) => {
                Some(RawPiece { start: bytes.as_mut_ptr(), length: bytes.len() })
            }
            (BlockOp::Write, Buffer::From(bytes)) => {
                Some(RawPiece { start: bytes.as_ptr().cast_mut(), length: bytes.len() })
            }
            _ => None,
        };
        let length = piece.map_or(0, |piece| piece.length as u64);
        if length != if op.carries_data() { range.length() } else { 0 } {
            return Err(DiskError::of(op.name())(Errno::INVAL));
        }
        // SAFETY: the buffer is borrowed until this returns, mutably if it is written to.
        unsafe { self.execute(op, range, fua, piece.as_slice()) }
    }

    /// Executes a request. Blocks.
    ///
    /// # Errors
    /// Why not.
    ///
    /// # Safety
    /// `pieces` must stay mapped until this returns, and no references to them may exist. For a
    /// read or write, their total length must be that of the range; a read writes to them. Other
    /// requests do not use them.
    pub unsafe fn execute(
        &self,
        op: BlockOp,
        range: ByteRange,
        fua: bool,
        pieces: &[RawPiece],
    ) -> Result<Transfer, DiskError> {
        if self.is_damaged() && (op.modifies() || op == BlockOp::Flush) {
            return Err(DiskError::Damaged);
        }
        let whole = Transfer { moved: range.length(), extents: Vec::new() };
        match op {
            BlockOp::Read => {
                // SAFETY: the caller's promise.
                unsafe { self.read(range, pieces) }.map(|moved| Transfer { moved, ..whole })
            }
            BlockOp::Write => {
                // SAFETY: as above.
                unsafe { self.write(range, fua, pieces) }?;
                return Ok(whole);
            }
            BlockOp::Flush => self.sync().map(|()| whole),
            BlockOp::Discard => self.discard(range).map(|()| whole),
            BlockOp::WriteZeroes { no_hole, fast } => {
                self.zero(range, no_hole, fast).map(|()| whole)
            }
            // The page cache decides itself what it keeps, and direct reads do not use it.
            BlockOp::Cache => Ok(whole),
            BlockOp::Status => self.extents(range).map(|extents| Transfer { extents, ..whole }),
        }
        .and_then(|done| if fua && op.modifies() { self.sync().map(|()| done) } else { Ok(done) })
    }

    /// Transfers the pieces from byte `moved` of the range on, with `step`, which gets a
    /// descriptor, an offset and the remaining pieces. Stops when `step` transfers nothing more,
    /// and after one direct transfer: its rest may not be aligned. Returns the number of bytes that
    /// are transferred by then.
    fn transfer(
        &self,
        range: ByteRange,
        pieces: &[RawPiece],
        (mut moved, is_direct): (u64, bool),
        step: impl Fn(BorrowedFd<'_>, u64, &[RawPiece]) -> isize,
    ) -> Result<u64, Errno> {
        let fd = self.direct.as_ref().filter(|_| is_direct).unwrap_or(&self.buffered);
        let mut rest: Vec<RawPiece> = behind(pieces, moved as usize).collect();
        while moved < range.length() {
            let many = &rest[..rest.len().min(PIECES_MAX)];
            let count = step(fd.as_fd(), range.offset() + moved, many);
            let Ok(count) = usize::try_from(count) else {
                match Errno::from_io_error(&std::io::Error::last_os_error()).unwrap_or(Errno::IO) {
                    Errno::INTR => {}
                    // The file system needs a larger alignment than it has reported.
                    Errno::INVAL if is_direct => break,
                    error => return Err(error),
                }
                continue;
            };
            if count == 0 {
                break;
            }
            moved += count as u64;
            if is_direct {
                break;
            }
            rest = behind(&rest, count).collect();
        }
        Ok(moved)
    }

    /// # Safety
    /// Same as for [`execute`](Self::execute).
    unsafe fn read(&self, range: ByteRange, pieces: &[RawPiece]) -> Result<u64, DiskError> {
        let step = |fd: BorrowedFd<'_>, at: u64, rest: &[RawPiece]| {
            // SAFETY: the caller keeps the pieces mapped, and a RawPiece is laid out as an iovec.
            unsafe {
                libc::preadv(fd.as_raw_fd(), rest.as_ptr().cast(), rest.len() as i32, at as i64)
            }
        };
        let direct = if self.takes_direct(range, pieces) {
            self.transfer(range, pieces, (0, true), step)
        } else {
            Ok(0)
        };
        let moved = direct.and_then(|moved| self.transfer(range, pieces, (moved, false), step));
        moved.map_err(DiskError::of("read"))
    }

    /// # Safety
    /// Same as for [`execute`](Self::execute).
    unsafe fn write(
        &self,
        range: ByteRange,
        durable: bool,
        pieces: &[RawPiece],
    ) -> Result<(), DiskError> {
        let is_cached = Cell::new(false);
        let step = |fd: BorrowedFd<'_>, at: u64, rest: &[RawPiece]| {
            let cached = fd.as_raw_fd() == self.buffered.as_raw_fd();
            is_cached.set(is_cached.get() || cached);
            let flags = write_flags(durable && !cached);
            // SAFETY: as in `read`.
            unsafe {
                libc::pwritev2(
                    fd.as_raw_fd(),
                    rest.as_ptr().cast(),
                    rest.len() as i32,
                    at as i64,
                    flags,
                )
            }
        };

        let mut moved = Ok(0);
        if self.takes_direct(range, pieces) {
            let _part = self.wait_to_write(range, true);
            moved = self.transfer(range, pieces, (0, true), step);
        }
        if let Ok(before) = moved
            && before < range.length()
        {
            let _part = self.wait_to_write(range, false);
            moved = self.transfer(range, pieces, (before, false), step);
        }

        let failed = match moved {
            // If each write were synced on its own, it could consume the kernel's report of data
            // that another write has lost.
            Ok(moved) if moved == range.length() && durable && is_cached.get() => {
                return self.sync();
            }
            Ok(moved) if moved == range.length() => return Ok(()),
            Ok(_) => Errno::IO,
            Err(error) => error,
        };
        // A fault of the memory says nothing about the disk.
        if durable && !is_cached.get() && !is_full(failed) && failed != Errno::FAULT {
            self.damage();
        }
        Err(DiskError::of("write")(failed))
    }

    fn sync(&self) -> Result<(), DiskError> {
        let _one = self.syncing.lock();
        // An earlier sync may have got the report about this data.
        if self.is_damaged() {
            return Err(DiskError::Damaged);
        }
        loop {
            match fdatasync(&self.syncs) {
                Err(Errno::INTR) => {}
                Err(error) => {
                    self.damage();
                    return Err(DiskError::of("sync")(error));
                }
                Ok(()) => return Ok(()),
            }
        }
    }

    fn discard(&self, range: ByteRange) -> Result<(), DiskError> {
        match self.allocate(FallocateFlags::PUNCH_HOLE, range) {
            // A discard is only advice: a file system that cannot free space keeps it.
            Err(error) if self.can_not(error) => Ok(()),
            done => done.map_err(DiskError::of("discard")),
        }
    }

    fn zero(&self, range: ByteRange, no_hole: bool, fast: bool) -> Result<(), DiskError> {
        let ways: &[FallocateFlags] = if no_hole {
            &[FallocateFlags::ZERO_RANGE]
        } else {
            &[FallocateFlags::PUNCH_HOLE, FallocateFlags::ZERO_RANGE]
        };
        for way in ways {
            match self.allocate(*way, range) {
                Err(error) if self.can_not(error) => {}
                done => return done.map_err(DiskError::of("write_zeroes")),
            }
        }
        if fast {
            return Err(DiskError::of("write_zeroes")(Errno::OPNOTSUPP));
        }

        let _part = self.wait_to_write(range, false);
        let mut at = range.offset();
        while at < range.end() {
            let length = (range.end() - at).min(ZEROS.len() as u64) as usize;
            match rustix::io::pwrite(&self.buffered, &ZEROS[..length], at) {
                Ok(0) => return Err(DiskError::of("write_zeroes")(Errno::IO)),
                Ok(count) => at += count as u64,
                Err(Errno::INTR) => {}
                Err(error) => return Err(DiskError::of("write_zeroes")(error)),
            }
        }
        Ok(())
    }

    fn allocate(&self, way: FallocateFlags, range: ByteRange) -> Result<(), Errno> {
        if range.is_empty() {
            return Ok(());
        }
        loop {
            let flags = way | FallocateFlags::KEEP_SIZE;
            match fallocate(&self.buffered, flags, range.offset(), range.length()) {
                Err(Errno::INTR) => {}
                done => return done,
            }
        }
    }

    /// Whether an error of fallocate means that the operation is never possible here. Devices
    /// refuse ranges that are not whole blocks.
    fn can_not(&self, error: Errno) -> bool {
        matches!(error, Errno::OPNOTSUPP | Errno::NOSYS | Errno::NODEV)
            || (self.is_device && error == Errno::INVAL)
    }

    /// The allocation of a range, as the file system reports it.
    fn extents(&self, range: ByteRange) -> Result<Vec<Extent>, DiskError> {
        if self.is_device {
            return Ok(vec![Extent { length: range.length(), hole: false, zero: false }]);
        }

        let find = |from: SeekFrom| match seek(&self.syncs, from) {
            // There is no data, or no hole, up to the end of the file.
            Err(Errno::NXIO) => Ok(range.end()),
            found => found.map(|at| at.min(range.end())).map_err(DiskError::of("status")),
        };

        let mut list = Vec::new();
        let mut at = range.offset();
        while at < range.end() && list.len() < EXTENTS_MAX {
            let data = find(SeekFrom::Data(at))?;
            Extent::push_merged(&mut list, Extent { length: data - at, hole: true, zero: true });
            if data < range.end() {
                // The data may have been discarded meanwhile, so the search for a hole starts at
                // the same offset.
                let hole = find(SeekFrom::Hole(data))?;
                // If the file ends within a block, the whole block counts as data.
                let hole = hole.next_multiple_of(BlockSize::B512.bytes().into()).min(range.end());
                Extent::push_merged(
                    &mut list,
                    Extent { length: hole - data, hole: false, zero: false },
                );
                at = hole;
            } else {
                at = data;
            }
        }
        Ok(list)
    }
}

/// The system call. It has the same number on all processors that Debian supports.
const CACHESTAT: libc::c_long = 451;

/// Number of pages of a range that are in the page cache. 0 if the kernel does not tell.
fn cached_pages(file: BorrowedFd<'_>, range: ByteRange) -> u64 {
    let asked = [range.offset(), range.length()];
    // Pages that are cached, dirty, under writeback, evicted, and recently evicted.
    let mut counts = [0u64; 5];
    // SAFETY: the kernel reads two numbers and writes five.
    let result = unsafe {
        libc::syscall(CACHESTAT, file.as_raw_fd(), asked.as_ptr(), counts.as_mut_ptr(), 0)
    };
    if result == 0 { counts[0] } else { 0 }
}

/// Whether a range begins and ends at boundaries of pages.
fn covers_pages(range: ByteRange) -> bool {
    range.offset().is_multiple_of(PAGE_BYTES) && range.end().is_multiple_of(PAGE_BYTES)
}

/// The flags of a write system call.
pub fn write_flags(durable: bool) -> i32 {
    if durable { ReadWriteFlags::DSYNC.bits() as i32 } else { 0 }
}

/// The pieces without their first `skip` bytes.
pub fn behind(pieces: &[RawPiece], skip: usize) -> impl Iterator<Item = RawPiece> + '_ {
    let mut skip = skip;
    pieces.iter().filter_map(move |piece| {
        let gone = skip.min(piece.length);
        skip -= gone;
        let rest = RawPiece { start: piece.start.wrapping_add(gone), length: piece.length - gone };
        (rest.length > 0).then_some(rest)
    })
}
