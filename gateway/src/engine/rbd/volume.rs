//! An RBD image that is served as a volume: its stage, its requests, and what happens when Ceph
//! blocklists its connection.
//!
//! Used by the engine. `one_writer`: nothing is sent before the image's lock is ours.
//! `no_late_duplicate`: a request is sent again only after Ceph refuses what is left of it, or
//! after it has ended.

use super::blocking_calls::{DroppedApart, apart};
use super::connections::{self, Connection, Connections, OpenImage};
use super::exclusive_lock::Holder;
use super::session_record::{Record, State};
use super::takeover::Takeover;
use super::takeover_notes;
use crate::engine::buffer::BufferPool;
use crate::engine::doorbell::Doorbell;
use crate::engine::{EngineAnswer, EngineStatus, EngineTraits, OpenError};
use bytes::Bytes;
use futures_util::FutureExt;
use spline_link::extents::EXTENTS_MAX;
use spline_rbd::{Errno, ImageName, Op, RbdError};
use spline_types::{
    BlockOp, BlockRequest, ByteRange, Extent, Fault, Invalid, MoveRecord, OnUnavailable,
    Unavailable, VolumeName,
};
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::{error, info, warn};

/// Pause between two attempts to get an image back.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// Status requests of an image that run at the same time. Each needs a thread.
const STATUS_MAX: usize = 4;

/// Bytes of a permit for data.
const UNIT: u64 = 4096;

/// An open image that may be dropped anywhere.
pub(super) type Shared = Arc<DroppedApart<OpenImage>>;

/// How far the volume is.
#[derive(Clone)]
pub(super) enum Stage {
    /// Open, but an earlier process of this gateway still has the lock.
    Adopted(Shared),
    /// Requests wait until the lock is ours.
    Taking,
    /// Requests are served.
    Serving(Shared),
    /// Another client has the image.
    Lost,
    /// Given back.
    Ended,
}

pub(super) struct Volume {
    pub(super) name: VolumeName,
    pub(super) at: ImageName,
    pub(super) connections: Arc<Connections>,
    pub(super) holder: Arc<Holder>,
    pub(super) traits: EngineTraits,
    /// What this session has stored with the image. `None` if it only reads.
    pub(super) record: Option<Record>,
    /// The source of a migration has the image.
    pub(super) waits: bool,
    pub(super) buffers: BufferPool,
    /// Bytes that guests see; never decreases.
    pub(super) size: AtomicU64,
    /// Bytes of the image.
    pub(super) length: AtomicU64,
    pub(super) status: watch::Sender<EngineStatus>,
    pub(super) move_record: watch::Sender<MoveRecord>,
    pub(super) stage: watch::Sender<Stage>,
    /// Attempts to take the image or to hand it over, one at a time.
    pub(super) taking: TaskTracker,
    /// Room for the data of running requests, in units of [`UNIT`]. Requests whose callers have
    /// gone still need theirs.
    pub(super) room: Arc<Semaphore>,
    /// The handover to the next process is committed.
    pub(super) left: AtomicBool,
    /// Threads for status requests, and for reads past the cache.
    pub(super) block_statuses: Arc<Semaphore>,
    /// Held while Ceph is asked who has the image.
    pub(super) verifying: Arc<Semaphore>,
}

impl Volume {
    pub(super) fn block_statuses() -> Arc<Semaphore> {
        Arc::new(Semaphore::new(STATUS_MAX))
    }

    /// Room for the data of requests in flight, and for as much again of requests that were given
    /// up.
    pub(super) fn room(inflight_bytes: u64) -> Arc<Semaphore> {
        Arc::new(Semaphore::new((2 * inflight_bytes / UNIT) as usize))
    }

    /// Notices new sizes, and destinations that ask for the image, until the image is dropped.
    pub(super) fn attend(self: &Arc<Self>, opened: &Shared) {
        match opened.image.changed().try_clone_to_owned().and_then(Doorbell::new) {
            Ok(changed) => drop(tokio::spawn(
                look(changed, Arc::downgrade(opened), Arc::downgrade(self)).boxed(),
            )),
            Err(error) => {
                error!(
                    volume = %self.name,
                    %error,
                    "no file descriptor left, raise the limit on open files (LimitNOFILE)"
                );
            }
        }
    }

