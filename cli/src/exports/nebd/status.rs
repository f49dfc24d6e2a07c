//! Reads the status files of nebd processes, in `<runtime_dir>/nebd/`: `<name>.json`,
//! `<name>.vhost.json` or `<name>.nbdev.json`.
//!
//! Called by `exports`, `nbd`, `vhost` and `dev`. The files are not trusted: one that can not be
//! parsed is skipped with a warning. An empty one is skipped silently, because its export does not
//! serve yet, or no longer.

use crate::exports::nbd_client::NbdAddress;
use anyhow::Context;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};
use spline_atomic_file::links;
use spline_export::record::{self, Record};
use spline_export::status::{self, Status, path};
use std::fs::File;
use std::io::Read;
use std::ops::Deref;
use std::os::unix::fs::MetadataExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Most bytes that are read of a status file: a hundred times its usual size.
const FILE_BYTES_MAX: u64 = 64 << 10;
/// How often `/proc/locks` is searched. It skips lines if other locks end while it is read.
const LOCK_SEARCHES: usize = 5;

pub(crate) use spline_export::status::Kind;

/// One export. Its process may have others.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ExportStatus {
    /// What its file says, except that the state is `dead` if the process has died.
    #[serde(flatten)]
    pub content: Status,
    /// Whether the process is running, which then holds a lock on the file.
    #[serde(default, skip_deserializing)]
    pub alive: bool,
    /// The path of the status file.
    #[serde(skip)]
    pub file: PathBuf,
}

impl Deref for ExportStatus {
    type Target = Status;

    fn deref(&self) -> &Status {
        &self.content
    }
}

impl ExportStatus {
    /// Where NBD clients connect.
    pub(crate) fn nbd_addresses(&self) -> impl Iterator<Item = NbdAddress> {
        self.sockets.iter().filter_map(|uri| NbdAddress::of_uri(uri))
    }

    /// The unix sockets at which it listens.
    pub(crate) fn unix_sockets(&self) -> impl Iterator<Item = PathBuf> {
        self.sockets.iter().filter_map(|found| match self.kind {
            Kind::Vhost => Some(PathBuf::from(found)),
            Kind::Device => None,
            Kind::Nbd => match NbdAddress::of_uri(found) {
                Some(NbdAddress::Unix(path)) => Some(path),
                _ => None,
            },
        })
    }

    /// Whether its clients connect to this unix socket.
    pub(crate) fn listens_at(&self, socket: &Path) -> bool {
        self.unix_sockets().any(|found| found == socket)
    }
}

/// Reads the status files of all kinds.
///
/// # Errors
/// As [`read_all`].
pub(crate) fn read_every(runtime_dir: &Path) -> anyhow::Result<Vec<ExportStatus>> {
    let mut found = Vec::new();
    for kind in [Kind::Nbd, Kind::Vhost, Kind::Device] {
        found.extend(read_all(runtime_dir, kind)?);
    }
    Ok(found)
}

/// Reads all status files of a kind, sorted by volume name. If the directory does not exist, there
/// are no exports.
///
/// # Errors
/// If the directory exists but can not be read.
pub(crate) fn read_all(runtime_dir: &Path, kind: Kind) -> anyhow::Result<Vec<ExportStatus>> {
    let dir = status::dir(runtime_dir);
    let entries = match std::fs::read_dir(&dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        result => {
            result.with_context(|| format!("can not read status files: path={}", dir.display()))?
        }
    };

    let mut found = Vec::new();
    for entry in entries {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "json") {
            found.extend(read_file(path, kind));
        }
    }

    found.sort_by(|a, b| a.volume.cmp(&b.volume));
    Ok(found)
}

/// One export, also if it is dead. Cheap enough for polling on a host with hundreds.
pub(crate) fn read(runtime_dir: &Path, kind: Kind, volume: &str) -> Option<ExportStatus> {
    read_file(status::path(runtime_dir, kind, volume), kind)
}

fn read_file(path: PathBuf, kind: Kind) -> Option<ExportStatus> {
    // The file is gone if its nebd has ended.
    let file = open(&path).ok()?;
    let text = std::io::read_to_string((&file).take(FILE_BYTES_MAX)).unwrap_or_default();
    if text.is_empty() {
        return None;
    }

    let parsed = serde_json::from_str::<ExportStatus>(&text).inspect_err(|error| {
        tracing::warn!(path = %path.display(), %error, "status file is skipped");
    });
    let mut status = parsed.ok().filter(|status| status.kind == kind)?;
    status.alive = is_locked(&file);
    if !status.alive {
        status.content.state = "dead".into();
    }
    Some(ExportStatus { file: path, ..status })
}

/// The record of an export that was started with `--migrate`.
pub(crate) fn turn_path(runtime_dir: &Path, kind: Kind, volume: &str) -> PathBuf {
    record::migration_path(&path(runtime_dir, kind, volume))
}

/// Where an export's record may lie. The first file that exists counts.
fn record_paths(runtime_dir: &Path, kind: Kind, volume: &str) -> Vec<PathBuf> {
    let status_file = path(runtime_dir, kind, volume);
    let mut paths = Vec::from(record::paths(&status_file));
    if kind == Kind::Nbd {
        paths.extend(record::durable_path(&status_file));
    }
    paths
}

