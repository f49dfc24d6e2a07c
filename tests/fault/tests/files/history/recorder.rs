//! Makes the system calls of one process in one directory, and records them.

use super::call::{
    Call, Descriptor, Entry, FileOp, Lock, Moment, NameOp, Op, ProcessId, REPEATS_MAX, Run, Span,
    Status, runs_of,
};
use anyhow::{Context, Result, ensure};
use rustix::fs::{Advice, AtFlags, FlockOperation, Mode, OFlags, SeekFrom, StatxFlags};
use rustix::io::Errno;
use rustix::mm::{MapFlags, MsyncFlags, ProtFlags};
use spline_files::Ino;
use std::cell::OnceCell;
use std::ffi::c_void;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, IntoRawFd};
use std::os::unix::fs::{DirEntryExt, FileExt, MetadataExt};
use std::path::PathBuf;
use std::ptr;

/// More than any mapped file has.
const MAPPING_BYTES: usize = 4 << 20;
/// Of a new file, before the umask.
const PERMISSIONS: u32 = 0o666;

struct Mapping(*mut c_void);

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: it is a mapping of that length, and no reference points into it.
        let _ = unsafe { rustix::mm::munmap(self.0, MAPPING_BYTES) };
    }
}

pub(super) struct OpenFile {
    /// It stays, because `munmap` would write the dirty pages back.
    mapping: OnceCell<Mapping>,
    file: File,
    is_writable: bool,
    descriptor: Descriptor,
}

impl OpenFile {
    pub(super) fn ino(&self) -> Ino {
        self.descriptor.ino
    }

    /// Makes the next read ask the server.
    pub(super) fn drop_pages(&self) -> Result<()> {
        Ok(rustix::fs::fadvise(&self.file, 0, None, Advice::DontNeed)?)
    }

    /// Where a span lies in the mapping.
    fn address(&self, span: Span) -> Result<*mut u8> {
        ensure!(span.end <= MAPPING_BYTES as u64, "beyond the mapping: {span:?}");
        let mapping = match self.mapping.get() {
            Some(mapping) => mapping,
            None => {
                let new = self.map().context("mmap")?;
                self.mapping.get_or_init(|| new)
            }
        };
        Ok(mapping.0.cast::<u8>().wrapping_add(span.start as usize))
    }

    fn map(&self) -> rustix::io::Result<Mapping> {
        let mut rights = ProtFlags::READ;
        rights.set(ProtFlags::WRITE, self.is_writable);
        let (anywhere, shared) = (ptr::null_mut(), MapFlags::SHARED);
        // SAFETY: the kernel chooses a free address.
        let address =
            unsafe { rustix::mm::mmap(anywhere, MAPPING_BYTES, rights, shared, &self.file, 0) };
        address.map(Mapping)
    }
}

pub(super) struct Recorder {
    process: ProcessId,
    directory: PathBuf,
    writes: u32,
    calls: Vec<Call>,
}

impl Recorder {
    pub(super) fn new(process: ProcessId, directory: PathBuf) -> Self {
        Self { process, directory, writes: 0, calls: Vec::new() }
    }

    pub(super) fn take_calls(&mut self) -> Vec<Call> {
        std::mem::take(&mut self.calls)
    }

    pub(super) fn note_failure(&mut self, begin: Moment, error: &anyhow::Error) {
        self.note(begin, Op::Failed(format!("{error:#}")));
    }

    /// Returns `None` if the name is missing, or with `O_EXCL` if it exists.
    pub(super) fn open(&mut self, name: &str, flags: OFlags) -> Result<Option<OpenFile>> {
        let (path, opened) = (self.directory.join(name), Moment::now());
        let result = rustix::fs::open(&path, flags, Mode::from_raw_mode(PERMISSIONS));
        let result = result.map_err(io::Error::from);
        let is_exclusive = flags.contains(OFlags::EXCL);
        let creates = flags.contains(OFlags::CREATE);
        let fd = match (is_exclusive, creates) {
            (true, _) => unless(Errno::EXIST, result),
            (false, true) => result.map(Some),
            (false, false) => unless(Errno::NOENT, result),
        };

        let mut file = None;
        if let Some(fd) = fd.with_context(|| format!("open {name} with {flags:?}"))? {
            // A plain `fstat` would refresh the attributes, which the next read must do itself.
            let cached = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
            let status = rustix::fs::statx(&fd, "", cached, StatxFlags::INO).context("statx")?;
            file = Some(OpenFile {
                mapping: OnceCell::new(),
                file: fd.into(),
                is_writable: flags.contains(OFlags::RDWR),
                descriptor: Descriptor { ino: Ino(status.stx_ino), opened },
            });
        }

        let op = match file.as_ref().map(OpenFile::ino) {
            ino if is_exclusive => NameOp::CreateExclusive(ino),
            Some(ino) if creates => NameOp::OpenOrCreate(ino),
            ino => NameOp::Open(ino),
        };
        self.note_name(opened, name, op);
        Ok(file)
    }

