//! Keeps the destination of a move equal to its source while guests write.
//!
//! The session passes each request through here, and the mover copies through here. A change that
//! ends before the *cursor* has passed its range is found by the copy. Any other is repeated at the
//! destination, in the background. It keeps its range locked until then, as the copy does, so
//! both volumes see one order. Guests get the answers of the source alone.

use crate::engine::range_locks::RangeLocks;
use crate::engine::{Engine, EngineAnswer};
use bytes::Bytes;
use prometheus_client::metrics::counter::Counter;
use spline_types::{BlockOp, BlockRequest, ByteRange, Fault, RequestId};
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Makes a range read as zeros. A discard need not.
pub(crate) const ZERO: BlockOp = BlockOp::WriteZeroes { no_hole: false, fast: false };
/// Longest wait of a guest for the destination: more than an election, less than guests tolerate.
pub(crate) const STALL_LIMIT: Duration = Duration::from_secs(10);
/// Longest wait for the destination while no guest waits for it.
pub(crate) const DESTINATION_LIMIT: Duration = Duration::from_mins(1);
/// Most changes that the destination may lag behind. Each counts once for this many bytes.
const BACKLOG_MAX: u32 = 128;
const BACKLOG_UNIT: usize = 256 << 10;

/// Why a move ends before its switch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum CopyError {
    #[error("a request to the source has failed: {0}")]
    Source(Fault),
    #[error("a request to the destination has failed: {0}")]
    Destination(Fault),
    #[error("the destination has not answered for {0:?}")]
    Silent(Duration),
    #[error("a guest's request has waited for {STALL_LIMIT:?}, so source or destination hangs")]
    Stalled,
    #[error("a nebd still had the file, and may have written it")]
    Bypassed,
    #[error("the move is over")]
    Over,
}

/// Repeats guests' changes of a move's source at its destination.
pub(crate) struct Repeater {
    pub(crate) source: Arc<dyn Engine>,
    destination: Arc<dyn Engine>,
    /// Bytes from the start of the volume.
    cursor: AtomicU64,
    locks: RangeLocks,
    backlog: Arc<Semaphore>,
    /// The changes for which no guest waits. Once it is closed, guests wait for both volumes.
    behind: TaskTracker,
    /// A guest has sent a request since the copy last asked.
    is_used: AtomicBool,
    error: OnceLock<CopyError>,
    failed: CancellationToken,
    repeated_bytes: Counter,
}

/// A request of the gateway itself.
pub(crate) const fn request(op: BlockOp, range: ByteRange) -> BlockRequest {
    BlockRequest { id: RequestId::new(0), op, range, fua: false }
}

/// Executes a request at the destination of a move. Also a repeated write takes space as background
/// work, because a refusal only ends the move.
pub(crate) async fn at_destination(
    destination: &dyn Engine,
    op: BlockOp,
    range: ByteRange,
    payload: Bytes,
) -> Result<EngineAnswer, CopyError> {
    let done = destination.execute_in_background(request(op, range), payload);
    let done = timeout(DESTINATION_LIMIT, done).await;
    done.map_err(|_| CopyError::Silent(DESTINATION_LIMIT))?.map_err(CopyError::Destination)
}

impl Repeater {
    pub(crate) fn new(
        source: Arc<dyn Engine>,
        destination: Arc<dyn Engine>,
        repeated_bytes: Counter,
    ) -> Self {
        Self {
            source,
            destination,
            cursor: AtomicU64::new(0),
            locks: RangeLocks::default(),
            backlog: Arc::new(Semaphore::new(BACKLOG_MAX as usize)),
            behind: TaskTracker::new(),
            is_used: AtomicBool::new(false),
            error: OnceLock::new(),
            failed: CancellationToken::new(),
            repeated_bytes,
        }
    }

    /// Executes the request of a guest.
    pub(crate) async fn execute(
        self: Arc<Self>,
        mut request: BlockRequest,
        payload: Bytes,
    ) -> Result<EngineAnswer, Fault> {
        self.is_used.store(true, Relaxed);
        if !request.op.modifies() {
            return self.source.execute(request, payload).await;
        }
        if request.op == BlockOp::Discard {
            request.op = ZERO;
        }

        let units = (payload.len().div_ceil(BACKLOG_UNIT) as u32).clamp(1, BACKLOG_MAX);
        let turn = async {
            let lock = self.locks.hold(request.range, true).await;
            (lock, Arc::clone(&self.backlog).acquire_many_owned(units).await)
        };
        let turn = self.for_guest(turn).await;
        let answer = self.source.execute(request, payload.clone()).await;

        match (&answer, turn) {
            (Ok(_), Some(turn)) => self.repeat(request, payload, turn).await,
            (Ok(_) | Err(Fault::Unsupported), _) => {}
            // Any part of it may have happened.
            (Err(fault), _) => self.fail(CopyError::Source(*fault)),
        }
        answer
    }

