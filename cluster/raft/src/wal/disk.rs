//! The log's access to the disk: two small traits, and the directory that implements them.
//!
//! Called by recovery, the committer, the preparer and the reader. Tests implement the same traits
//! with a simulated disk. Knows no format.

use spline_atomic_file::{OWNER_ONLY, sync_directory};
use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, OFlag, fallocate};
use nix::sys::statfs::{BTRFS_SUPER_MAGIC, TMPFS_MAGIC, fstatfs, statfs};
use nix::sys::statvfs::statvfs;
use spline_disk::{AlignedBuffer, DiskQueue};
use spline_process::resource_shortage::Shortage;

use super::format::{LARGE_SECTOR, SECTOR};
use super::interface::WalError;

/// Bytes per write while a new file is filled with zeros,
const ZERO_CHUNK: usize = 1 << 20;
/// and while nobody waits for the file. Syncs of the log queue behind each write.
const SHORT_ZERO_CHUNK: usize = 64 << 10;
/// Locked while the directory is open.
const LOCK_FILE: &str = "lock";
/// Written and removed when the directory is opened, to find out whether direct IO is possible.
const PROBE_FILE: &str = "probe";

/// A directory of fixed-size files.
pub trait Disk: Send + Sync + 'static {
    /// Bytes of the smallest write that needs no read: [`SECTOR`] or [`LARGE_SECTOR`].
    fn sector(&self) -> usize {
        SECTOR
    }
    /// Names of all files.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Opens an existing file.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Creates a file of `bytes` zeros. The file and its name are durable when this returns. After
    /// an error nothing is left behind. It spares the disk for as long as `is_awaited` says no.
    fn create(
        &self,
        name: &str,
        bytes: u64,
        is_awaited: &dyn Fn() -> bool,
    ) -> io::Result<Arc<dyn DiskFile>>;
    /// Deletes a file. The deletion may not be durable yet.
    fn remove(&self, name: &str) -> io::Result<()>;
}

/// An open file. Offsets and lengths are multiples of [`Disk::sector`], buffers are aligned to
/// 4096.
pub trait DiskFile: Send + Sync + 'static {
    /// Size in bytes.
    fn bytes(&self) -> u64;
    /// Fills `buffer` with the bytes from `offset` on. It is an error if the file is too short.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all of `bytes` at `offset`. When this returns they survive a power cut. Blocks.
    fn write_durable(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// As [`DiskFile::write_durable`], for the IO thread. A disk in memory needs no queue.
    fn submit_durable<'a>(
        &'a self,
        _: &'a DiskQueue,
        bytes: AlignedBuffer,
        offset: u64,
    ) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move { self.write_durable(bytes.as_ref(), offset) })
    }
}

/// How data reaches the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteMode {
    /// With O_DIRECT.
    Direct {
        /// Bytes of the disk's sectors.
        sector: usize,
    },
    /// Through the page cache, for filesystems that refuse direct IO.
    Buffered,
}

/// A real directory, locked so that no second process can open it.
pub struct Directory {
    path: PathBuf,
    mode: WriteMode,
    _lock: File,
}

impl Directory {
    /// Opens or creates `path`, locks it, and finds out whether it supports direct IO.
    pub fn open(path: &Path) -> Result<Directory, WalError> {
        Directory::open_with(path, None)
    }

    /// Like [`Directory::open`], but with the caller's write mode. For tests.
    pub fn open_with(path: &Path, mode: Option<WriteMode>) -> Result<Directory, WalError> {
        let failed = |action| move |source| WalError::Io { action, path: path.to_owned(), source };
        std::fs::create_dir_all(path).map_err(failed("create directory"))?;
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(path.join(LOCK_FILE))
            .map_err(failed("open lock file"))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(WalError::InUse(path.to_owned())),
            Err(TryLockError::Error(error)) => return Err(failed("lock directory")(error)),
        }

        // A process that was killed may have made a segment without syncing its name.
        sync_directory(path).map_err(failed("sync directory"))?;

        let mode = match mode {
            Some(mode) => mode,
            None => probe(path).map_err(failed("probe direct io"))?,
        };
        tracing::info!(path = %path.display(), ?mode, "write-ahead log directory opened");
        Ok(Directory { path: path.to_owned(), mode, _lock: lock })
    }

    fn options(&self) -> OpenOptions {
        let mut options = OpenOptions::new();
        options.read(true).write(true).mode(OWNER_ONLY);
        if self.mode != WriteMode::Buffered {
            options.custom_flags(OFlag::O_DIRECT.bits());
        }
        options
    }
}

/// Whether the error means that the disk has no free space.
pub(super) fn is_full(error: &io::Error) -> bool {
    Shortage::of(error).is_some_and(Shortage::is_room)
}

/// Whether the error means that the disk cannot return what was stored at that place. Direct IO
/// passes on a medium error as ENODATA, and a failed integrity check as EILSEQ.
pub(super) fn is_bad_sector(error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw);
    matches!(errno, Some(Errno::EIO | Errno::ENODATA | Errno::EILSEQ | Errno::EBADMSG))
}

