//! Keeps a record in a file that several hosts read and write. Everything here blocks.
//!
//! Must not know what a record means. NFS caches names, attributes and data. So a record is never
//! renamed or removed; it is opened with O_CREAT, which asks the server even if the name was
//! missing a moment ago; and it is changed under a lock, which empties the cache.

use super::ownership_record::{BYTES, Record};
use crate::engine::OpenError;
use crate::engine::file::descriptor::retried;
use rustix::fs::{Advice, FlockOperation, Mode, OFlags, fadvise, fchmod, flock, open};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

/// Longest wait for a record's lock, which others hold for one small write.
const LOCK_LIMIT: Duration = Duration::from_secs(2);
/// The gateways of other hosts may be other users of one group.
const MODE: Mode = Mode::from_raw_mode(0o660);

/// The file of one record.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Store(pub(super) PathBuf);

impl Store {
    /// Reads the record without its lock, which a host that dies would keep for a while. Only a
    /// hint; `None` if it fails.
    pub(super) fn peek(&self) -> Option<Record> {
        self.open(OFlags::RDONLY).and_then(|file| read(&file)).ok()?
    }

    /// Lets `change` see and change the record, as one step for all hosts. A change is durable when
    /// this returns.
    pub(super) fn change<T>(
        &self,
        change: impl FnOnce(&mut Option<Record>) -> T,
    ) -> Result<T, OpenError> {
        self.try_change(change).map_err(|error| {
            OpenError::Unavailable(format!(
                "can not use the record of a shared file: record={} error={error}; its directory \
                 must exist, be writable and support locks, see [[shared_files]] in the gateway's \
                 config",
                self.0.display()
            ))
        })
    }

    fn try_change<T>(&self, change: impl FnOnce(&mut Option<Record>) -> T) -> io::Result<T> {
        let file = self.open(OFlags::RDWR | OFlags::CREATE)?;
        retried(LOCK_LIMIT, || flock(&file, FlockOperation::NonBlockingLockExclusive))?;
        let before = read(&file)?;
        if let (None, Some(directory)) = (&before, self.0.parent()) {
            // Undoes the umask. Fails if another user has created the file, and has done this.
            let _ = fchmod(&file, MODE);
            spline_atomic_file::sync_directory(directory)?;
        }
        let mut record = before.clone();
        let result = change(&mut record);
        if let Some(record) = record.filter(|record| Some(record) != before.as_ref()) {
            file.write_all_at(&record.encode(), 0)?;
            file.sync_data()?;
        }
        Ok(result)
    }

    fn open(&self, access: OFlags) -> io::Result<File> {
        Ok(open(&self.0, access | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK, MODE)?
            .into())
    }
}

/// `None` if the file is empty.
fn read(file: &File) -> io::Result<Option<Record>> {
    // NFS 3 misses a change that leaves size and time as they were.
    fadvise(file, 0, None, Advice::DontNeed)?;
    let mut bytes = Vec::with_capacity(BYTES);
    file.take(BYTES as u64).read_to_end(&mut bytes)?;
    (!bytes.is_empty()).then(|| Record::decode(&bytes)).transpose().map_err(io::Error::other)
}