    pub(super) fn stat(&mut self, name: &str) -> Result<()> {
        let (path, begin) = (self.directory.join(name), Moment::now());
        let found =
            unless(Errno::NOENT, fs::metadata(path)).with_context(|| format!("stat {name}"));
        let found = found?.map(|it| Status { ino: Ino(it.ino()), size: it.size() });
        self.note_name(begin, name, NameOp::Stat(found));
        Ok(())
    }

    pub(super) fn unlink(&mut self, name: &str) -> Result<()> {
        let (path, begin) = (self.directory.join(name), Moment::now());
        let result = unless(Errno::NOENT, fs::remove_file(path));
        let has_removed = result.with_context(|| format!("unlink {name}"))?.is_some();
        self.note_name(begin, name, NameOp::Unlink { has_removed });
        Ok(())
    }

    /// Returns whether `from` was there.
    pub(super) fn rename(&mut self, from: &str, to: &str, ino: Option<Ino>) -> Result<bool> {
        let (old, new, begin) = (self.directory.join(from), self.directory.join(to), Moment::now());
        let result = unless(Errno::NOENT, fs::rename(old, new));
        let has_moved = result.with_context(|| format!("rename {from} to {to}"))?.is_some();
        self.note_name(begin, from, NameOp::Rename { to: to.into(), ino, has_moved });
        Ok(has_moved)
    }

    /// Whenever the listing shows the name `renamed`, that is moved away and back.
    pub(super) fn list(&mut self, renamed: Option<&str>) -> Result<Vec<Entry>> {
        let (mut entries, mut repeats, begin) = (Vec::new(), 0, Moment::now());
        for entry in fs::read_dir(&self.directory).context("opendir")? {
            let entry = entry.context("readdir")?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if renamed == Some(name.as_str()) {
                let aside = format!("{name}-aside");
                self.rename(&name, &aside, None)?;
                self.rename(&aside, &name, None)?;
                repeats += 1;
            }

            entries.push(Entry { name, ino: Ino(entry.ino()) });
            if repeats > REPEATS_MAX {
                break;
            }
        }
        self.note(begin, Op::List(entries.clone()));
        Ok(entries)
    }