/// Whether the export's record says that it has a client, or that the end of a nebd has cut one off
/// which may return. `None` if there is no record that tells.
pub(crate) fn expects_clients(runtime_dir: &Path, kind: Kind, volume: &str) -> Option<bool> {
    let paths = record_paths(runtime_dir, kind, volume);
    let found = paths.iter().find_map(|path| open(path).and_then(Record::read).ok().flatten());
    Some(found?.details?.has_clients)
}

/// Removes the record from which the next nebd would resume the export's session. No nebd may run
/// for the export.
///
/// # Errors
/// Those of the file system.
pub(crate) fn forget_session(runtime_dir: &Path, kind: Kind, volume: &str) -> anyhow::Result<()> {
    use std::io::ErrorKind::{InvalidFilename, NotFound};
    for path in record_paths(runtime_dir, kind, volume) {
        match links::remove_file(&path) {
            Err(error) if matches!(error.kind(), NotFound | InvalidFilename) => {}
            outcome => outcome.with_context(|| {
                format!("cannot remove the record of an export: path={}", path.display())
            })?,
        }
    }
    Ok(())
}

/// Whether a nebd has locked the status file of an export that does not serve yet, because it waits
/// for its gateway or for the volume.
pub(crate) fn is_starting(runtime_dir: &Path, kind: Kind, volume: &str) -> bool {
    open(&path(runtime_dir, kind, volume))
        .is_ok_and(|file| file.metadata().is_ok_and(|status| status.len() == 0) && is_locked(&file))
}

/// Removes the status file of a killed nebd, unless another one uses it by now.
///
/// # Errors
/// Those of the file system.
pub(crate) fn forget(export: &ExportStatus) -> std::io::Result<()> {
    let removed = match open(&export.file) {
        Ok(file) if is_locked(&file) => Ok(()),
        Ok(_) => links::remove_file(&export.file),
        Err(error) => Err(error),
    };
    removed.or_else(
        |error| if error.kind() == std::io::ErrorKind::NotFound { Ok(()) } else { Err(error) },
    )
}

/// Every nebd may write to the directory, so this follows no link and waits for no pipe.
fn open(path: &Path) -> std::io::Result<File> {
    links::open(File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK), path)
}

/// Whether the kernel confirms that the process which the file names has locked it. A block
/// device's file names its supervisor instead.
pub(crate) fn names_its_holder(export: &ExportStatus) -> bool {
    let Ok(file) = export.file.symlink_metadata() else { return false };
    // Without the device, for which btrfs and overlayfs have two numbers.
    let (pid, inode) = (export.pid.to_string(), format!(":{}", file.ino()));
    let is_its_lock = |line: &str| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let [_, "FLOCK", _, "WRITE", holder, at, ..] = fields[..] else { return false };
        holder == pid && at.ends_with(&inode)
    };
    (0..LOCK_SEARCHES).any(|_| {
        std::fs::read_to_string("/proc/locks").is_ok_and(|locks| locks.lines().any(is_its_lock))
    })
}

/// Whether the nebd that wrote the file is running. Its process id is not enough, because ids are
/// reused.
fn is_locked(file: &File) -> bool {
    flock(file, FlockOperation::NonBlockingLockShared) == Err(rustix::io::Errno::WOULDBLOCK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_living_and_dead_processes_are_read() {
        let dir = tempfile::tempdir().expect("temporary directory");
        assert_eq!(read_all(dir.path(), Kind::Nbd).expect("reads"), []);
        let nebd = dir.path().join("nebd");
        std::fs::create_dir(&nebd).expect("makes");
        let write = |name: &str, text: &str| std::fs::write(nebd.join(name), text).expect("writes");
        let file = |pid: u32, volume: &str| {
            let more = r#""sockets":["/s"],"version":"1","more":1"#;
            format!(r#"{{"kind":"nbd","pid":{pid},"volume":"{volume}",{more}}}"#)
        };
        write("b.json", &file(7, "b"));
        let locked = File::open(nebd.join("b.json")).expect("opens");
        flock(&locked, FlockOperation::NonBlockingLockExclusive).expect("locks");
        write("a.json", &file(u32::MAX, "a"));
        // The number belongs to another program by now.
        write("d.json", &file(std::process::id(), "d"));
        write("c.json", "{half");
        write("c.log", "no status");
        write("e.json", "");
        write("a.vhost.json", &file(7, "a").replace("nbd", "vhost"));
        let found = read_all(dir.path(), Kind::Nbd).expect("reads");
        assert_eq!(
            found.iter().map(|e| (e.volume.as_str(), e.alive)).collect::<Vec<_>>(),
            [("a", false), ("b", true), ("d", false)]
        );
        assert_eq!(
            found.iter().map(|e| e.state.as_str()).collect::<Vec<_>>(),
            ["dead", "serving", "dead"]
        );
        let devices = read_all(dir.path(), Kind::Vhost).expect("reads");
        assert_eq!(devices.iter().map(|e| e.volume.as_str()).collect::<Vec<_>>(), ["a"]);
    }
}
