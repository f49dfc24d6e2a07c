//! Memory that both sides of a link use: a mapped file.
//!
//! Used by [`ring`](crate::ring), by nebd for the area of its NBD clients, and by the gateway for
//! the regions that nebd shares. Must not know: what the memory contains.
//!
//! `guest_cannot_crash_us`: if a file is truncated while it is mapped, touching a page that has
//! vanished raises SIGBUS. So memory has a [`sigbus_guard`](crate::sigbus_guard), unless its file
//! is sealed against truncation. Once a page has vanished, every access to that memory fails.

use crate::mapping::FileMapping;
use crate::sigbus_guard::{GUARDS_MAX, Guard, Replace};
use rustix::fs::{FileType, MemfdFlags, SealFlags};
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::atomic::AtomicU64;
use thiserror::Error;

/// Why a file cannot be mapped.
#[derive(Debug, Error)]
pub enum MemoryError {
    /// The range is empty, exceeds 64 bits, or extends past the end of the file.
    #[error(
        "range is not within the file: offset={offset:#x} length={length:#x} file_bytes={file:#x}"
    )]
    Range {
        /// Offset in the file, bytes.
        offset: u64,
        /// Bytes.
        length: u64,
        /// The file's bytes.
        file: u64,
    },
    /// A socket, pipe, directory or the like.
    #[error("descriptor is not a file that can be mapped")]
    Kind,
    /// The table of the SIGBUS guard is full.
    #[error("too many mappings at a time: limit={GUARDS_MAX}")]
    TooMany,
    /// The kernel refused.
    #[error("mapping failed: error={0}")]
    Io(#[from] io::Error),
}

/// The memory has vanished, because its owner truncated the file, or no huge page was free.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("shared memory has vanished")]
pub struct Vanished;

/// A range of a file, mapped for reading and writing.
#[derive(Debug)]
pub struct SharedMemory {
    /// `None` if no page can vanish. First, so that it is dropped before the mapping is removed.
    guard: Option<Guard>,
    mapping: FileMapping,
    /// Offset in the file.
    offset: u64,
}

impl SharedMemory {
    /// Makes new memory of `length` bytes, zeroed and sealed. /proc shows it as `name`.
    ///
    /// # Errors
    /// If the kernel has no memory or descriptor left.
    pub fn create(name: &str, length: usize) -> Result<Self, MemoryError> {
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let fd = rustix::fs::memfd_create(name, flags).map_err(io::Error::from)?;
        rustix::fs::ftruncate(&fd, length as u64).map_err(io::Error::from)?;
        let seals = SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL;
        rustix::fs::fcntl_add_seals(&fd, seals).map_err(io::Error::from)?;
        Self::map(fd, 0, length as u64)
    }

    /// Maps `length` bytes from `offset` of a file that the other side has sent. Neither must be a
    /// multiple of a page.
    ///
    /// # Errors
    /// If the range is not within the file, or the kernel refuses.
    pub fn map(fd: OwnedFd, offset: u64, length: u64) -> Result<Self, MemoryError> {
        let stat = rustix::fs::fstat(&fd).map_err(io::Error::from)?;
        let file = match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile => u64::try_from(stat.st_size).unwrap_or(0),
            // A DAX device has no size here. The guard catches an access beyond its end.
            FileType::CharacterDevice => u64::MAX,
            _ => return Err(MemoryError::Kind),
        };
        if length == 0 || offset.checked_add(length).is_none_or(|end| end > file) {
            return Err(MemoryError::Range { offset, length, file });
        }

        let mapping = FileMapping::new(fd, offset, length)?;
        // Touching a hole in huge pages fails if no huge page is free.
        if !mapping.is_huge() && is_sealed(mapping.fd()) {
            return Ok(Self { guard: None, mapping, offset });
        }
        Self::guarded(mapping, offset, Replace::Mapping, GUARDS_MAX).ok_or(MemoryError::TooMany)
    }

    /// Guards a mapping that begins at `offset` of its file. `None` if the process has `guards_max`
    /// guards already.
    pub fn guarded(
        mapping: FileMapping,
        offset: u64,
        replace: Replace,
        guards_max: usize,
    ) -> Option<Self> {
        // SAFETY: the order of the fields drops the guard first.
        let guard = Some(unsafe { Guard::new(&mapping, replace, guards_max) }?);
        Some(Self { guard, mapping, offset })
    }

    /// The bytes, for a caller that asks [`Self::is_damaged`] itself.
    #[inline]
    pub fn mapping(&self) -> &FileMapping {
        &self.mapping
    }

    /// Whether a page has vanished. Zeros have taken its place.
    #[inline]
    pub fn is_damaged(&self) -> bool {
        self.guard.as_ref().is_some_and(Guard::is_damaged)
    }

    /// Bytes.
    pub fn length(&self) -> usize {
        self.mapping.length()
    }

    /// The file, for sharing it.
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.mapping.fd()
    }

    /// Offset in its file, bytes.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Whether the file is sealed, so that no page can vanish.
    pub fn is_sealed(&self) -> bool {
        self.guard.is_none()
    }

    /// The address of `length` bytes at `at`, if they are in the memory. Only for system calls,
    /// which return `EFAULT` for a page that has vanished.
    pub fn pointer(&self, at: u64, length: usize) -> Option<*mut u8> {
        self.mapping.pointer(at, length)
    }

    /// Reads the bytes at `at`.
    ///
    /// # Errors
    /// If they are not in the memory, or have vanished.
    pub fn read(&self, at: u64, into: &mut [u8]) -> Result<(), Vanished> {
        self.access(|mapping| mapping.read(at, into))
    }

    /// Writes `bytes` at `at`.
    ///
    /// # Errors
    /// If the range is not in the memory, or has vanished.
    pub fn write(&self, at: u64, bytes: &[u8]) -> Result<(), Vanished> {
        self.access(|mapping| mapping.write(at, bytes))
    }

    fn access(&self, copy: impl FnOnce(&FileMapping) -> Option<()>) -> Result<(), Vanished> {
        // Also afterwards: zeros in place of a vanished page must not pass for a guest's data.
        let is_copied = !self.is_damaged() && copy(&self.mapping).is_some() && !self.is_damaged();
        is_copied.then_some(()).ok_or(Vanished)
    }

    /// The eight bytes at `8 * index`. The caller has checked that they are in the memory and that
    /// it is sealed.
    pub(crate) fn cell(&self, index: usize) -> &AtomicU64 {
        let cell = self.mapping.atomic(8 * index as u64).filter(|_| self.is_sealed());
        cell.expect("a ring's cells lie in its memory, which is sealed")
    }
}