    pub(super) fn write(&mut self, file: &OpenFile, span: Span) -> Result<()> {
        let tag = self.next_tag();
        let mut rest = span;
        while rest.length() > 0 {
            let (data, begin) = (vec![tag as u8; rest.length() as usize], Moment::now());
            let written = match file.file.write_at(&data, rest.start) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                written => Span::new(rest.start, written.context("pwrite")? as u64),
            };
            ensure!(written.length() > 0, "pwrite has written nothing: {rest:?}");
            self.note_file(begin, file, FileOp::Write { span: written, tag });
            rest.start = written.end;
        }
        Ok(())
    }

    pub(super) fn append(&mut self, file: &OpenFile, length: u64) -> Result<()> {
        let tag = self.next_tag();
        let (data, begin) = (vec![tag as u8; length as usize], Moment::now());
        let written = (&file.file).write(&data).context("append")?;
        ensure!(written == data.len(), "an append is short: length={length} written={written}");
        self.note_file(begin, file, FileOp::Append(Run { tag, length }));
        Ok(())
    }

    pub(super) fn truncate(&mut self, file: &OpenFile, size: u64) -> Result<()> {
        let begin = Moment::now();
        file.file.set_len(size).context("ftruncate")?;
        self.note_file(begin, file, FileOp::Truncate(size));
        Ok(())
    }

    /// Returns the number of bytes.
    pub(super) fn read(&mut self, file: &OpenFile, span: Span) -> Result<u64> {
        let (mut data, begin) = (vec![0; span.length() as usize], Moment::now());
        let count = file.file.read_at(&mut data, span.start).context("pread")?;
        self.note_file(begin, file, FileOp::Read { span, runs: runs_of(&data[..count]) });
        Ok(count as u64)
    }

    pub(super) fn store(&mut self, file: &OpenFile, span: Span) -> Result<()> {
        let (tag, address, begin) = (self.next_tag(), file.address(span)?, Moment::now());
        // SAFETY: the span lies in the mapping, into which no reference points.
        unsafe { address.write_bytes(tag as u8, span.length() as usize) };
        self.note_file(begin, file, FileOp::Store { span, tag });
        Ok(())
    }

    pub(super) fn load(&mut self, file: &OpenFile, span: Span) -> Result<()> {
        let mut data = vec![0; span.length() as usize];
        let (address, begin) = (file.address(span)?, Moment::now());
        // SAFETY: the span lies in the mapping, and `data` has its length. Any byte is valid.
        unsafe { address.copy_to_nonoverlapping(data.as_mut_ptr(), data.len()) };
        self.note_file(begin, file, FileOp::Load { span, runs: runs_of(&data) });
        Ok(())
    }

    pub(super) fn size(&mut self, file: &OpenFile) -> Result<u64> {
        let begin = Moment::now();
        let size = file.file.metadata().context("fstat")?.size();
        self.note_file(begin, file, FileOp::Size(size));
        Ok(size)
    }

    pub(super) fn seek(&mut self, file: &OpenFile, offset: u64, finds_hole: bool) -> Result<()> {
        let target = if finds_hole { SeekFrom::Hole(offset) } else { SeekFrom::Data(offset) };
        let begin = Moment::now();
        let result = rustix::fs::seek(&file.file, target).map_err(io::Error::from);
        let found = unless(Errno::NXIO, result).context("lseek")?;
        ensure!(found.is_none_or(|it| it >= offset), "lseek goes back: {target:?} {found:?}");

        let op = if finds_hole {
            FileOp::SeekHole { offset, found }
        } else {
            FileOp::SeekData { offset, found }
        };
        self.note_file(begin, file, op);
        Ok(())
    }

    /// Returns whether it is granted.
    pub(super) fn lock(&mut self, file: &OpenFile, lock: Lock, waits: bool) -> Result<bool> {
        let begin = Moment::now();
        let result = if lock.is_flock {
            let operation = match (lock.is_exclusive, waits) {
                (true, true) => FlockOperation::LockExclusive,
                (true, false) => FlockOperation::NonBlockingLockExclusive,
                (false, true) => FlockOperation::LockShared,
                (false, false) => FlockOperation::NonBlockingLockShared,
            };
            rustix::fs::flock(&file.file, operation).map_err(io::Error::from)
        } else {
            let command = if waits { libc::F_SETLKW } else { libc::F_SETLK };
            let kind = if lock.is_exclusive { libc::F_WRLCK } else { libc::F_RDLCK };
            fcntl(&file.file, command, kind, lock.span)
        };

        let result = if waits { result.map(Some) } else { unless(Errno::AGAIN, result) };
        let is_granted = result.with_context(|| format!("{lock:?}"))?.is_some();
        self.note_file(begin, file, FileOp::Lock { lock, is_granted });
        Ok(is_granted)
    }

    pub(super) fn unlock(&mut self, file: &OpenFile, lock: Lock) -> Result<()> {
        let begin = Moment::now();
        let result = if lock.is_flock {
            file.file.unlock()
        } else {
            fcntl(&file.file, libc::F_SETLK, libc::F_UNLCK, lock.span)
        };
        result.with_context(|| format!("unlock {lock:?}"))?;
        self.note_file(begin, file, FileOp::Unlock);
        Ok(())
    }

    /// `msync` for a file that is mapped, and `fsync` for another.
    pub(super) fn sync(&mut self, file: &OpenFile) -> Result<()> {
        let begin = Moment::now();
        let op = if let Some(mapping) = file.mapping.get() {
            // SAFETY: it is a mapping of that length.
            let result = unsafe { rustix::mm::msync(mapping.0, MAPPING_BYTES, MsyncFlags::SYNC) };
            result.context("msync")?;
            FileOp::SyncMapping
        } else {
            file.file.sync_all().context("fsync")?;
            FileOp::Sync
        };
        self.note_file(begin, file, op);
        Ok(())
    }

    pub(super) fn close(&mut self, file: OpenFile) -> Result<()> {
        let (OpenFile { mapping, file, descriptor, .. }, begin) = (file, Moment::now());
        drop(mapping);
        // SAFETY: the descriptor has no other owner. Dropping the file would hide an error.
        if unsafe { libc::close(file.into_raw_fd()) } != 0 {
            return Err(io::Error::last_os_error()).context("close");
        }
        self.note(begin, Op::File { descriptor, op: FileOp::Close });
        Ok(())
    }

    fn next_tag(&mut self) -> u32 {
        self.writes += 1;
        self.process.tag(self.writes)
    }

    fn note_name(&mut self, begin: Moment, name: &str, op: NameOp) {
        self.note(begin, Op::Name { name: name.into(), op });
    }

    fn note_file(&mut self, begin: Moment, file: &OpenFile, op: FileOp) {
        self.note(begin, Op::File { descriptor: file.descriptor, op });
    }

    fn note(&mut self, begin: Moment, op: Op) {
        self.calls.push(Call { process: self.process, begin, end: Moment::now(), op });
    }
}

/// Turns the refusal that a call may give into `None`.
fn unless<T>(refusal: Errno, result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if Errno::from_io_error(&error) == Some(refusal) => Ok(None),
        result => result.map(Some),
    }
}

fn fcntl(file: &File, command: libc::c_int, kind: libc::c_int, span: Span) -> io::Result<()> {
    let lock = libc::flock {
        l_type: kind as _,
        l_whence: libc::SEEK_SET as _,
        l_start: span.start.cast_signed(),
        l_len: span.length().cast_signed(),
        l_pid: 0,
    };
    // SAFETY: the commands of locks take a pointer to this struct, which outlives the call.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, &raw const lock) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
