//! Copies what is allocated, once from the start of a volume to its end. So a move ends however
//! fast its guest writes.

use super::report::Report;
use crate::engine::{Engine, EngineAnswer};
use crate::session::repeater::{CopyError, Repeater, ZERO, at_destination, request};
use bytes::Bytes;
use futures_util::FutureExt;
use prometheus_client::metrics::counter::Counter;
use spline_types::limits::CHUNK_PART_BYTES;
use spline_types::{BlockOp, ByteRange, Fault};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// Bytes of one request, and how many run at once.
const PIECE_BYTES: u64 = 1 << 20;
const DEPTH: usize = 16;
/// Bytes whose allocation is asked for at once. Guests' writes are repeated that far ahead of the
/// copy, so the window only grows over holes.
const WINDOW_MIN: u64 = 32 << 20;
const WINDOW_MAX: u64 = 4 << 30;
/// Smaller holes are copied too: the cluster writes whole parts fastest.
const GRAIN_BYTES: u64 = CHUNK_PART_BYTES as u64;
/// Bytes after which the copy rests, if a guest has sent a request meanwhile.
const BATCH_BYTES: u64 = 4 << 20;
/// A batch that took longer has met a fault, which says nothing about the load.
const REST_MAX: Duration = Duration::from_secs(1);
/// For how much lost time the rate makes up, because timers are late.
const RATE_SLACK: Duration = Duration::from_millis(20);
/// Longest time for counting a source's data. The caller waits for 30 s, also for the open.
const COUNT_LIMIT: Duration = Duration::from_secs(10);

/// The allocation of a window.
#[derive(PartialEq, Eq, Debug)]
struct Allocation {
    /// What may be other than zeros, in order.
    data: Vec<Range<u64>>,
    /// How far the answer has reached.
    end: u64,
}

impl Allocation {
    /// `None` if the answer does not fit the window.
    fn of(window: ByteRange, answer: EngineAnswer) -> Option<Self> {
        let EngineAnswer::Extents(extents) = answer else { return None };
        let mut data: Vec<Range<u64>> = Vec::new();
        let mut at = window.offset();

        for extent in extents {
            let start = (at - at % GRAIN_BYTES).max(window.offset());
            at = at.checked_add(extent.length).filter(|end| *end <= window.end())?;
            let end = at.next_multiple_of(GRAIN_BYTES).min(window.end());
            match data.last_mut() {
                _ if extent.zero => {}
                Some(last) if last.end >= start => last.end = end,
                _ => data.push(start..end),
            }
        }

        let end = data.last().map_or(at, |last| last.end.max(at));
        (end > window.offset()).then_some(Self { data, end })
    }
}

/// At most `most` bytes from the start of a range; `None` if it is empty.
fn head(range: Range<u64>, most: u64) -> Option<ByteRange> {
    let length = range.end.saturating_sub(range.start).min(most);
    ByteRange::new(range.start, length).filter(|_| length > 0)
}

/// The first ranges of the destination within `rest` that may have data. Shortens `rest`.
pub(super) async fn next_data(
    destination: &dyn Engine,
    rest: &mut Range<u64>,
) -> Result<Vec<ByteRange>, CopyError> {
    while let Some(window) = head(rest.clone(), WINDOW_MAX / 4) {
        let answer = at_destination(destination, BlockOp::Status, window, Bytes::new()).await?;
        let found =
            Allocation::of(window, answer).ok_or(CopyError::Destination(Fault::Internal))?;
        rest.start = found.end;
        if !found.data.is_empty() {
            return Ok(found.data.into_iter().filter_map(|it| head(it, u64::MAX)).collect());
        }
    }
    Ok(Vec::new())
}

/// Makes a destination read as zeros, which gives its space back.
pub(super) async fn wipe(destination: &dyn Engine) -> Result<(), CopyError> {
    let mut rest = 0..destination.geometry().size;
    while !rest.is_empty() {
        for range in next_data(destination, &mut rest).await? {
            at_destination(destination, ZERO, range, Bytes::new()).await?;
        }
    }
    Ok(())
}