fn is_sealed(fd: BorrowedFd<'_>) -> bool {
    rustix::fs::fcntl_get_seals(fd).is_ok_and(|seals| seals.contains(SealFlags::SHRINK))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plain(length: u64) -> OwnedFd {
        let fd = rustix::fs::memfd_create("plain", MemfdFlags::CLOEXEC).expect("creates");
        rustix::fs::ftruncate(&fd, length).expect("sizes");
        fd
    }

    #[test]
    fn bytes_come_back_sealed_or_not_wherever_they_lie() {
        let sealed = SharedMemory::create("sealed", 10_000).expect("creates");
        assert!(sealed.is_sealed());
        let loose = SharedMemory::map(plain(20_000), 3, 10_000).expect("maps");
        assert!(!loose.is_sealed());
        for memory in [&sealed, &loose] {
            for (at, length) in [(0, 0), (0, 1), (1, 7), (5, 8), (3, 4097), (9_999, 1), (0, 10_000)]
            {
                let bytes: Vec<u8> = (0..length).map(|i| (i * 7 + at) as u8).collect();
                memory.write(at as u64, &bytes).expect("fits");
                let mut back = vec![0; length];
                memory.read(at as u64, &mut back).expect("fits");
                assert_eq!(back, bytes, "{at} {length}");
            }
            assert_eq!(memory.read(9_999, &mut [0, 0]), Err(Vanished));
            assert_eq!(memory.write(u64::MAX, &[0]), Err(Vanished));
            assert!(memory.pointer(10_001, 0).is_none());
        }
    }

    #[test]
    fn what_was_truncated_is_an_error_and_the_file_stays_short() {
        let fd = plain(8192);
        let memory = SharedMemory::map(fd.try_clone().expect("clones"), 0, 8192).expect("maps");
        rustix::fs::ftruncate(&fd, 4096).expect("truncates");
        memory.write(0, &[1; 4096]).expect("still there");
        assert_eq!(memory.write(4000, &[1; 200]), Err(Vanished));
        assert_eq!(memory.read(4090, &mut [0; 10]), Err(Vanished));
        assert_eq!(rustix::fs::fstat(&fd).expect("stats").st_size, 4096);
    }

    #[test]
    fn a_read_that_meets_the_damage_fails_and_so_does_all_after_it() {
        let fd = plain(8192);
        let memory = SharedMemory::map(fd.try_clone().expect("clones"), 0, 8192).expect("maps");
        rustix::fs::ftruncate(&fd, 4096).expect("truncates");
        assert_eq!(memory.read(4096, &mut [0; 512]), Err(Vanished));

        // The mapping is private by now, so it must not be used although the file is whole.
        rustix::fs::ftruncate(&fd, 8192).expect("grows");
        assert_eq!(memory.read(0, &mut [0; 512]), Err(Vanished));
        assert_eq!(memory.write(4096, &[1; 512]), Err(Vanished));
    }

    #[test]
    fn a_character_device_is_mapped_with_a_guard() {
        let device = std::fs::File::options().read(true).write(true).open("/dev/zero");
        let memory = SharedMemory::map(device.expect("opens").into(), 0, 8192).expect("maps");
        assert!(!memory.is_sealed());

        let mut back = [0; 200];
        memory.write(4000, &[1; 200]).expect("fits");
        memory.read(4000, &mut back).expect("fits");
        assert_eq!(back, [1; 200]);
    }

    #[test]
    fn what_is_no_range_of_a_file_is_refused() {
        for (offset, length) in [(0, 0), (0, 8193), (8192, 1), (u64::MAX, 2)] {
            let refused =
                SharedMemory::map(plain(8192), offset, length).expect_err("no such range");
            assert!(refused.to_string().contains(&format!("offset={offset:#x}")), "{refused}");
        }
        let (socket, _) = std::os::unix::net::UnixStream::pair().expect("opens");
        assert!(matches!(SharedMemory::map(socket.into(), 0, 1), Err(MemoryError::Kind)));
    }
}