    /// Repeats the part of a change that lies before the cursor, and then drops `turn`.
    async fn repeat(
        self: &Arc<Self>,
        request: BlockRequest,
        mut payload: Bytes,
        turn: impl Send + 'static,
    ) {
        let offset = request.range.offset();
        let length = request.range.end().min(self.cursor.load(SeqCst)).saturating_sub(offset);
        let Some(range) = ByteRange::new(offset, length).filter(|_| length > 0) else { return };
        let op = if request.op == BlockOp::Write { BlockOp::Write } else { ZERO };
        payload.truncate(length as usize);
        self.repeated_bytes.inc_by(payload.len() as u64);

        let repeater = Arc::clone(self);
        let repeated = async move {
            let _turn = turn;
            let done = repeater.at_destination(op, range, payload);
            if let Some(Err(error)) = repeater.failed.run_until_cancelled(done).await {
                repeater.fail(error);
            }
        };
        if self.behind.is_closed() {
            self.for_guest(repeated).await;
        } else {
            self.behind.spawn(repeated);
        }
    }

    /// A wait of a guest. `None` if the move has failed, for example because this took too long.
    pub(crate) async fn for_guest<T>(&self, wait: impl Future<Output = T>) -> Option<T> {
        let done = self.failed.run_until_cancelled(timeout(STALL_LIMIT, wait)).await?;
        done.inspect_err(|_| self.fail(CopyError::Stalled)).ok()
    }

    pub(crate) async fn at_destination(
        &self,
        op: BlockOp,
        range: ByteRange,
        payload: Bytes,
    ) -> Result<EngineAnswer, CopyError> {
        at_destination(self.destination.as_ref(), op, range, payload).await
    }

    /// Repeats changes up to this offset. Only then may the copy ask what is allocated there.
    pub(crate) fn advance(&self, cursor: u64) {
        self.cursor.fetch_max(cursor, SeqCst);
    }

    /// Copies a range before the cursor. Zeros are left out: the destination has them already.
    pub(crate) async fn copy(&self, range: ByteRange) -> Result<(), CopyError> {
        let _lock = self.locks.hold(range, true).await;
        let read = self.source.execute(request(BlockOp::Read, range), Bytes::new()).await;
        let data = match read.map_err(CopyError::Source)? {
            EngineAnswer::Data(mut parts) if parts.len() == 1 => parts.remove(0),
            EngineAnswer::Data(parts) => parts.concat().into(),
            _ => Bytes::new(),
        };
        if data.len() as u64 != range.length() {
            return Err(CopyError::Source(Fault::Internal));
        }

        if data.chunks(4096).any(|block| *block != [0; 4096][..block.len()]) {
            self.at_destination(BlockOp::Write, range, data).await?;
        }
        Ok(())
    }

    /// Waits until the destination has every answered change, and keeps it so.
    pub(crate) async fn catch_up(&self) {
        self.behind.close();
        self.behind.wait().await;
    }

    /// Whether a guest has sent a request since the last call.
    pub(crate) fn take_use(&self) -> bool {
        self.is_used.swap(false, Relaxed)
    }

    /// Called when a nebd turns up that has kept the source's file.
    pub(crate) fn bypassed(&self) {
        if self.cursor.load(SeqCst) > 0 {
            self.fail(CopyError::Bypassed);
        }
    }

    /// Gives the destination up. Guests that wait for it go on.
    pub(crate) fn fail(&self, error: CopyError) {
        self.error.get_or_init(|| error);
        self.failed.cancel();
    }

    /// Checks that the destination has not been given up.
    pub(crate) fn ensure_intact(&self) -> Result<(), CopyError> {
        self.error.get().map_or(Ok(()), |error| Err(*error))
    }

    /// Waits until it is.
    pub(crate) async fn failure(&self) -> CopyError {
        self.failed.cancelled().await;
        self.ensure_intact().err().unwrap_or(CopyError::Over)
    }
}