    /// Executes a request. Its data stays in memory of this process until librbd is done with
    /// it.
    pub(super) async fn execute(
        self: Arc<Self>,
        request: BlockRequest,
        payload: Bytes,
    ) -> Result<EngineAnswer, Fault> {
        let limit = match self.traits.on_unavailable {
            OnUnavailable::Wait => return self.execute_with_retries(request, payload).await,
            OnUnavailable::FailAfter(limit) => limit,
        };
        // librbd can not take a request back. Later ones to the same range follow it.
        let done = tokio::time::timeout(limit, self.execute_with_retries(request, payload)).await;
        done.unwrap_or(Err(Fault::Unavailable(Unavailable::Unreachable)))
    }

    async fn execute_with_retries(
        self: &Arc<Self>,
        request: BlockRequest,
        payload: Bytes,
    ) -> Result<EngineAnswer, Fault> {
        loop {
            let opened = self.serving().await?;
            // Counted before the check, so that either the end of the session waits for this
            // request, or the request sees the end.
            let running = self.running(&opened, &request).await;
            if opened.running.is_closed() {
                return Err(Fault::Fenced);
            }
            let ended = opened
                .blocklisted
                .run_until_cancelled(self.once(running, &request, &payload))
                .await;
            match ended.unwrap_or(Err(Errno::SHUTDOWN)) {
                Ok(answer) => return Ok(answer),
                Err(errno) if self.left.load(Ordering::Acquire) => {
                    if errno == Errno::SHUTDOWN {
                        opened.blocklisted.cancel();
                    }
                    return Err(Fault::Fenced);
                }
                // Somebody has taken an image away from this client, perhaps another one.
                Err(Errno::SHUTDOWN) => self.take_back(&opened),
                Err(Errno::ROFS) => {
                    self.lose();
                    return Err(Fault::Fenced);
                }
                Err(errno) => return Err(self.fault(&request, errno)),
            }
        }
    }

