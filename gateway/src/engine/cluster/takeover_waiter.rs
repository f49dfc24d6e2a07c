//! Serves reads of a volume of the cluster whose session another gateway has, until this one takes
//! it over.
//!
//! Called by the cluster engine for [`OpenMode::Wait`](crate::engine::OpenMode). Must not know: the
//! source, the takeover.

use super::{CLOSE_LIMIT, identity_of, lease_renewal, refused, traits_of};
use crate::engine::cluster::fanout::{self, Chunks, STATUS_BYTES_MAX, shortened};
use crate::engine::cluster::split::Span;
use crate::engine::{Engine, EngineAnswer, EngineStatus, EngineTraits, OpenError};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use spline_client::{SpanAnswer, Waiter};
use spline_types::{
    BlockOp, BlockRequest, ChunkId, ChunkOp, CopysetId, Epoch, Fault, Geometry, MoveRecord,
    SegmentIndex, VolumeLimits,
};
use std::mem::replace;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;

struct WaitingEngine {
    waiting: Arc<Waiting>,
    traits: EngineTraits,
}

/// What requests and renewals share.
struct Waiting {
    waiter: Waiter,
    status: watch::Sender<EngineStatus>,
    limits: watch::Sender<VolumeLimits>,
    /// This gateway ends the wait itself, so that is no loss.
    is_left: AtomicBool,
}

/// Makes the engine, and renews its lease until it ends.
pub(super) fn engine(waiter: Waiter, resumes: Option<Epoch>) -> Result<Arc<dyn Engine>, OpenError> {
    let known = waiter.known();
    // After an interrupted takeover the run is this gateway's, but the export's other links still
    // name the source's session.
    let run_since = known.run_since.min(resumes.unwrap_or(known.run_since));
    let traits = EngineTraits { run_since, ..traits_of(&known, identity_of(&known)?) };
    let status = watch::Sender::new(EngineStatus { size: known.geometry.size, lost: false });
    let limits = watch::Sender::new(known.limits);
    drop(known);
    let waiting = Arc::new(Waiting { waiter, status, limits, is_left: AtomicBool::new(false) });
    tokio::spawn(Arc::clone(&waiting).run().boxed());
    Ok(Arc::new(WaitingEngine { waiting, traits }))
}

impl Waiting {
    async fn run(self: Arc<Self>) {
        tokio::select! {
            () = self.waiter.keep_warm() => {}
            () = self.keep_renewing() => {}
        }
        self.publish();
    }

    async fn keep_renewing(&self) {
        loop {
            let period = lease_renewal::period(self.waiter.known().lease);
            tokio::time::sleep(period).await;
            if let Err(error) = self.waiter.renew().await {
                tracing::debug!(%error, "lease of a waiting export can not be renewed");
            }
            self.publish();
        }
    }

    /// Tells links and the throttle what the waiter has learned.
    fn publish(&self) {
        let known = self.waiter.known();
        let lost = self.waiter.is_over() && !self.is_left.load(Ordering::SeqCst);
        self.status.send_if_modified(|told| {
            let now = EngineStatus { size: known.geometry.size, lost: lost || told.lost };
            replace(told, now) != now
        });
        self.limits.send_if_modified(|told| replace(told, known.limits) != known.limits);
    }
}

impl Chunks for Waiter {
    fn allocated(&self, segment: SegmentIndex) -> Option<Arc<[CopysetId]>> {
        Self::allocated(self, segment)
    }

    async fn allocate(&self, _: SegmentIndex) -> Result<Arc<[CopysetId]>, Fault> {
        Err(Fault::ReadOnly)
    }

    /// Each request has located its segments before.
    async fn confirm(&self) -> Result<(), Fault> {
        Ok(())
    }

    async fn execute(
        &self,
        copyset: CopysetId,
        op: ChunkOp,
        span: Span,
        _: Bytes,
    ) -> Result<SpanAnswer, Fault> {
        let chunk = ChunkId { volume: self.known().volume, index: span.chunk };
        Self::execute(self, spline_client::Span { copyset, chunk, op, range: span.range }).await
    }
}

impl Engine for WaitingEngine {
    fn name(&self) -> &'static str {
        "cluster"
    }

    fn geometry(&self) -> Geometry {
        self.waiting.waiter.known().geometry
    }

    fn traits(&self) -> EngineTraits {
        self.traits
    }

    fn move_record(&self) -> MoveRecord {
        self.waiting.waiter.known().move_record.clone()
    }

    fn waits(&self) -> bool {
        true
    }

    /// A renewal names the volume, so it checks the name too.
    fn verify_ownership(&self, _: bool) -> BoxFuture<'_, Result<(), OpenError>> {
        Box::pin(async move {
            let renewed = self.waiting.waiter.renew().await;
            self.waiting.publish();
            if self.waiting.waiter.is_over() { Ok(()) } else { renewed.map_err(refused) }
        })
    }

    fn status(&self) -> watch::Receiver<EngineStatus> {
        self.waiting.status.subscribe()
    }

    fn limits(&self) -> watch::Receiver<VolumeLimits> {
        self.waiting.limits.subscribe()
    }

    fn execute(
        &self,
        request: BlockRequest,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<EngineAnswer, Fault>> {
        let waiting = Arc::clone(&self.waiting);
        Box::pin(async move {
            match request.op {
                BlockOp::Read | BlockOp::Status => {
                    waiting.waiter.locate(shortened(request.range, STATUS_BYTES_MAX)).await?;
                    fanout::execute(&waiting.waiter, request, payload).await
                }
                BlockOp::Flush | BlockOp::Cache => Ok(EngineAnswer::Done),
                BlockOp::Write | BlockOp::WriteZeroes { .. } | BlockOp::Discard => {
                    Err(Fault::ReadOnly)
                }
            }
        })
    }

    fn commit_handover(&self) {
        self.waiting.is_left.store(true, Ordering::SeqCst);
        self.waiting.waiter.leave();
    }

    fn release(&self) -> BoxFuture<'_, bool> {
        self.commit_handover();
        Box::pin(std::future::ready(true))
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.waiting.is_left.store(true, Ordering::SeqCst);
            let closed = tokio::time::timeout(CLOSE_LIMIT, self.waiting.waiter.close()).await;
            self.commit_handover();
            if !matches!(closed, Ok(Ok(()))) {
                let volume = &self.waiting.waiter.known().name;
                tracing::warn!(
                    %volume,
                    "metadata server can not be told that an export waits no more; its lease will \
                     run out"
                );
            }
        })
    }
}

impl Drop for WaitingEngine {
    fn drop(&mut self) {
        self.commit_handover();
    }
}
