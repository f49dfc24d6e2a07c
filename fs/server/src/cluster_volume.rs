//! The cluster's snapshots as a [`Volume`]. Called by `service` and by the command line.
//! Must never know what the bytes mean.

use crate::storage;
use crate::volume::Volume;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use spline_client::SnapshotReader;
use spline_tree::CheckReport;
use spline_types::space::SpacePriority;
use spline_types::{ByteRange, Fault};
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

/// Checks the file system in a snapshot, and changes nothing. `progress` rises meanwhile.
///
/// # Errors
/// If the file system can not be read.
pub async fn check_snapshot(
    snapshot: SnapshotReader,
    progress: Arc<AtomicU64>,
) -> anyhow::Result<CheckReport> {
    Ok(storage::check(Arc::new(snapshot), progress).await?)
}

/// Whether a snapshot has the superblock of a file system.
///
/// # Errors
/// If the snapshot can not be read.
pub async fn has_superblock(snapshot: SnapshotReader) -> anyhow::Result<bool> {
    Ok(storage::is_formatted(Arc::new(snapshot)).await?)
}

impl Volume for SnapshotReader {
    fn size(&self) -> u64 {
        self.geometry().size
    }

    fn read(&self, range: ByteRange) -> BoxFuture<'_, Result<Bytes, Fault>> {
        Box::pin(self.read(range))
    }

    fn write(&self, _: SpacePriority, _: u64, _: Bytes) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(ready(Err(Fault::ReadOnly)))
    }

    fn discard(&self, _: ByteRange) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(ready(Err(Fault::ReadOnly)))
    }

    /// No session changes a snapshot.
    fn prove(&self) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(ready(Ok(())))
    }
}