    /// Whether Ceph keeps other clients from writing the image.
    pub(super) fn has_lock(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.state == State::Locked)
    }

    /// Whether the image that this volume waits for is known to have gone to a third gateway.
    /// Blocks.
    pub(super) fn waits_in_vain(&self, opened: &OpenImage) -> bool {
        let takeover = Takeover {
            holder: &self.holder,
            opened,
            volume: &self.name,
            seen: Some(self.traits.epoch),
        };
        self.waits && matches!(takeover.source(), Err(OpenError::Held(_)))
    }

    /// Waits until the lock is ours.
    pub(super) async fn serving(&self) -> Result<Shared, Fault> {
        if let Stage::Serving(opened) = &*self.stage.borrow() {
            return Ok(Arc::clone(opened));
        }
        let mut stage = self.stage.subscribe();
        loop {
            match &*stage.borrow_and_update() {
                Stage::Serving(opened) => return Ok(Arc::clone(opened)),
                Stage::Lost | Stage::Ended => return Err(Fault::Fenced),
                Stage::Adopted(_) | Stage::Taking => {}
            }
            // The sender belongs to the volume.
            stage.changed().await.map_err(|_| Fault::Fenced)?;
        }
    }

    /// Waits for room for the request's data.
    async fn running(&self, opened: &Shared, request: &BlockRequest) -> RunningRequest {
        let bytes = if request.op.carries_data() { request.range.length() } else { 0 };
        let room = Arc::clone(&self.room).acquire_many_owned(bytes.div_ceil(UNIT) as u32);
        // Never closed.
        let room = room.await.ok();
        RunningRequest { _token: opened.running.token(), _room: room, opened: Arc::clone(opened) }
    }

    async fn once(
        &self,
        running: RunningRequest,
        request: &BlockRequest,
        payload: &Bytes,
    ) -> Result<EngineAnswer, Errno> {
        let range = request.range;
        let opened = Arc::clone(&running.opened);
        if request.op.modifies() && range.end() > self.length.load(Ordering::Acquire) {
            // The image has shrunk, and librbd would execute a part.
            return Err(Errno::INVAL);
        }

        match request.op {
            BlockOp::Read if self.waits && self.traits.volatile_cache => {
                return self.read_past_cache(running, range).await;
            }
            BlockOp::Read => return self.read(running, range).await,
            BlockOp::Status => return self.block_status(running, range).await,
            BlockOp::Cache => {}
            BlockOp::Write if !range.is_empty() => {
                let bytes = payload.clone();
                done(|tell| opened.image.write(range.offset(), bytes, running.ends(tell))).await?;
            }
            BlockOp::Flush if self.traits.volatile_cache => {
                Self::request(running, Op::Flush, range).await?
            }
            BlockOp::WriteZeroes { no_hole: true, fast: true } => return Err(Errno::OPNOTSUPP),
            // Ceph's own discard ignores small ranges, and guests would read old data there.
            BlockOp::Discard | BlockOp::WriteZeroes { .. } if !range.is_empty() => {
                let allocated = matches!(request.op, BlockOp::WriteZeroes { no_hole: true, .. });
                Self::request(running, Op::WriteZeroes { allocated }, range).await?;
            }
            BlockOp::Write | BlockOp::Flush | BlockOp::Discard | BlockOp::WriteZeroes { .. } => {}
        }

        if request.fua && request.op.modifies() && self.traits.volatile_cache {
            let flush = BlockRequest { op: BlockOp::Flush, ..*request };
            Self::request(self.running(&opened, &flush).await, Op::Flush, ByteRange::EMPTY).await?;
        }
        Ok(EngineAnswer::Done)
    }

    async fn request(running: RunningRequest, op: Op, range: ByteRange) -> Result<(), Errno> {
        let opened = Arc::clone(&running.opened);
        done(|tell| opened.image.request(op, range, running.ends(tell))).await.map(drop)
    }

    async fn read(&self, running: RunningRequest, range: ByteRange) -> Result<EngineAnswer, Errno> {
        let mut buffer = self.buffers.take(range.length() as usize);
        let mut read = 0;
        // After an image has shrunk, the missing part reads as zeros.
        if range.offset() < self.length.load(Ordering::Acquire) && !range.is_empty() {
            let (tell, hear) = oneshot::channel();
            let opened = Arc::clone(&running.opened);
            opened.image.read(range.offset(), buffer, move |result, buffer| {
                drop(running);
                // Nobody waits if the link has ended.
                let _ = tell.send((result, buffer));
            });
            let (result, filled) = hear.await.map_err(|_| Errno::SHUTDOWN)?;
            read = result? as usize;
            buffer = filled;
        }
        buffer.as_mut_slice()[read..].fill(0);
        Ok(EngineAnswer::Data(vec![buffer.freeze()]))
    }

    /// Opens the image for this read alone. A cache that the image's own options turn on can not be
    /// turned off, and does not see what the source writes.
    async fn read_past_cache(
        &self,
        running: RunningRequest,
        range: ByteRange,
    ) -> Result<EngineAnswer, Errno> {
        // Never closed.
        let permit = Arc::clone(&self.block_statuses).acquire_owned().await.ok();
        let at = self.at.clone();
        let open = move || {
            let opened = Arc::new(DroppedApart::new(running.opened.again(&at)?));
            Ok::<_, RbdError>((RunningRequest { opened, ..running }, permit))
        };
        let opened = apart(open, drop).await.map_err(|_| Errno::AGAIN)?;
        let (running, _permit) = opened.map_err(|error| error.errno().unwrap_or(Errno::IO))?;
        self.read(running, range).await
    }

    async fn block_status(
        &self,
        running: RunningRequest,
        range: ByteRange,
    ) -> Result<EngineAnswer, Errno> {
        // Never closed.
        let permit = Arc::clone(&self.block_statuses).acquire_owned().await.ok();
        let length = self.length.load(Ordering::Acquire);
        let there = range.end().min(length).saturating_sub(range.offset());
        let Some(there) = ByteRange::new(range.offset(), there).filter(|there| !there.is_empty())
        else {
            return Ok(EngineAnswer::Extents(vec![Extent {
                length: range.length(),
                hole: true,
                zero: true,
            }]));
        };
        let look = move || {
            let _permit = permit;
            running.opened.image.extents(there, EXTENTS_MAX)
        };
        let found = apart(look, drop).await;
        let extents =
            found.map_err(|_| Errno::AGAIN)?.map_err(|error| error.errno().unwrap_or(Errno::IO))?;
        Ok(EngineAnswer::Extents(extents))
    }

    fn fault(&self, request: &BlockRequest, errno: Errno) -> Fault {
        match errno {
            Errno::NOSPC | Errno::DQUOT => Fault::NoSpace,
            Errno::OPNOTSUPP => Fault::Unsupported,
            // The image has shrunk.
            Errno::INVAL if request.range.end() > self.length.load(Ordering::Acquire) => {
                Fault::Invalid(Invalid::PastEnd)
            }
            // Only if an operator has set a time limit in Ceph.
            Errno::TIMEDOUT | Errno::AGAIN => Fault::Unavailable(Unavailable::Unreachable),
            errno => {
                let (op, offset) = (request.op.name(), request.range.offset());
                error!(
                    volume = %self.name,
                    error = %errno,
                    op,
                    offset,
                    "request to an RBD image failed"
                );
                Fault::Internal
            }
        }
    }

    /// Takes the lock, which an earlier process of this gateway has given back. Does nothing if it
    /// is ours already.
    pub(super) fn take_adopted(self: &Arc<Self>) {
        let mut adopted = None;
        self.stage.send_if_modified(|stage| {
            if let Stage::Adopted(opened) = stage {
                adopted = Some(Arc::clone(opened));
                *stage = Stage::Taking;
            }
            adopted.is_some()
        });
        if adopted.is_none() {
            return;
        }
        let volume = Arc::clone(self);
        self.taking.spawn(async move { volume.take(adopted, None).await }.boxed());
    }

    /// Ceph refuses this client. If that was because of another image, the lock is still there, and
    /// a new client takes it. Requests wait.
    fn take_back(self: &Arc<Self>, failed: &Shared) {
        failed.blocklisted.cancel();
        if self.left.load(Ordering::Acquire) {
            return;
        }
        let is_first = self.stage.send_if_modified(|stage| match stage {
            Stage::Serving(now) if Arc::ptr_eq(now, failed) => {
                *stage = Stage::Taking;
                true
            }
            _ => false,
        });
        if !is_first {
            return;
        }
        warn!(
            volume = %self.name,
            client = failed.connection.address(),
            "Ceph has shut this client out, the image is opened again"
        );
        let volume = Arc::clone(self);
        let refused = Arc::clone(&failed.connection);
        self.taking.spawn(async move { volume.take(None, Some(refused)).await }.boxed());
    }

    /// Opens the image, unless it is open, and goes on with the session. Tries again until Ceph
    /// answers, or until the session has ended. `refused` is the connection that Ceph has
    /// blocklisted.
    async fn take(self: &Arc<Self>, mut opened: Option<Shared>, refused: Option<Arc<Connection>>) {
        loop {
            let volume = Arc::clone(self);
            let open = opened.take();
            let refused = refused.clone();
            let attempt = move || {
                refused.iter().for_each(|connection| volume.connections.retire(connection));
                let opened = match open {
                    Some(opened) => opened,
                    None => Arc::new(DroppedApart::new(
                        volume.connections.open(&volume.at, volume.record.is_none())?,
                    )),
                };
                let goes_on = match &volume.record {
                    Some(record) => volume.holder.go_on(&opened, volume.traits.identity, record)?,
                    None => true,
                };
                Ok::<_, RbdError>(goes_on.then_some(opened))
            };
            match apart(attempt, drop).await {
                Ok(Ok(Some(opened))) => return self.serve(opened).await,
                Ok(Ok(None)) => return self.lose(),
                Ok(Err(error)) => {
                    warn!(
                        volume = %self.name,
                        reason = %connections::refused(self.name.as_str(), &error),
                        "image can not be served yet"
                    );
                }
                Err(error) => warn!(volume = %self.name, %error, "image can not be served yet"),
            }
            if !matches!(*self.stage.borrow(), Stage::Taking) {
                return;
            }
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }

    /// Serves an image whose lock is ours.
    async fn serve(self: &Arc<Self>, opened: Shared) {
        self.attend(&opened);
        let is_served = self.stage.send_if_modified(|stage| {
            let is_awaited = matches!(stage, Stage::Taking);
            if is_awaited {
                *stage = Stage::Serving(Arc::clone(&opened));
            }
            is_awaited
        });
        if is_served {
            info!(volume = %self.name, client = opened.connection.address(), "image is served");
        } else {
            // The session has ended meanwhile.
            let volume = Arc::clone(self);
            // If there is no thread, dropping the image gives the lock back too.
            let _ = apart(move || volume.give_back(&opened), drop).await;
        }
    }

    /// Gives the image back. Blocks.
    pub(super) fn give_back(&self, opened: &OpenImage) {
        if let Some(record) = &self.record {
            self.holder.give_back(opened, &self.name, self.traits.identity, record);
            if self.move_record.borrow().redirect.is_some() {
                self.holder.mark_moved(opened, &self.name, record);
            }
        }
    }

    /// Ends the session for the destination of a migration. The lock is not noted as given back, so
    /// no later process of this gateway goes on with the session.
    async fn yield_to_destination(&self) {
        let Ok(opened) = self.serving().await else { return };

        let _taking = self.taking.token();
        let is_ours = self.stage.send_if_modified(|stage| {
            // After an upgrade, the destination asks the next process.
            let is_ours = matches!(stage, Stage::Serving(_)) && !self.left.load(Ordering::Acquire);
            if is_ours {
                self.status.send_modify(|now| now.lost = true);
                *stage = Stage::Lost;
            }
            is_ours
        });
        if !is_ours {
            return;
        }

        opened.drain().await;

        // The library flushes its cache first.
        let volume = self.name.clone();
        let unlock = move || match opened.image.unlock() {
            Ok(()) => info!(%volume, "image is handed over to the destination of a migration"),
            Err(error) => {
                warn!(%volume, %error, "image can not be handed over, the destination takes it")
            }
        };
        // If there is no thread, the destination takes it too.
        let _ = apart(unlock, drop).await;
    }

    /// Another client has the image: every later request fails.
    pub(super) fn lose(&self) {
        if self.left.load(Ordering::Acquire) {
            return;
        }
        let lost = self.status.send_if_modified(|now| !std::mem::replace(&mut now.lost, true));
        if lost {
            warn!(volume = %self.name, "another Ceph client has taken the image");
            self.stage.send_replace(Stage::Lost);
        }
    }

    /// Records the image's size, and reports growth.
    fn measured(&self, length: u64) {
        let before = self.length.swap(length, Ordering::AcqRel);
        let size = usable(length);
        if self.size.fetch_max(size, Ordering::AcqRel) < size {
            info!(volume = %self.name, size, "image has grown");
            self.status.send_modify(|now| now.size = now.size.max(size));
        } else if length < before {
            error!(
                volume = %self.name,
                size = length,
                volume_size = self.size.load(Ordering::Acquire),
                "image was shrunk while it is exported, guests read zeros for the missing part and \
                 can not write it"
            );
        }
    }
}