/// The bytes that a copy of the source has to read. If counting fails or takes too long, those
/// that were found until then.
pub(super) async fn allocated_bytes(source: &dyn Engine) -> u64 {
    let (mut rest, mut bytes) = (0..source.geometry().size, 0);
    let give_up_at = Instant::now() + COUNT_LIMIT;

    while let Some(window) = head(rest.clone(), WINDOW_MAX / 4) {
        let asked = source.execute(request(BlockOp::Status, window), Bytes::new());
        let Ok(Ok(answer)) = tokio::time::timeout_at(give_up_at, asked).await else { break };
        let Some(Allocation { data, end }) = Allocation::of(window, answer) else { break };
        bytes += data.iter().map(|range| range.end - range.start).sum::<u64>();
        rest.start = end;
    }
    bytes
}

/// Copies the source to a destination that reads as zeros.
pub(super) async fn copy(
    repeater: &Arc<Repeater>,
    report: &watch::Sender<Report>,
    copied: &Counter,
) -> Result<(), CopyError> {
    let size = report.borrow().size_bytes;
    let mut pieces = Pieces { repeater, running: JoinSet::new(), batch_bytes: 0 };
    let (mut at, mut window_bytes) = (0, WINDOW_MIN);
    let mut paid_until = Instant::now();

    while let Some(window) = head(at..size, window_bytes) {
        repeater.advance(window.end());
        let answer = repeater.source.execute(request(BlockOp::Status, window), Bytes::new()).await;
        let found = answer.and_then(|it| Allocation::of(window, it).ok_or(Fault::Internal));
        let Allocation { data, end } = found.map_err(CopyError::Source)?;
        window_bytes = if data.is_empty() { WINDOW_MAX.min(2 * window_bytes) } else { WINDOW_MIN };

        for mut rest in data {
            while let Some(piece) = head(rest.clone(), PIECE_BYTES - rest.start % PIECE_BYTES) {
                paid_until = pay(report, paid_until, piece.length()).await;
                pieces.begin(piece).await?;
                rest.start = piece.end();
                copied.inc_by(piece.length());
                report.send_modify(|report| {
                    report.done_bytes = piece.end();
                    report.copied_bytes += piece.length();
                });
            }
        }
        at = end;
        report.send_modify(|report| report.done_bytes = end);
    }
    pieces.until_at_most(0).await
}

/// Waits until the rate, which may change meanwhile, allows `bytes` more. Returns that time.
async fn pay(report: &watch::Sender<Report>, paid_until: Instant, bytes: u64) -> Instant {
    let paid_until = paid_until.max(Instant::now() - RATE_SLACK);
    let mut changes = report.subscribe();
    loop {
        let rate = changes.borrow_and_update().rate;
        let nanos = (bytes * 1_000_000_000).checked_div(rate).unwrap_or(0);
        let due = paid_until + Duration::from_nanos(nanos);
        if due <= Instant::now() || tokio::time::timeout_at(due, changes.changed()).await.is_err() {
            return due;
        }
    }
}

/// The pieces that are being copied.
struct Pieces<'a> {
    repeater: &'a Arc<Repeater>,
    running: JoinSet<Result<(), CopyError>>,
    batch_bytes: u64,
}

impl Pieces<'_> {
    /// Beside a busy guest the copy waits for each batch, and then rests as long again.
    async fn begin(&mut self, piece: ByteRange) -> Result<(), CopyError> {
        if self.batch_bytes >= BATCH_BYTES {
            self.batch_bytes = 0;
            if self.repeater.take_use() {
                let begun = Instant::now();
                self.until_at_most(0).await?;
                sleep(begun.elapsed().min(REST_MAX)).await;
            }
        }
        self.batch_bytes += piece.length();
        self.until_at_most(DEPTH - 1).await?;

        let repeater = Arc::clone(self.repeater);
        self.running.spawn(
            async move { repeater.copy(piece).await.inspect_err(|error| repeater.fail(*error)) }
                .boxed(),
        );
        Ok(())
    }

    async fn until_at_most(&mut self, count: usize) -> Result<(), CopyError> {
        while self.running.len() > count
            && let Some(ended) = self.running.join_next().await
        {
            ended.map_err(|_| CopyError::Source(Fault::Internal))??;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
