//! One mapping of a file that a front-end shared, protected by the SIGBUS guard.
//!
//! Used by the rest of `memory` and by `inflight_record`. The guest writes at the same time, so
//! bytes are copied or accessed atomically. An access past the end reads zeros or does nothing.
//! Must not know: addresses of the guest.

use rustix::fs::FileType;
use spline_link::FileMapping;
use spline_link::shared_memory::SharedMemory;
use spline_link::sigbus_guard::Replace;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU16, AtomicU32, AtomicU64, Ordering};
use thiserror::Error;
use vm_memory::AtomicInteger;

/// Most mappings at a time: several whole memory tables of 509 regions, or many of the few regions
/// that guests usually have. A replaced memory table keeps its mappings until its last request has
/// ended, so this limits those tables too (`bounded`).
const MAPPINGS_MAX: usize = 4096;

/// Why a file cannot be mapped.
#[derive(Debug, Error)]
pub enum MapError {
    /// Nothing to map.
    #[error("length is zero")]
    Empty,
    /// The range exceeds 64 bits.
    #[error("range wraps: offset={offset:#x} length={length:#x}")]
    Wraps {
        /// Offset in the file.
        offset: u64,
        /// Bytes.
        length: u64,
    },
    /// The file ends before the range does.
    #[error(
        "range extends past the end of the file: offset={offset:#x} length={length:#x} \
         file_bytes={file:#x}"
    )]
    PastFile {
        /// Offset in the file.
        offset: u64,
        /// Bytes.
        length: u64,
        /// The file's bytes.
        file: u64,
    },
    /// A socket, pipe, directory or the like.
    #[error("descriptor is not a file that can be mapped")]
    Kind,
    /// There are [`MAPPINGS_MAX`] already.
    #[error("too many mappings at a time")]
    TooMany,
    /// The kernel refused.
    #[error("mapping failed: {0}")]
    Io(#[from] io::Error),
}

/// Shared, writable memory of a file, unmapped when dropped.
#[derive(Debug)]
pub struct Mapping(Arc<SharedMemory>);

impl From<Arc<SharedMemory>> for Mapping {
    fn from(memory: Arc<SharedMemory>) -> Self {
        Self(memory)
    }
}

impl Mapping {
    /// Maps `length` bytes from `offset` of a file. Neither needs to be a multiple of a page.
    ///
    /// # Errors
    /// If the range is not within the file (as far as the file's size is known), or the kernel
    /// refuses.
    pub fn new(fd: OwnedFd, offset: u64, length: u64) -> Result<Self, MapError> {
        if length == 0 {
            return Err(MapError::Empty);
        }
        let end = offset.checked_add(length).ok_or(MapError::Wraps { offset, length })?;

        let stat = rustix::fs::fstat(&fd).map_err(io::Error::from)?;
        let file = u64::try_from(stat.st_size).unwrap_or(0);
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile if end > file => {
                return Err(MapError::PastFile { offset, length, file });
            }
            FileType::RegularFile | FileType::CharacterDevice => {}
            _ => return Err(MapError::Kind),
        }

        let bytes = FileMapping::new(fd, offset, length)?;
        let memory = SharedMemory::guarded(bytes, offset, Replace::Page, MAPPINGS_MAX);
        Ok(Self(Arc::new(memory.ok_or(MapError::TooMany)?)))
    }

    /// The same for a descriptor that the caller keeps.
    ///
    /// # Errors
    /// As [`new`](Self::new), and if there is no descriptor left.
    pub fn shared(fd: BorrowedFd<'_>, offset: u64, length: u64) -> Result<Self, MapError> {
        Self::new(fd.try_clone_to_owned()?, offset, length)
    }

    /// The same without [`MAPPINGS_MAX`], which is meant for one guest. A gateway serves many.
    ///
    /// # Errors
    /// As [`shared`](Self::shared).
    pub fn among_many(fd: BorrowedFd<'_>, offset: u64, length: u64) -> Result<Self, MapError> {
        let memory = SharedMemory::map(fd.try_clone_to_owned()?, offset, length);
        Ok(Arc::new(memory.map_err(io::Error::other)?).into())
    }

    /// The file.
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.0.mapping().fd()
    }

    /// Where it begins in the file, bytes.
    pub fn offset(&self) -> u64 {
        self.0.offset()
    }

    /// Bytes.
    pub fn length(&self) -> u64 {
        self.0.mapping().length() as u64
    }

    /// Whether a page has vanished, because the front-end truncated the file.
    pub fn is_damaged(&self) -> bool {
        self.0.is_damaged()
    }

    /// The address of `length` bytes at `at`, if they are in the mapping. For the kernel to read or
    /// write, and to check alignment.
    pub(super) fn pointer(&self, at: u64, length: usize) -> Option<*mut u8> {
        self.0.mapping().pointer(at, length)
    }

    /// Reads the bytes at `at`. Reads zeros past the end.
    pub fn read(&self, at: u64, into: &mut [u8]) {
        if self.0.mapping().read(at, into).is_none() {
            debug_assert!(false, "read beyond the end: at={at} length={}", into.len());
            into.fill(0);
        }
    }

    /// Writes `bytes` at `at`. Ignores bytes past the end.
    pub fn write(&self, at: u64, bytes: &[u8]) {
        let written = self.0.mapping().write(at, bytes);
        debug_assert!(written.is_some(), "write beyond the end: at={at} length={}", bytes.len());
    }

    fn atomic<T: AtomicInteger>(&self, at: u64) -> Option<&T> {
        let is_aligned = |address: *mut u8| address.cast::<T>().is_aligned();
        debug_assert!(
            self.pointer(at, size_of::<T>()).is_none_or(is_aligned),
            "unaligned: at={at}"
        );
        self.0.mapping().atomic(at)
    }

    /// Sets bits of one byte.
    pub(super) fn set_bits(&self, at: u64, bits: u8) {
        if let Some(byte) = self.atomic::<AtomicU8>(at) {
            byte.fetch_or(bits, Ordering::AcqRel);
        }
    }
}

/// Loads and stores of one width, in the machine's byte order.
macro_rules! atomic_access {
    ($load:ident, $store:ident, $int:ty, $atomic:ty) => {
        impl Mapping {
            /// Loads an aligned integer at `at`. Returns 0 if it is not in the mapping.
            pub fn $load(&self, at: u64, order: Ordering) -> $int {
                self.atomic::<$atomic>(at).map_or(0, |integer| integer.load(order))
            }

            /// Stores an aligned integer at `at`. Does nothing if it is not in the mapping.
            pub fn $store(&self, at: u64, value: $int, order: Ordering) {
                if let Some(integer) = self.atomic::<$atomic>(at) {
                    integer.store(value, order);
                }
            }
        }
    };
}

atomic_access!(load_u8, store_u8, u8, AtomicU8);
atomic_access!(load_u16, store_u16, u16, AtomicU16);
atomic_access!(load_u32, store_u32, u32, AtomicU32);
atomic_access!(load_u64, store_u64, u64, AtomicU64);
