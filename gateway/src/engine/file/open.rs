//! Opens files and block devices as volumes, only below the configured roots, and only once for
//! writing.
//!
//! Called by `Engines`, on a thread that may block.

mod shared;

use super::descriptor::{direct, geometry, identity, reopen, retried, rotational};
use super::shared::{Role, SharedDirectories, SharedFile};
use super::{File, FileEngine, move_record};
use crate::config::FileIo;
use crate::engine::buffer::BufferPool;
use crate::engine::range_locks::RangeLocks;
use crate::engine::{
    Content, EngineStatus, EngineTraits, OpenError, OpenMode, OpenOptions, replaced,
};
use rustix::fs::{
    FileType, FlockOperation, Mode, OFlags, ResolveFlags, fcntl_getfl, fcntl_setfl, flock, fstat,
    ftruncate, open, openat2,
};
use rustix::io::Errno;
use spline_file::Disk;
use spline_link::Identity;
use spline_types::limits::VOLUME_BYTES_MAX;
use spline_types::{Epoch, Geometry, MoveRecord, OnUnavailable, VolumeLimits};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;
use tracing::info;

/// Longest wait for a locked file. The files of a killed gateway stay locked a little longer than
/// its process exists, until the kernel has ended its last operations. Far below the time that nebd
/// waits for a welcome.
const LOCK_LIMIT: Duration = Duration::from_secs(5);

/// Opens files: where they may be, and how they are used.
pub(crate) struct Files {
    roots: Vec<PathBuf>,
    io: FileIo,
    lends: bool,
    shared: Option<SharedDirectories>,
    limits: Vec<(PathBuf, VolumeLimits)>,
    buffers: BufferPool,
    lock_limit: Duration,
}

/// An open file.
pub(super) struct OpenFile {
    pub(super) disk: Disk,
    is_device: bool,
    read_only: bool,
    rotational: bool,
    geometry: Geometry,
    identity: Identity,
    move_record: MoveRecord,
}

impl Files {
    pub(crate) fn new(roots: Vec<PathBuf>, io: FileIo, buffers: BufferPool) -> Self {
        Self {
            roots,
            io,
            lends: true,
            shared: None,
            limits: Vec::new(),
            buffers,
            lock_limit: LOCK_LIMIT,
        }
    }

    /// Sets whether files are lent.
    pub(crate) fn lending(self, lends: bool) -> Self {
        Self { lends, ..self }
    }

    /// Sets which files other hosts see too.
    pub(crate) fn sharing(self, shared: SharedDirectories) -> Self {
        Self { shared: Some(shared), ..self }
    }

    /// Sets the limits of files.
    pub(crate) fn limiting(self, limits: Vec<(PathBuf, VolumeLimits)>) -> Self {
        Self { limits, ..self }
    }

    /// The limits of a file, whichever path leads to it.
    fn limits_of(&self, path: &Path) -> VolumeLimits {
        let is_it = |limited: &Path| {
            let real = || Some((limited.canonicalize().ok()?, path.canonicalize().ok()?));
            limited == path || real().is_some_and(|(limited, path)| limited == path)
        };
        self.limits
            .iter()
            .find(|(limited, _)| is_it(limited))
            .map_or(VolumeLimits::NONE, |(_, limits)| *limits)
    }

    /// Sets how long to wait for a locked file.
    #[cfg(test)]
    pub(super) fn waiting(self, lock_limit: Duration) -> Self {
        Self { lock_limit, ..self }
    }

    /// Opens a file for writing. If that is impossible and nobody wants to write, opens it for
    /// reading only. Blocks.
    ///
    /// # Errors
    /// `NotFound` if the file does not exist or is not below a root, `Held` if somebody else uses
    /// it, `Replaced` if it is not the known one, `Internal` otherwise.
    pub(crate) fn open(&self, path: &Path, options: &OpenOptions) -> Result<FileEngine, OpenError> {
        self.ensure_not_moved(path, options.content)?;

        let shared_file = self.shared_file(path)?;
        if let Some(kept) = options.kept.as_ref().and_then(|kept| self.recognise(path, kept)) {
            let opened = self.lock_and_inspect(path, kept, true, options.known)?;
            return match shared_file {
                Some(shared_file) => {
                    self.go_on(shared_file, opened, options.resumes.unwrap_or(Epoch::new(0)))
                }
                None => Ok(self.serve(path, opened)),
            };
        }

        let (buffered, writable) = match self.resolve(path, OFlags::RDWR) {
            Ok(fd) => (fd, true),
            Err(Errno::ROFS | Errno::ACCESS | Errno::PERM) if options.read_only => {
                (self.resolve(path, OFlags::RDONLY).map_err(|error| refused(path, error))?, false)
            }
            Err(error) => return Err(refused(path, error)),
        };

        match (shared_file.filter(|_| writable), options.mode) {
            (Some(shared_file), OpenMode::Wait) => self.wait(shared_file, buffered, options),
            (Some(shared_file), OpenMode::Alone | OpenMode::Take) => {
                self.claim(shared_file, buffered, options)
            }
            (None, OpenMode::Alone) => {
                Self::give_way(path, &buffered, options)?;
                Ok(self
                    .serve(path, self.lock_and_inspect(path, buffered, writable, options.known)?))
            }
            (None, OpenMode::Wait | OpenMode::Take) => Err(OpenError::NotFound(format!(
                "only a shared file can be migrated: path={}; if both hosts see it, name its \
                 directory in [[shared_files]] in the config of both gateways and reload them",
                path.display()
            ))),
        }
    }

