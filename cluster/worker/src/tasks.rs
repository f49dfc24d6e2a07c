//! Flattens a clone, backs a snapshot up, or copies cold data, within the worker's rate limit.
//!
//! Called by `service`. Must not know attempts: each function may be dropped at any time, and may
//! run on two workers at once.

use crate::Shared;
use crate::rate_limiter::RateLimiter;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use spline_backup::{
    ColdData, ColdObject, Error, Job, ObjectFolder, Outcome, Progress, Source, Store,
};
use spline_client::{Flattener, SnapshotReader};
use spline_types::limits::CHUNK_BYTES;
use spline_types::{ByteRange, ChunkChanges, Era, Fault, Geometry};

/// Chunks that one flatten copies up at once: enough to keep the three copysets of a segment busy.
const CHUNKS_AT_ONCE: usize = 4;
/// Objects of a tier that one task copies at once. Each takes up to 16 MiB of memory, twice.
const OBJECTS_AT_ONCE: usize = 4;

/// Copies up all chunks. One that an earlier attempt has copied costs one request.
pub(crate) async fn flatten(
    shared: &Shared,
    clone: &Flattener,
    progress: &Progress,
) -> Result<(), Fault> {
    let chunks = clone.chunks();
    progress.add_total(chunks.len() as u64 * u64::from(CHUNK_BYTES));
    let copy_up = |chunk| async move {
        let sent = clone.copy_up(chunk).await?;
        progress.add_done(CHUNK_BYTES.into());
        progress.add_read(sent);
        progress.add_sent(sent);
        shared.metrics.flattened_bytes.inc_by(sent);
        shared.rate_limiter.take(sent).await;
        Ok(())
    };
    stream::iter(chunks).map(Ok).try_for_each_concurrent(CHUNKS_AT_ONCE, copy_up).await
}

/// Copies all objects of a backup to a tier, and returns their number. One that an earlier attempt
/// has copied costs one request.
pub(crate) async fn copy_tier(
    shared: &Shared,
    backup: &ObjectFolder,
    tier: &ObjectFolder,
    progress: &Progress,
) -> Result<u64, Error> {
    let objects = backup.list().await?.unwrap_or_default();
    let count = objects.len() as u64;
    progress.add_total(objects.iter().map(|object| object.stored_bytes()).sum());
    let copy = |object: ColdObject| async move {
        let sent = backup.copy_to(tier, object).await?;
        progress.add_done(object.stored_bytes());
        progress.add_read(sent);
        progress.add_sent(sent);
        shared.rate_limiter.take(sent).await;
        Ok::<_, Error>(())
    };
    stream::iter(objects).map(Ok).try_for_each_concurrent(OBJECTS_AT_ONCE, copy).await?;
    Ok(count)
}

/// Makes a backup, and closes the snapshot.
pub(crate) async fn back_up(
    shared: &Shared,
    snapshot: SnapshotReader,
    cold_data: Option<ColdData>,
    store: &Store,
    job: &Job,
    progress: &Progress,
) -> Result<Outcome, Error> {
    let source = RateLimitedSource { snapshot, cold_data, rate_limiter: &shared.rate_limiter };
    let outcome = store.back_up(job, &source, progress).await;
    source.snapshot.close().await;
    outcome
}

struct RateLimitedSource<'a> {
    snapshot: SnapshotReader,
    cold_data: Option<ColdData>,
    rate_limiter: &'a RateLimiter,
}

impl Source for RateLimitedSource<'_> {
    fn geometry(&self) -> Geometry {
        self.snapshot.geometry()
    }

    async fn changes(&self, since: Option<Era>) -> Result<Vec<ChunkChanges>, Fault> {
        self.snapshot.changes(since).await
    }

    async fn read(&self, range: ByteRange) -> Result<Bytes, Fault> {
        self.rate_limiter.take(range.length()).await;
        self.snapshot.read(range).await
    }

    fn cold_data(&self) -> Option<&ColdData> {
        self.cold_data.as_ref()
    }

    async fn pace(&self, bytes: u64) {
        self.rate_limiter.take(bytes).await;
    }
}