/// Finds the smallest direct write that the filesystem accepts. Without one, the page cache is
/// used.
fn probe(dir: &Path) -> io::Result<WriteMode> {
    // Btrfs accepts smaller direct writes, but passes them through the page cache.
    let is_btrfs = statfs(dir).is_ok_and(|found| found.filesystem_type() == BTRFS_SUPER_MAGIC);
    let sectors: &[usize] = if is_btrfs { &[LARGE_SECTOR] } else { &[SECTOR, LARGE_SECTOR] };
    for &sector in sectors {
        let tried = match write_direct(&dir.join(PROBE_FILE), sector) {
            // A full disk says nothing about direct IO, but its existing segments can be used.
            Err(error) if is_full(&error) => read_direct(dir, sector),
            tried => tried,
        };
        match tried {
            Err(error) if error.raw_os_error() == Some(Errno::EINVAL as i32) => {}
            Err(error) if !is_bad_sector(&error) => return Err(error),
            Ok(()) | Err(_) => return Ok(WriteMode::Direct { sector }),
        }
    }
    tracing::warn!(path = %dir.display(), "direct io refused, using the page cache");
    Ok(WriteMode::Buffered)
}

fn write_direct(path: &Path, bytes: usize) -> io::Result<()> {
    let _ = std::fs::remove_file(path);
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).custom_flags(OFlag::O_DIRECT.bits());
    let buffer = AlignedBuffer::zeroed(bytes);
    let tried =
        options.open(path).and_then(|file| file.write_all_at(buffer.as_ref(), bytes as u64));
    let _ = std::fs::remove_file(path);
    tried
}

/// Reads the start of any segment in `dir`, if it has one.
fn read_direct(dir: &Path, bytes: usize) -> io::Result<()> {
    let is_segment = |entry: &std::fs::DirEntry| {
        entry.metadata().is_ok_and(|found| found.is_file() && found.len() > LARGE_SECTOR as u64)
    };
    let Some(segment) = std::fs::read_dir(dir)?.flatten().find(is_segment) else { return Ok(()) };
    let mut options = OpenOptions::new();
    let file = options.read(true).custom_flags(OFlag::O_DIRECT.bits()).open(segment.path())?;
    file.read_exact_at(AlignedBuffer::zeroed(bytes).as_mut(), 0)
}

impl Disk for Directory {
    fn sector(&self) -> usize {
        match self.mode {
            WriteMode::Direct { sector } => sector,
            // To write a part of a page, the kernel would first read that page.
            WriteMode::Buffered => LARGE_SECTOR,
        }
    }

    fn list(&self) -> io::Result<Vec<String>> {
        std::fs::read_dir(&self.path)?
            .map(|entry| entry.map(|entry| entry.file_name().to_string_lossy().into_owned()))
            .collect()
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.options().open(self.path.join(name))?;
        spline_disk::wait_for_writes(&file);
        let bytes = file.metadata()?.len();
        Ok(Arc::new(DirectoryFile { file: Arc::new(file), bytes }))
    }

    fn create(
        &self,
        name: &str,
        bytes: u64,
        is_awaited: &dyn Fn() -> bool,
    ) -> io::Result<Arc<dyn DiskFile>> {
        // Refused early, because otherwise the new file would take the last free space from others
        // for a moment, only to fail.
        let disk = statvfs(&self.path)?;
        if disk.blocks_available().saturating_mul(disk.fragment_size()) < bytes {
            return Err(Errno::ENOSPC.into());
        }
        let path = self.path.join(name);
        let file = self.options().create_new(true).open(&path)?;
        let filled = fill(&file, bytes, is_awaited).and_then(|()| sync_directory(&self.path));
        if let Err(error) = filled {
            let _ = std::fs::remove_file(&path);
            return Err(error);
        }
        Ok(Arc::new(DirectoryFile { file: Arc::new(file), bytes }))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.path.join(name))
    }
}

/// Allocates the file and writes zeros. Later writes then change no filesystem metadata, so that a
/// sync need not wait for the filesystem's journal.
fn fill(file: &File, bytes: u64, is_awaited: &dyn Fn() -> bool) -> io::Result<()> {
    match fallocate(file, FallocateFlags::empty(), 0, bytes.cast_signed()) {
        // In memory there is no journal, and the zeros would be most of the work of a start.
        Ok(()) if fstatfs(file).is_ok_and(|it| it.filesystem_type() == TMPFS_MAGIC) => {
            return Ok(());
        }
        Ok(()) | Err(Errno::EOPNOTSUPP) => {}
        Err(error) => return Err(error.into()),
    }
    write_zeros(file, bytes, is_awaited)
}

fn write_zeros(file: &File, bytes: u64, is_awaited: &dyn Fn() -> bool) -> io::Result<()> {
    let zeros = AlignedBuffer::zeroed(ZERO_CHUNK);
    let mut offset = 0;
    while offset < bytes {
        let longest = if is_awaited() { ZERO_CHUNK } else { SHORT_ZERO_CHUNK };
        let length = (bytes - offset).min(longest as u64);
        file.write_all_at(&zeros.as_ref()[..length as usize], offset)?;
        offset += length;
    }
    file.sync_all()
}

struct DirectoryFile {
    file: Arc<File>,
    bytes: u64,
}

impl DiskFile for DirectoryFile {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn write_durable(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)?;
        self.file.sync_data()
    }

    fn submit_durable<'a>(
        &'a self,
        queue: &'a DiskQueue,
        bytes: AlignedBuffer,
        offset: u64,
    ) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(queue.write_urgent(&self.file, offset, bytes.freeze()))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn zeros_are_written_in_short_steps_until_the_file_is_awaited() {
        let (file, steps) = (tempfile::tempfile().expect("temporary file"), Cell::new(0));
        let is_awaited = || steps.replace(steps.get() + 1) >= 3;
        let bytes = (3 * SHORT_ZERO_CHUNK + ZERO_CHUNK + SECTOR) as u64;

        write_zeros(&file, bytes, &is_awaited).expect("writes");
        assert_eq!((steps.get(), file.metadata().expect("exists").len()), (5, bytes));
    }
}
