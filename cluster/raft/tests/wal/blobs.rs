//! Blobs outside of the log, on the simulated disk. What nobody names any more is overwritten at
//! once, as if another had taken its place.

use spline_types::lock::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use spline_raft::wal::{RecoveredLogs, Wal, WalConfig, WalError};
use spline_raft::{Blob, BlobStore, LogCommand};

use crate::sim::{SimDisk, open};

/// Shorter payloads stay in the log.
const LEAST: usize = 1000;

/// Stores blobs in files of the simulated disk.
pub(crate) struct SimBlobStore {
    disk: SimDisk,
    next: AtomicU64,
    claimed: Mutex<BTreeSet<String>>,
}

struct SimBlob {
    disk: SimDisk,
    name: String,
    is_ended: AtomicBool,
}

impl Drop for SimBlob {
    fn drop(&mut self) {
        if self.is_ended.load(Ordering::SeqCst) {
            self.disk.forget(&self.name);
        }
    }
}

impl Blob for SimBlob {
    fn token(&self) -> Bytes {
        self.name.clone().into()
    }

    fn read(&self) -> io::Result<Bytes> {
        let image = self.disk.image();
        image
            .get(&self.name)
            .map(|bytes| bytes.clone().into())
            .ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    fn is_there(&self) -> bool {
        true
    }

    fn end(&self) {
        assert!(!self.is_ended.swap(true, Ordering::SeqCst), "ended twice: {}", self.name);
    }
}

impl SimBlobStore {
    fn stored(&self, name: String) -> Arc<dyn Blob> {
        Arc::new(SimBlob { disk: self.disk.clone(), name, is_ended: AtomicBool::new(false) })
    }
}

impl BlobStore for SimBlobStore {
    fn blob(&self, command: &LogCommand) -> Option<Range<usize>> {
        let bytes = command.payload.len();
        (bytes >= LEAST).then(|| 300..bytes - 200)
    }

    fn place<'a>(
        &'a self,
        parts: &'a [(&LogCommand, Range<usize>)],
    ) -> BoxFuture<'a, Vec<Option<Arc<dyn Blob>>>> {
        let place = |(command, range): &(&LogCommand, Range<usize>)| {
            let number = self.next.fetch_add(1, Ordering::SeqCst);
            let name = format!("blob-{number}");
            // Now and then there is no room.
            let is_stored = !number.is_multiple_of(7)
                && self.disk.store(&name, &command.payload[range.clone()]);
            is_stored.then(|| self.stored(name))
        };
        Box::pin(std::future::ready(parts.iter().map(place).collect()))
    }

    fn claim(&self, token: &[u8]) -> Arc<dyn Blob> {
        let name = String::from_utf8(token.to_vec()).unwrap();
        assert!(self.claimed.lock().insert(name.clone()), "claimed twice: {name}");
        self.stored(name)
    }
}

/// Opens the log with a blob store. Blobs that it does not claim are lost.
pub(crate) fn open_with_blobs(
    disk: &SimDisk,
    config: WalConfig,
) -> Result<(Wal, RecoveredLogs), WalError> {
    let (wal, recovered) = open(disk, config)?;
    let names: BTreeSet<String> = blob_of(disk);
    let next =
        names.iter().filter_map(|name| name.strip_prefix("blob-")?.parse::<u64>().ok()).max();
    let next = AtomicU64::new(next.map_or(1, |next| next + 1));
    let blob_store = Arc::new(SimBlobStore { disk: disk.clone(), next, claimed: Mutex::default() });
    wal.attach(blob_store.clone());
    let claimed = blob_store.claimed.lock();
    names.iter().filter(|name| !claimed.contains(*name)).for_each(|name| disk.forget(name));
    drop(claimed);
    Ok((wal, recovered))
}

/// The names of all blobs on the disk.
pub(crate) fn blob_of(disk: &SimDisk) -> BTreeSet<String> {
    disk.image().into_keys().filter(|name| name.starts_with("blob-")).collect()
}

/// Checks that a closed log has left only what its entries name.
pub(crate) fn check_nothing_is_left_over(disk: &SimDisk, config: WalConfig) {
    let before = blob_of(disk);
    let copy = SimDisk::new(disk.image());
    drop(open_with_blobs(&copy, config).unwrap());
    assert_eq!(blob_of(&copy), before, "blob without a name");
}
