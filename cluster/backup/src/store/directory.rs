//! A store in a directory: a file for each object.
//!
//! Only `prepare` makes the top folder. Where it is missing, the file system is not mounted: that
//! is an error, and no empty store.

use super::{Activity, Answer, Backend, Item, OBJECT_BYTES_MAX, aside};
use crate::object_keys::{ROOT, is_plain};
use crate::{Error, Result};
use bytes::Bytes;
use spline_atomic_file::{Mode, Options, replace, sync_directory};
use spline_types::lock::Mutex;
use std::collections::HashMap;
use std::fs::{self, File};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use tokio::runtime;
use tokio::sync::Semaphore;

/// Most threads that work in one directory. One that hangs in the kernel can not be ended, so it
/// counts until it returns.
const THREADS_MAX: usize = 32;
/// And in all directories. The rest of tokio's 512 are left for hashing, packing and looking up
/// names.
const ALL_THREADS_MAX: usize = 384;
/// Most folders in a listed name. Keys have two; a link may lead in a circle.
const DEPTH_MAX: usize = 4;

pub(super) struct Directory(pub(super) PathBuf);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Read,
    Write,
}

/// The permits for this runtime's threads in one directory, or in all. They are kept by path,
/// because threads outlive a store that is opened anew.
fn threads(directory: Option<PathBuf>, most: usize) -> Arc<Semaphore> {
    type Limits = HashMap<(runtime::Id, Option<PathBuf>), Arc<Semaphore>>;
    static LIMITS: LazyLock<Mutex<Limits>> = LazyLock::new(Mutex::default);

    let mut limits = LIMITS.lock();
    limits.retain(|_, threads| Arc::strong_count(threads) > 1);
    let key = (runtime::Handle::current().id(), directory);
    limits.entry(key).or_insert_with(|| Arc::new(Semaphore::new(most))).clone()
}

impl Directory {
    /// Runs `work` on a thread, when the directory may have one more.
    async fn on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let own = threads(Some(self.0.clone()), THREADS_MAX).acquire_owned().await;
        let permits = (own, threads(None, ALL_THREADS_MAX).acquire_owned().await);
        let work = move || {
            let _permits = permits;
            work()
        };
        aside(work).await?
    }

    /// Calls `work` with the top folder and the key's path.
    fn run<T: Send + 'static>(
        &self,
        access: Access,
        key: &str,
        work: impl FnOnce(&Path, &Path, &Activity) -> io::Result<T> + Send + 'static,
    ) -> Answer<'_, T> {
        let top = self.0.join(ROOT);
        let path = self.0.join(key);
        let checked = move |activity: Activity| {
            let is_mounted = || {
                fs::metadata(&top).map_err(|error| match error.kind() {
                    ErrorKind::NotFound => Error::Unavailable(format!(
                        "{} is missing, mount the store's directory on a worker's host, or for \
                         a new disk run `spline backup store add` again",
                        top.display()
                    )),
                    _ => judge(Access::Read, &top, &error),
                })
            };
            is_mounted()?;
            let result = work(&top, &path, &activity);
            is_mounted()?;
            result.map_err(|error| judge(access, &path, &error))
        };
        Box::pin(async move {
            let activity = Activity::current();
            self.on_thread(move || checked(activity)).await
        })
    }
}

/// What is not known to last is repeated, such as a stale handle of NFS, or a file that a client of
/// SMB holds open.
fn judge(access: Access, path: &Path, error: &io::Error) -> Error {
    let (kind, remedy): (fn(String) -> Error, _) = match error.kind() {
        ErrorKind::ReadOnlyFilesystem => (
            Error::ReadOnly,
            "can not write to the backup directory; mount it read-write, and under systemd add it \
             to `ReadWritePaths=` with `systemctl edit spline-worker`, and for a tier spline-fileserver",
        ),
        ErrorKind::PermissionDenied if access == Access::Write => (
            Error::ReadOnly,
            "can not write to the backup directory, let the worker's user and service write to it",
        ),
        ErrorKind::PermissionDenied => (
            Error::Refused,
            "can not use the backup directory, let the worker's user and service read it",
        ),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => (
            Error::Full,
            "the backup directory is full, make room in it with `spline backup rm` and `spline \
             backup sweep`",
        ),
        _ => return Error::Unavailable(format!("{}: {error}", path.display())),
    };
    kind(format!("{remedy}: path={} cause={error}", path.display()))
}

fn unless<T>(kind: ErrorKind, result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == kind => Ok(None),
        other => other.map(Some),
    }
}

/// Backups hold the guests' data, so others than the user and its group get no rights.
fn make_folder(path: &Path) -> io::Result<()> {
    unless(ErrorKind::AlreadyExists, fs::DirBuilder::new().mode(0o770).create(path)).map(drop)
}

fn read(path: &Path) -> io::Result<Option<Bytes>> {
    read_range(path, 0..OBJECT_BYTES_MAX as u64)
}

fn read_range(path: &Path, range: Range<u64>) -> io::Result<Option<Bytes>> {
    let Some(metadata) = unless(ErrorKind::NotFound, fs::metadata(path))? else { return Ok(None) };
    // Opening a FIFO would take the thread for ever.
    if !metadata.is_file() {
        return Err(io::Error::other("not a regular file, remove it"));
    }

    let Some(mut file) = unless(ErrorKind::NotFound, File::open(path))? else { return Ok(None) };
    let length = range.end - range.start;
    let mut bytes = Vec::with_capacity(metadata.len().min(length) as usize);
    file.seek(SeekFrom::Start(range.start))?;
    file.take(length).read_to_end(&mut bytes)?;
    Ok(Some(bytes.into()))
}

