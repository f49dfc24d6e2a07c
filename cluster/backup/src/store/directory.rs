//! A store in a directory: a file for each object.
//!
//! Only `prepare` makes the top folder. Where it is missing, the file system is not mounted: that is an error, and no empty store.

use super::{Answer, Backend, Item, OBJECT_BYTES_MAX, aside};
use crate::Error;
use crate::key::ROOT;
use bytes::Bytes;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

pub(super) struct Directory(pub(super) PathBuf);

impl Directory {
    /// Calls `work` with the top folder and the key's path.
    fn run<T: Send + 'static>(
        &self,
        key: &str,
        work: impl FnOnce(&Path, &Path) -> io::Result<T> + Send + 'static,
    ) -> Answer<'_, T> {
        let (top, path) = (self.0.join(ROOT), self.0.join(key));
        let checked = move || {
            let is_mounted = || {
                fs::metadata(&top).map_err(|error| match error.kind() {
                    ErrorKind::NotFound => Error::Unavailable(format!(
                        "{} is missing, mount the store's directory on each worker's host",
                        top.display()
                    )),
                    _ => judge(&top, &error),
                })
            };
            is_mounted()?;
            let result = work(&top, &path);
            is_mounted()?;
            result.map_err(|error| judge(&path, &error))
        };
        Box::pin(async { aside(checked).await? })
    }
}

fn judge(path: &Path, error: &io::Error) -> Error {
    let remedy = match error.kind() {
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
            "let the worker's user and service write to it"
        }
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => "make room in it",
        _ => return Error::Unavailable(format!("{}: {error}", path.display())),
    };
    Error::Refused(format!(
        "can not use the backup directory, {remedy}: path={} cause={error}",
        path.display()
    ))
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

fn write(top: &Path, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let folders: Vec<_> = path.ancestors().skip(1).take_while(|folder| folder.starts_with(top)).collect();
    folders.iter().rev().skip(1).try_for_each(|folder| make_folder(folder))?;
    let partial = path.with_file_name(format!(".{:016x}.part", rand::random::<u64>()));
    let mut file = File::options().write(true).create_new(true).mode(0o660).open(&partial)?;
    let written =
        file.write_all(bytes).and_then(|()| file.sync_all()).and_then(|()| fs::rename(&partial, path));
    // If the removal fails too, a sweep takes the file.
    written.inspect_err(|_| drop(fs::remove_file(&partial)))?;
    // Also folders that were there: who made them may not have synced them yet.
    folders.iter().try_for_each(|folder| File::open(folder)?.sync_all())
}

/// The names in a folder, with what they are.
fn entries(folder: &Path) -> io::Result<Vec<(String, fs::Metadata)>> {
    let mut found = Vec::new();
    for entry in unless(ErrorKind::NotFound, fs::read_dir(folder))?.into_iter().flatten() {
        let entry = entry?;
        let metadata = unless(ErrorKind::NotFound, fs::metadata(entry.path()))?;
        found.extend(entry.file_name().into_string().ok().zip(metadata));
    }
    Ok(found)
}

impl Backend for Directory {
    fn prepare(&self) -> Answer<'_, ()> {
        let path = self.0.clone();
        let prepare = move || {
            make_folder(&path.join(ROOT)).and_then(|()| File::open(&path)?.sync_all()).map_err(|error| {
                match error.kind() {
                    ErrorKind::NotFound | ErrorKind::NotADirectory => Error::Refused(format!(
                        "no such directory, make or mount it on each worker's host: path={}",
                        path.display()
                    )),
                    _ => judge(&path, &error),
                }
            })
        };
        Box::pin(async { aside(prepare).await? })
    }

    fn put<'a>(&'a self, key: &'a str, bytes: Bytes) -> Answer<'a, ()> {
        self.run(key, move |top, path| write(top, path, &bytes))
    }

    fn get<'a>(&'a self, key: &'a str) -> Answer<'a, Option<Bytes>> {
        self.run(key, |_, path| {
            let Some(file) = unless(ErrorKind::NotFound, File::open(path))? else { return Ok(None) };
            let length = file.metadata()?.len().min(OBJECT_BYTES_MAX as u64);
            let mut bytes = Vec::with_capacity(length as usize);
            file.take(length).read_to_end(&mut bytes)?;
            Ok(Some(bytes.into()))
        })
    }

    fn length<'a>(&'a self, key: &'a str) -> Answer<'a, Option<u64>> {
        self.run(key, |_, path| Ok(unless(ErrorKind::NotFound, fs::metadata(path))?.map(|file| file.len())))
    }

    /// Does not sync: what comes back after a power cut only takes space.
    fn remove<'a>(&'a self, key: &'a str) -> Answer<'a, ()> {
        self.run(key, |top, path| {
            unless(ErrorKind::NotFound, fs::remove_file(path))?;
            // Ends at the first folder that is not empty. A write that loses its folder by this is repeated.
            let _ = path.ancestors().skip(1).take_while(|folder| *folder != top).try_for_each(fs::remove_dir);
            Ok(())
        })
    }

    fn items<'a>(&'a self, folder: &'a str) -> Answer<'a, Vec<Item>> {
        self.run(folder, |_, path| {
            let (mut items, mut folders) = (Vec::new(), vec![String::new()]);
            while let Some(folder) = folders.pop() {
                for (name, entry) in entries(&path.join(&folder))? {
                    let name = format!("{folder}{name}");
                    match entry.is_dir() {
                        true => folders.push(name + "/"),
                        false => items.push(Item {
                            name,
                            length: entry.len(),
                            written: entry.modified()?,
                            class: None,
                        }),
                    }
                }
            }
            Ok(items)
        })
    }

    fn folders<'a>(&'a self, folder: &'a str) -> Answer<'a, Vec<String>> {
        self.run(folder, |_, path| {
            Ok(entries(path)?.into_iter().filter(|(_, entry)| entry.is_dir()).map(|(name, _)| name).collect())
        })
    }
}
