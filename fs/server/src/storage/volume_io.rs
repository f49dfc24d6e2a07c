//! Requests to the volume. They run on the shared runtime, whichever thread waits for them.

use super::spans::whole_parts;
use crate::volume::{Lender, Room, Volume};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use spline_files::{Map, Receipt, Span};
use spline_tree::Piece;
use spline_types::space::SpacePriority;
use spline_types::{
    ByteRange, Epoch, Era, Fault, Invalid, Level, LogPosition, ReplicaId, Replication, Unavailable,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

/// Requests of one call that run at the same time.
pub(super) const PARALLEL: usize = 32;
/// Pause before a change is repeated that the cluster has refused.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Longest wait for the segments of a grant. The mount's writes wait too, and have another way.
const ALLOCATION_LIMIT: Duration = Duration::from_secs(1);
/// Longest wait for a new epoch and its fence. Several elections take less.
const RENEWAL_LIMIT: Duration = Duration::from_secs(20);

/// The way to one volume. Clones share it.
#[derive(Clone)]
pub(crate) struct VolumeIo {
    volume: Arc<dyn Volume>,
    runtime: Handle,
    end: CancellationToken,
    /// Why a change is being repeated.
    refusal: watch::Sender<Option<Fault>>,
    may_use_reserve: bool,
    reserve_writes: Arc<AtomicU64>,
}

impl VolumeIo {
    /// Must be called on the shared runtime.
    pub(crate) fn new(volume: Arc<dyn Volume>) -> Self {
        let (runtime, end) = (Handle::current(), CancellationToken::new());
        let (refusal, reserve_writes) = (watch::Sender::new(None), Arc::default());
        Self { volume, runtime, end, refusal, may_use_reserve: true, reserve_writes }
    }

    /// For writes that nobody has been promised.
    pub(super) fn without_reserve(self) -> Self {
        Self { may_use_reserve: false, ..self }
    }

    pub(super) fn room(&self) -> Option<Room> {
        self.volume.room()
    }

    pub(crate) fn level(&self) -> Level {
        self.volume.level()
    }

    /// Counts the writes that a full pool or tenant has refused, and that went to its reserve.
    pub(crate) fn reserve_writes(&self) -> u64 {
        self.reserve_writes.load(Ordering::Relaxed)
    }

    pub(crate) fn size(&self) -> u64 {
        self.volume.size()
    }

    pub(crate) fn refusal(&self) -> Option<Fault> {
        *self.refusal.borrow()
    }

    /// Waits until a change is refused.
    pub(super) async fn refused(self) -> Fault {
        let refusal = self.refusal.subscribe().wait_for(Option::is_some).await.map(|it| *it);
        refusal.ok().flatten().unwrap_or(Fault::Internal)
    }

    /// After the drop, all requests fail with `Fenced`, also those that wait.
    pub(crate) fn end_on_drop(&self) -> DropGuard {
        self.end.clone().drop_guard()
    }

    /// Whether the session is lost, or given up.
    pub(crate) fn has_ended(&self) -> bool {
        self.end.is_cancelled()
    }

    /// Begins work on the shared runtime, which goes on if the returned future is dropped.
    pub(crate) fn spawn<T: Send + 'static, F>(
        &self,
        work: impl FnOnce(Self) -> F,
    ) -> BoxFuture<'static, Result<T, Fault>>
    where
        F: Future<Output = Result<T, Fault>> + Send + 'static,
    {
        let task = self.runtime.spawn(work(self.clone()));
        Box::pin(async { task.await.unwrap_or(Err(Fault::Fenced)) })
    }

    /// As [`Self::spawn`], but the work ends when the returned future is dropped.
    pub(crate) fn run<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        work: F,
    ) -> impl Future<Output = Result<T, Fault>> + use<T, F> {
        let task = AbortOnDropHandle::new(self.runtime.spawn(work));
        async { task.await.map_err(|_| Fault::Fenced) }
    }

    /// As [`Self::spawn`], but blocks the thread, which must not be one of the shared runtime.
    pub(super) fn block_on<T: Send + 'static, F>(
        &self,
        work: impl FnOnce(Self) -> F,
    ) -> Result<T, Fault>
    where
        F: Future<Output = Result<T, Fault>> + Send + 'static,
    {
        let (done, result) = std::sync::mpsc::sync_channel(1);
        let work = work(self.clone());
        self.runtime.spawn(async move { done.send(work.await).is_ok() });
        result.recv().unwrap_or(Err(Fault::Fenced))
    }

    pub(crate) async fn prove(self) -> Result<(), Fault> {
        self.attempt(self.volume.prove()).await
    }

    /// `None` if mounts can not use the direct path.
    pub(crate) fn epoch(&self) -> Option<Epoch> {
        self.volume.lender().map(Lender::epoch)
    }

    pub(crate) async fn allocate(self, span: Span) -> Result<Era, Fault> {
        let lender = self.volume.lender().ok_or(Fault::Unsupported)?;
        within(ALLOCATION_LIMIT, self.attempt(lender.allocate(range_of(span)?))).await
    }

    pub(crate) async fn renew_epoch(self) -> Result<Epoch, Fault> {
        let lender = self.volume.lender().ok_or(Fault::Unsupported)?;
        within(RENEWAL_LIMIT, self.attempt(lender.renew_epoch())).await
    }

    pub(crate) fn banned(&self) -> Vec<u32> {
        self.volume.lender().map(Lender::banned).unwrap_or_default()
    }

    /// Notes it as evidence for a salvage. Returns false if a banned chunkserver has acknowledged
    /// it, because the volume may then lack its data.
    pub(crate) fn accept_direct_write(&self, map: &Map) -> bool {
        let (Some(lender), Ok(range)) = (self.volume.lender(), range_of(map.span)) else {
            return false;
        };
        let logged = map.receipts.iter().map(|it| Replication {
            answered: LogPosition { term: it.term, node: it.node, index: it.index },
            synced: it.synced,
        });
        lender.note_write(range, &Vec::from_iter(logged));

        // After the note. An inquiry follows the ban, so it sees every write that passes here.
        let banned = lender.banned();
        let leader = |receipt: &Receipt| ReplicaId::from_raw(receipt.node).chunkserver().get();
        !map.receipts.iter().any(|receipt| banned.contains(&leader(receipt)))
    }

    pub(super) async fn read(self, span: Span) -> Result<Bytes, Fault> {
        let range = range_of(span)?;
        loop {
            match self.attempt(self.volume.read(range)).await {
                Err(Fault::Unavailable(_)) => tokio::time::sleep(RETRY_PAUSE).await,
                Ok(data) if data.len() as u64 != span.length => return Err(Fault::Internal),
                result => return result,
            }
        }
    }

    pub(super) async fn write(self, pieces: Vec<Piece>) -> Result<(), Fault> {
        let io = &self;
        let write = |piece: Piece| io.repeat(move || io.write_once(piece.clone()));
        stream::iter(pieces).map(Ok).try_for_each_concurrent(PARALLEL, write).await
    }

    /// It asks as a guest first, because the refusal is the earliest news of a full pool.
    fn write_once(&self, Piece { address, data }: Piece) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(async move {
            let written = self.volume.write(SpacePriority::Guest, address, data.clone()).await;
            if written != Err(Fault::NoSpace) || !self.may_use_reserve {
                return written;
            }
            self.reserve_writes.fetch_add(1, Ordering::Relaxed);
            self.volume.write(SpacePriority::Reserve, address, data).await
        })
    }

    /// Returns the spans that were not refused for lack of space. Clearing less than a part may
    /// take space and returns none, so `only_parts` leaves that out.
    pub(super) async fn discard(
        self,
        spans: Vec<Span>,
        only_parts: bool,
    ) -> Result<Vec<Span>, Fault> {
        let discards = stream::iter(spans).map(|span| self.clone().discard_one(span, only_parts));
        let done: Vec<Option<Span>> = discards.buffered(PARALLEL).try_collect().await?;
        Ok(done.into_iter().flatten().collect())
    }

    async fn discard_one(self, span: Span, only_parts: bool) -> Result<Option<Span>, Fault> {
        let cleared = if only_parts { whole_parts(span) } else { Some(span) };
        let Some(cleared) = cleared else { return Ok(Some(span)) };

        let range = range_of(cleared)?;
        match self.attempt(self.volume.discard(range)).await {
            Ok(()) => Ok(Some(span)),
            Err(Fault::NoSpace) => Ok(None),
            Err(fault @ (Fault::Fenced | Fault::Invalid(_))) => Err(fault),
            // It may still take effect, so the blocks must not be used before it has an answer.
            Err(_) => {
                let io = &self;
                io.repeat(move || io.volume.discard(range)).await.map(|()| Some(span))
            }
        }
    }

    /// Mounts have been answered already, so a change can not fail: a fault is latency.
    async fn repeat<'a>(
        &'a self,
        change: impl Fn() -> BoxFuture<'a, Result<(), Fault>>,
    ) -> Result<(), Fault> {
        let mut was_refused = false;
        loop {
            match self.attempt(change()).await {
                Ok(()) => break,
                Err(fault @ (Fault::Fenced | Fault::Invalid(_))) => return Err(fault),
                Err(fault) => self.refusal.send_replace(Some(fault)),
            };
            was_refused = true;
            tokio::time::sleep(RETRY_PAUSE).await;
        }

        if was_refused {
            self.refusal.send_replace(None);
        }
        Ok(())
    }

    async fn attempt<T>(&self, request: BoxFuture<'_, Result<T, Fault>>) -> Result<T, Fault> {
        let result = self.end.run_until_cancelled(request).await.unwrap_or(Err(Fault::Fenced));
        if matches!(result, Err(Fault::Fenced)) {
            self.end.cancel();
        }
        result
    }
}

async fn within<T>(
    limit: Duration,
    request: impl Future<Output = Result<T, Fault>>,
) -> Result<T, Fault> {
    let ended = tokio::time::timeout(limit, request).await;
    ended.unwrap_or(Err(Fault::Unavailable(Unavailable::Unreachable)))
}

fn range_of(span: Span) -> Result<ByteRange, Fault> {
    ByteRange::new(span.address, span.length).ok_or(Fault::Invalid(Invalid::PastEnd))
}