fn write(top: &Path, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let folders: Vec<_> =
        path.ancestors().skip(1).take_while(|folder| folder.starts_with(top)).collect();
    folders.iter().rev().skip(1).try_for_each(|folder| make_folder(folder))?;

    // A sweep takes such a file if it is left behind.
    let partial = path.with_file_name(format!(".{:016x}.part", rand::random::<u64>()));
    let options = Options { mode: Mode::Masked(0o660), owner: None, temporary: Some(&partial) };
    if let Err(error) = replace(path, bytes, options) {
        // SMB and SFTP may refuse to replace a file. A key has one content, so there is no need.
        if read(path).ok().flatten().is_none_or(|present| present != bytes) {
            return Err(error);
        }
    }

    // Also folders that were there: who made them may not have synced them yet.
    folders.into_iter().try_for_each(sync_directory)
}

/// The names in a folder, with what they are.
fn entries(folder: &Path, activity: &Activity) -> io::Result<Vec<(String, fs::Metadata)>> {
    let mut found = Vec::new();
    for entry in unless(ErrorKind::NotFound, fs::read_dir(folder))?.into_iter().flatten() {
        let entry = entry?;
        let Ok(name) = entry.file_name().into_string() else { continue };
        match unless(ErrorKind::NotFound, fs::metadata(entry.path())) {
            Ok(metadata) => found.extend(metadata.map(|metadata| (name, metadata))),
            // Keys have no other characters before their first dash. The rest is somebody else's,
            // who may keep it locked.
            Err(error) if name.split('-').next().is_some_and(is_plain) => return Err(error),
            Err(_) => (),
        }
        activity.note();
    }
    Ok(found)
}

impl Backend for Directory {
    fn prepare(&self) -> Answer<'_, ()> {
        let path = self.0.clone();
        let prepare = move || {
            make_folder(&path.join(ROOT)).and_then(|()| sync_directory(&path)).map_err(|error| {
                match error.kind() {
                    ErrorKind::NotFound | ErrorKind::NotADirectory => Error::Refused(format!(
                        "no such directory, make or mount it on a worker's host: path={}",
                        path.display()
                    )),
                    _ => judge(Access::Write, &path, &error),
                }
            })
        };
        Box::pin(self.on_thread(prepare))
    }

    /// Disks that take turns may have the same device and inode, but their top folders were not
    /// made at the same time.
    fn medium(&self) -> Answer<'_, Option<u64>> {
        self.run(Access::Read, ROOT, |top, _, _| {
            let top = fs::metadata(top)?;
            let identity = (top.dev(), top.ino(), top.created().ok());
            Ok(Some(BuildHasherDefault::<DefaultHasher>::new().hash_one(identity)))
        })
    }

    fn put<'a>(&'a self, key: &'a str, bytes: Bytes) -> Answer<'a, ()> {
        self.run(Access::Write, key, move |top, path, _| write(top, path, &bytes))
    }

    fn get<'a>(&'a self, key: &'a str) -> Answer<'a, Option<Bytes>> {
        self.run(Access::Read, key, |_, path, _| read(path))
    }

    fn get_range<'a>(&'a self, key: &'a str, range: Range<u64>) -> Answer<'a, Option<Bytes>> {
        self.run(Access::Read, key, |_, path, _| read_range(path, range))
    }

    fn length<'a>(&'a self, key: &'a str) -> Answer<'a, Option<u64>> {
        self.run(Access::Read, key, |_, path, _| {
            Ok(unless(ErrorKind::NotFound, fs::metadata(path))?.map(|file| file.len()))
        })
    }

    /// Does not sync: what comes back after a power cut only takes space.
    fn remove<'a>(&'a self, key: &'a str) -> Answer<'a, ()> {
        self.run(Access::Write, key, |top, path, _| {
            unless(ErrorKind::NotFound, fs::remove_file(path))?;
            // Ends at the first folder that is not empty. A write that loses its folder by this is
            // repeated.
            let mut folders = path.ancestors().skip(1).take_while(|folder| *folder != top);
            let _ = folders.try_for_each(fs::remove_dir);
            Ok(())
        })
    }

    fn items<'a>(&'a self, folder: &'a str) -> Answer<'a, Vec<Item>> {
        self.run(Access::Read, folder, |_, path, activity| {
            let mut items = Vec::new();
            let mut folders = vec![String::new()];
            while let Some(folder) = folders.pop() {
                for (name, entry) in entries(&path.join(&folder), activity)? {
                    if !entry.is_dir() {
                        let (name, written) = (format!("{folder}{name}"), entry.modified()?);
                        items.push(Item { name, length: entry.len(), written, class: None });
                        continue;
                    }
                    // FAT may show short names in capitals. Folders such as `@eaDir` may be closed,
                    // or huge.
                    let name = name.to_ascii_lowercase();
                    if is_plain(&name) && folder.matches('/').count() < DEPTH_MAX {
                        folders.push(format!("{folder}{name}/"));
                    }
                }
            }
            Ok(items)
        })
    }

    fn folders<'a>(&'a self, folder: &'a str) -> Answer<'a, Vec<String>> {
        self.run(Access::Read, folder, |_, path, activity| {
            let entries = entries(path, activity)?.into_iter();
            Ok(entries.filter(|(_, entry)| entry.is_dir()).map(|(name, _)| name).collect())
        })
    }
}

#[cfg(test)]
mod tests;
