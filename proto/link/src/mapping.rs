//! A range of a file that another process also writes, mapped into this one.
//!
//! Used by [`shared_memory`](crate::shared_memory), and by nebd for the memory of guests.
//! `vm-memory` maps and checks each access; this module rounds to pages, which may be huge ones.
//! Touching a page that has vanished from the file raises SIGBUS, so each caller must prevent or
//! handle that.

use rustix::fs::FileType;
use rustix::mm::Advice;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{Ordering, compiler_fence};
use vm_memory::mmap::MmapRegionError;
use vm_memory::{AtomicInteger, FileOffset, MmapRegion, VolatileMemory, VolatileSlice};

/// statfs(2).
const HUGETLBFS_MAGIC: i64 = 0x9584_58f6;
/// A DAX device may have such pages. Its descriptor does not tell, but it refuses smaller ones.
const DEVICE_PAGE_BYTES: [usize; 2] = [2 << 20, 1 << 30];

/// The mapping, which ends when it is dropped. Its methods return `None` for bytes outside of it.
#[derive(Debug)]
pub struct FileMapping {
    file: Arc<File>,
    pages: MmapRegion,
    /// Bytes of the first page before the range.
    lead: usize,
    length: usize,
    page_bytes: usize,
    is_huge: bool,
}

impl FileMapping {
    /// Maps `length` bytes from `offset`. Neither needs to be a multiple of a page. The caller has
    /// checked that the file is long enough.
    ///
    /// # Errors
    /// If the range exceeds the address space, or the kernel refuses.
    pub fn new(fd: OwnedFd, offset: u64, length: u64) -> io::Result<Self> {
        let file = Arc::new(File::from(fd));
        let mut mapped = Self::with_pages(&file, offset, length, huge_page_bytes(file.as_fd())?);

        for page_bytes in DEVICE_PAGE_BYTES {
            let is_refused = matches!(&mapped, Err(it) if it.kind() == io::ErrorKind::InvalidInput);
            if is_refused && is_device(file.as_fd())? {
                mapped = Self::with_pages(&file, offset, length, Some(page_bytes));
            }
        }
        mapped
    }

    fn with_pages(
        file: &Arc<File>,
        offset: u64,
        length: u64,
        huge_page: Option<usize>,
    ) -> io::Result<Self> {
        let page_bytes = huge_page.unwrap_or(0).max(rustix::param::page_size());
        let lead = (offset % page_bytes as u64) as usize;
        let length = usize::try_from(length).map_err(|_| rustix::io::Errno::OVERFLOW)?;
        let end = lead.checked_add(length).and_then(|end| end.checked_next_multiple_of(page_bytes));
        let bytes = end.ok_or(rustix::io::Errno::OVERFLOW)?;

        let file = Arc::clone(file);
        let first_page = FileOffset::from_arc(Arc::clone(&file), offset - lead as u64);
        let pages = MmapRegion::from_file(first_page, bytes).map_err(|error| match error {
            MmapRegionError::Mmap(error) => error,
            other => io::Error::other(other),
        })?;

        // SAFETY: this only keeps guests' memory out of core dumps. It may fail.
        let _ = unsafe { rustix::mm::madvise(pages.as_ptr().cast(), bytes, Advice::LinuxDontDump) };
        Ok(Self { file, pages, lead, length, page_bytes, is_huge: huge_page.is_some() })
    }

    /// The file.
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    /// Bytes of the range.
    pub fn length(&self) -> usize {
        self.length
    }

    /// The addresses of the whole pages that are mapped.
    pub fn addresses(&self) -> std::ops::Range<usize> {
        let start = self.pages.as_ptr() as usize;
        start..start + self.pages.size()
    }

    /// Bytes of a page.
    pub fn page_bytes(&self) -> usize {
        self.page_bytes
    }

    /// Whether the file consists of huge pages.
    pub fn is_huge(&self) -> bool {
        self.is_huge
    }

    /// The address of `length` bytes at `at`, for system calls.
    #[inline]
    pub fn pointer(&self, at: u64, length: usize) -> Option<*mut u8> {
        Some(self.pages.as_ptr().wrapping_add(self.locate(at, length)?))
    }

    /// Copies the bytes at `at`. What the caller then checks is what it uses, even if the other
    /// process changes them.
    #[inline]
    pub fn read(&self, at: u64, into: &mut [u8]) -> Option<()> {
        self.slice(at, into.len())?.copy_to(into);
        // The copy is a plain memcpy, which the compiler could otherwise replace by later reads.
        compiler_fence(Ordering::SeqCst);
        Some(())
    }

    /// Writes `bytes` at `at`.
    #[inline]
    pub fn write(&self, at: u64, bytes: &[u8]) -> Option<()> {
        self.slice(at, bytes.len()).map(|slice| slice.copy_from(bytes))
    }

    /// The integer at `at`, if it is aligned.
    #[inline]
    pub fn atomic<T: AtomicInteger>(&self, at: u64) -> Option<&T> {
        self.pages.get_atomic_ref(self.locate(at, size_of::<T>())?).ok()
    }

    #[inline]
    fn slice(&self, at: u64, length: usize) -> Option<VolatileSlice<'_>> {
        self.pages.get_slice(self.locate(at, length)?, length).ok()
    }

    /// The offset in the pages.
    #[inline]
    fn locate(&self, at: u64, length: usize) -> Option<usize> {
        let at = usize::try_from(at).ok()?;
        (at.checked_add(length)? <= self.length).then(|| self.lead + at)
    }
}

fn is_device(fd: BorrowedFd<'_>) -> io::Result<bool> {
    Ok(FileType::from_raw_mode(rustix::fs::fstat(fd)?.st_mode) == FileType::CharacterDevice)
}

/// The size of a huge page, if the file consists of them.
fn huge_page_bytes(fd: BorrowedFd<'_>) -> io::Result<Option<usize>> {
    let system = rustix::fs::fstatfs(fd)?;
    let is_huge = system.f_type as i64 == HUGETLBFS_MAGIC;
    Ok(is_huge.then(|| usize::try_from(system.f_bsize).unwrap_or(0)))
}
