//! Reads of cold data. They are answered from the downloads, and their data is copied into the
//! volume afterwards. So they need no space there, and do not wait for its disks.

use super::engine::Engine;
use super::tiering::{ReadStream, TierResult, WantedCopy};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use spline_backup::Urgency;
use spline_files::{Ino, MountId};
use spline_tree::{FileRange, ReadPlan, StoredExtent};
use std::ops::Range;
use std::sync::Arc;

/// Files whose reads are followed.
const STREAMS_MAX: usize = 64;
/// A read counts as the next one within this distance. The kernel sends several at once.
const STREAM_GAP_BYTES: u64 = 4 << 20;
/// A stream is downloaded ahead by so many times what it has read, up to a limit.
const AHEAD_FACTOR: u64 = 8;
const AHEAD_BYTES_MAX: u64 = 32 << 20;
/// Nothing more is downloaded ahead while so much is under way.
const RUNNING_BYTES_MAX: u64 = 48 << 20;
/// Copies that wait. Beyond that a read has outrun the volume, and its data stays cold.
const COPIES_MAX: usize = 4096;
const COPY_BYTES_MAX: u64 = 64 << 20;

/// Begins a read of hot and cold data. `asked_bytes` may reach beyond the end of the file.
pub(super) fn read(
    engine: &mut Engine,
    mount: MountId,
    ino: Ino,
    offset: u64,
    asked_bytes: u32,
    mut plan: ReadPlan,
) -> LocalBoxFuture<'static, TierResult<Bytes>> {
    let cold = std::mem::take(&mut plan.cold);
    if cold.is_empty() {
        let hot = engine.store.read(plan);
        return Box::pin(async { Ok(hot.await?) });
    }

    let (length, range) = (plan.length as usize, offset..offset + u64::from(plan.length));
    let cold_bytes: u64 = cold.iter().map(|it| it.extent.length()).sum();
    engine.opening.metrics.tier_read_bytes.inc_by(cold_bytes);
    let downloads = engine.tier.downloads.begin(&cold, Urgency::Awaited);
    let hot = (cold_bytes < length as u64).then(|| engine.store.read(plan));
    read_ahead(engine, ino, range.clone());
    want_copy(engine, FileRange::around(ino, range.start));
    want_copy(engine, FileRange::around(ino, range.end - 1));

    let asked = FileRange { ino, range: offset..offset + u64::from(asked_bytes) };
    let (waiting, metrics) =
        (engine.tier.waiting_reads(mount), Arc::clone(&engine.opening.metrics));
    let refusal = async move {
        waiting.until_refused(asked).await;
        metrics.tier_refused_reads.inc();
    };

    let folder = Arc::clone(&engine.tier.downloads.folder);
    Box::pin(async move {
        let parts = tokio::select! {
            biased;
            parts = downloads => parts.into_iter().collect::<Result<Vec<_>, _>>()?,
            error = folder.end_of_patience(refusal) => return Err(error.into()),
        };
        let mut data = match (hot, &parts[..]) {
            (None, [whole]) => return Ok(whole.clone()),
            (None, parts) => return Ok(parts.concat().into()),
            (Some(hot), _) => Vec::from(hot.await?),
        };

        for (StoredExtent { extent, .. }, part) in cold.iter().zip(parts) {
            data[(extent.start - offset) as usize..][..part.len()].copy_from_slice(&part);
        }
        Ok(data.into())
    })
}

/// What only the store has of a file's bytes.
pub(super) fn cold_extents(engine: &Engine, data: FileRange) -> TierResult<Vec<StoredExtent>> {
    let mut stored = engine.tree().tier().stored(data)?;
    stored.retain(|it| !it.extent.is_cached);
    Ok(stored)
}

fn read_ahead(engine: &mut Engine, ino: Ino, read: Range<u64>) {
    let streams = &mut engine.tier.streams;
    let follows =
        |it: &ReadStream| it.ino == ino && it.end.abs_diff(read.start) <= STREAM_GAP_BYTES;
    let known = streams.iter().position(follows).and_then(|at| streams.remove(at));
    let is_first = known.is_none();
    let mut stream =
        known.unwrap_or(ReadStream { ino, start: read.start, end: 0, ahead: read.end });
    stream.end = stream.end.max(read.end);

    let ahead_bytes = AHEAD_FACTOR.saturating_mul(stream.end.saturating_sub(stream.start));
    let range = stream.ahead.max(stream.end)..stream.end + ahead_bytes.min(AHEAD_BYTES_MAX);
    if !is_first && !range.is_empty() && engine.tier.downloads.running_bytes() < RUNNING_BYTES_MAX {
        stream.ahead = range.end;
        // The read that gets there reports a failure.
        let extents = cold_extents(engine, FileRange { ino, range }).unwrap_or_default();
        engine.tier.downloads.begin_ahead(&extents);
    }

    let streams = &mut engine.tier.streams;
    streams.push_back(stream);
    if streams.len() > STREAMS_MAX {
        streams.pop_front();
    }
}

fn want_copy(engine: &mut Engine, data: FileRange) {
    let copies = &engine.tier.copies;
    if engine.opening.is_snapshot
        || copies.len() >= COPIES_MAX
        || copies.iter().any(|copy| copy.data == data)
        || copies.iter().map(|copy| copy.cold_bytes).sum::<u64>() >= COPY_BYTES_MAX
    {
        return;
    }

    let extents = cold_extents(engine, data.clone()).unwrap_or_default();
    let cold_bytes = extents.iter().map(|it| it.extent.length()).sum();
    engine.tier.copies.push_back(WantedCopy { data, cold_bytes });
}