    /// Needs neither the lock nor the right to write.
    fn ensure_not_moved(&self, path: &Path, content: Content) -> Result<(), OpenError> {
        // The open itself reports what is wrong with the path.
        let Ok(file) = self.resolve(path, OFlags::RDONLY) else { return Ok(()) };
        let Ok(Some(identity)) = fstat(&file).map(|it| identity(&it, false)) else { return Ok(()) };

        let record = move_record::read(&file, path)?;
        match record.redirect {
            None => {}
            Some(_) if content == Content::Stale => move_record::make_writable(&file),
            Some(_) => move_record::ensure_original(&file, path)?,
        }
        content.ensure_not_moved(identity, &record)
    }

    /// Creates a sparse file for a move, unless one with a size exists. Blocks.
    pub(crate) fn create(&self, path: &Path, bytes: u64) -> Result<(), OpenError> {
        if !path.exists() {
            move_record::ensure_supported(path)?;
        }

        let create = || {
            match self.resolve(path, OFlags::PATH).and_then(fstat) {
                Ok(found) if found.st_size > 0 => return Ok(()),
                Ok(_) | Err(Errno::NOENT) => {}
                // The file may have data, which the new size would cut off.
                Err(error) => return Err(error),
            }
            let file = self.resolve(path, OFlags::RDWR | OFlags::CREATE)?;
            ftruncate(&file, bytes)?;
            let directory = path.parent().ok_or(Errno::ISDIR)?;
            let synced = spline_atomic_file::sync_directory(directory);
            synced.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))
        };
        create().map_err(|error| refused(path, error))
    }

    pub(super) fn serve(&self, path: &Path, opened: OpenFile) -> FileEngine {
        info!(path = %path.display(), direct = opened.disk.direct.is_some(), "file is open");
        let limits = self.limits_of(path);

        let file = File {
            path: path.to_owned(),
            disk: opened.disk,
            range_locks: RangeLocks::default(),
            buffers: self.buffers.clone(),
            is_device: opened.is_device,
            // Only the gateway keeps limits, so it serves a limited file itself.
            lends: self.lends && !limits.is_limited(),
            limits,
            block_size: opened.geometry.block_size,
            lock_limit: self.lock_limit,
            size: AtomicU64::new(opened.geometry.size),
            status: watch::Sender::new(EngineStatus { size: opened.geometry.size, lost: false }),
            move_record: watch::Sender::new(opened.move_record),
            running: TaskTracker::new(),
        };

        let traits = EngineTraits {
            volatile_cache: true,
            read_only: opened.read_only,
            fast_zero: true,
            rotational: opened.rotational,
            discard_bytes: 0,
            identity: opened.identity,
            epoch: Epoch::new(0),
            run_since: Epoch::new(0),
            on_unavailable: OnUnavailable::Wait,
        };

        FileEngine { file: Arc::new(file), traits, role: Role::Local }
    }

    /// `None` if the file is not shared with other hosts.
    pub(super) fn shared_file(&self, path: &Path) -> Result<Option<SharedFile>, OpenError> {
        self.shared.as_ref().map_or(Ok(None), |shared| shared.shared_file(path))
    }

    /// See [`OpenOptions::gives_way`].
    pub(super) fn give_way(
        path: &Path,
        file: &OwnedFd,
        options: &OpenOptions,
    ) -> Result<(), OpenError> {
        let is_locked =
            || flock(file, FlockOperation::NonBlockingLockShared) == Err(Errno::WOULDBLOCK);
        if options.gives_way && is_locked() {
            let why = format!(
                "file is locked by a process that has not reconnected yet: path={}",
                path.display()
            );
            return Err(OpenError::Unavailable(why));
        }
        Ok(())
    }

    /// Returns the open file that a nebd has kept, if its path still leads to the same file. nebd
    /// is not trusted here.
    fn recognise(&self, path: &Path, kept: &OwnedFd) -> Option<OwnedFd> {
        let named = fstat(self.resolve(path, OFlags::PATH).ok()?).ok()?;
        let file = fstat(kept).ok()?;
        let is_it =
            (file.st_dev, file.st_ino, file.st_rdev) == (named.st_dev, named.st_ino, named.st_rdev);
        let writes = fcntl_getfl(kept).ok()? & OFlags::ACCMODE == OFlags::RDWR;
        (is_it && writes).then(|| kept.try_clone().ok()).flatten()
    }

    /// Locks an open file, unless the same open file is locked already, and finds out its
    /// properties.
    pub(super) fn lock_and_inspect(
        &self,
        path: &Path,
        buffered: OwnedFd,
        writable: bool,
        known: Option<Identity>,
    ) -> Result<OpenFile, OpenError> {
        let shown = path.display();
        let lock = if writable {
            FlockOperation::NonBlockingLockExclusive
        } else {
            FlockOperation::NonBlockingLockShared
        };
        retried(self.lock_limit, || flock(&buffered, lock)).map_err(|error| match error {
            Errno::WOULDBLOCK => OpenError::Held(format!(
                "file is in use by another process, or is exported here by another path: \
                 path={shown}; see lslocks"
            )),
            error => unusable(path, error),
        })?;
        self.inspect(path, buffered, writable, known)
    }

    /// Finds out the properties of an open file.
    pub(super) fn inspect(
        &self,
        path: &Path,
        buffered: OwnedFd,
        writable: bool,
        known: Option<Identity>,
    ) -> Result<OpenFile, OpenError> {
        let shown = path.display();
        let failed = |error| unusable(path, error);

        let stat = fstat(&buffered).map_err(failed)?;
        let device = match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile => false,
            FileType::BlockDevice => true,
            _ => {
                return Err(OpenError::NotFound(format!(
                    "not a file or block device: path={shown}"
                )));
            }
        };

        let identity = identity(&stat, device).ok_or_else(|| {
            OpenError::Internal(format!("file has neither device nor inode: path={shown}"))
        })?;
        if let Some(known) = known.filter(|known| *known != identity) {
            return Err(replaced(shown, identity, known));
        }

        // O_NONBLOCK was only needed to open the file. With it, io_uring would not wait for a busy
        // device.
        fcntl_setfl(&buffered, OFlags::empty()).map_err(failed)?;

        let geometry = geometry(&buffered, device).map_err(failed)?;
        match geometry.size {
            0 => {
                let why = format!("file is empty, set its size with truncate --size: path={shown}");
                return Err(OpenError::NotFound(why));
            }
            1..=VOLUME_BYTES_MAX => {}
            bytes => {
                return Err(OpenError::NotFound(format!(
                    "file is too large for a volume: path={shown} bytes={bytes} \
                     limit={VOLUME_BYTES_MAX}"
                )));
            }
        }

        let direct = match self.io {
            FileIo::Direct => direct(&buffered, writable, path),
            FileIo::Buffered => None,
        };
        // If the file's permissions no longer allow this, the existing descriptor is used for
        // syncs.
        let syncs = reopen(&buffered, OFlags::RDONLY)
            .or_else(|_| buffered.try_clone().map_err(|_| Errno::MFILE));
        let disk = Disk::new(buffered, direct, syncs.map_err(failed)?).map_err(failed)?;

        let rotational = rotational(if device { stat.st_rdev } else { stat.st_dev });
        Ok(OpenFile {
            move_record: move_record::read(&disk.buffered, path)?,
            disk,
            is_device: device,
            read_only: !writable,
            rotational,
            geometry,
            identity,
        })
    }

    /// Checks whether a path is below a root. Only looks at the name.
    pub(super) fn ensure_below_root(&self, path: &Path) -> Result<(), OpenError> {
        if self.roots.iter().any(|root| path.starts_with(root)) {
            Ok(())
        } else {
            Err(refused(path, Errno::XDEV))
        }
    }

    /// Opens a path below the first root that contains it. Symbolic links that lead out of the root
    /// are not followed.
    fn resolve(&self, path: &Path, access: OFlags) -> Result<OwnedFd, Errno> {
        // NONBLOCK, so that opening a fifo does not block the thread. It has no effect on files and
        // devices.
        let mut flags = access | OFlags::CLOEXEC;
        if !access.contains(OFlags::PATH) {
            flags |= OFlags::NOCTTY | OFlags::NONBLOCK;
        }
        let mode = Mode::from_raw_mode(if access.contains(OFlags::CREATE) { 0o600 } else { 0 });

        for root in &self.roots {
            let Ok(inside) = path.strip_prefix(root) else { continue };
            let root =
                open(root, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
            let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
            // With `..` in a link, the kernel gives up if anything is renamed or mounted meanwhile.
            return retried(LOCK_LIMIT, || openat2(&root, inside, flags, mode, resolve));
        }
        Err(Errno::XDEV)
    }
}

fn unusable(path: &Path, error: Errno) -> OpenError {
    OpenError::Internal(format!("can not use a file: path={} error={error}", path.display()))
}

fn refused(path: &Path, error: Errno) -> OpenError {
    let shown = path.display();
    match error {
        Errno::XDEV => OpenError::NotFound(format!(
            "file is not below a configured root: path={shown}; see file_roots in the gateway's \
             config"
        )),
        Errno::NOENT | Errno::NOTDIR | Errno::ISDIR | Errno::LOOP | Errno::NXIO => {
            OpenError::NotFound(format!("no such file: path={shown} error={error}"))
        }
        Errno::ACCESS | Errno::PERM | Errno::ROFS => {
            OpenError::NotFound(format!("file can not be written: path={shown} error={error}"))
        }
        Errno::BUSY | Errno::TXTBSY => {
            OpenError::Held(format!("file is in use: path={shown} error={error}"))
        }
        error => OpenError::Internal(format!("can not open a file: path={shown} error={error}")),
    }
}