/// The part of an image that consists of whole sectors.
pub(super) const fn usable(length: u64) -> u64 {
    length - length % spline_types::BlockSize::B512.bytes() as u64
}

/// A request that librbd executes. Keeps its image open, also if its caller has gone.
struct RunningRequest {
    _token: TaskTrackerToken,
    _room: Option<OwnedSemaphorePermit>,
    opened: Shared,
}

impl RunningRequest {
    /// The call that ends the request and tells its result.
    fn ends(
        self,
        tell: oneshot::Sender<Result<u64, Errno>>,
    ) -> impl FnOnce(Result<u64, Errno>) + Send + 'static {
        move |result| {
            drop(self);
            // Nobody waits if the link has ended.
            let _ = tell.send(result);
        }
    }
}

async fn done(start: impl FnOnce(oneshot::Sender<Result<u64, Errno>>)) -> Result<u64, Errno> {
    let (tell, hear) = oneshot::channel();
    start(tell);
    hear.await.map_err(|_| Errno::SHUTDOWN)?
}

/// When an image has changed, looks at its size, and whether a destination asks for it.
async fn look(changed: Doorbell, image: Weak<DroppedApart<OpenImage>>, volume: Weak<Volume>) {
    while poll_fn(|cx| changed.poll(cx)).await.is_ok() {
        let (Some(opened), Some(volume)) = (image.upgrade(), volume.upgrade()) else { return };
        let open = Arc::clone(&opened);
        let changed = Arc::clone(&volume);
        let look = move || {
            changed.measured(open.image.size()?);
            // Unlike the size, this always asks Ceph, and so shows whether the connection is
            // blocklisted.
            Ok::<_, RbdError>(
                takeover_notes::is_asked(&open, changed.traits.epoch)? && changed.has_lock(),
            )
        };
        match apart(look, drop).await {
            Ok(Ok(true)) => volume.yield_to_destination().await,
            Ok(Ok(false)) => {}
            // Requests may not show it: librbd 16 does not end the uncopied writes that it refuses
            // itself.
            Ok(Err(error)) if error.errno() == Some(Errno::SHUTDOWN) => volume.take_back(&opened),
            Ok(Err(error)) => {
                warn!(volume = %volume.name, %error, "change of an image can not be read")
            }
            Err(error) => {
                warn!(volume = %volume.name, %error, "change of an image can not be read")
            }
        }
    }
}
