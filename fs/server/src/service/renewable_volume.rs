//! The volume of a file system across the sessions of one assignment. The server opens the next
//! session to fence the epoch that it has lent.
//!
//! Requests do not wait for that. One that the old session loses is repeated in the new one. Its
//! copyset refuses the old attempt from then on (`no_late_duplicate`).

use crate::volume::{Lender, Room, Volume};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use spline_client::{MetaError, SessionOptions, VolumeWriter};
use spline_rpc::mds as pb;
use spline_types::space::SpacePriority;
use spline_types::{AssignmentId, ByteRange, Epoch, Era, Fault, Level, Replication, VolumeName};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::{Mutex, watch};

pub(super) struct RenewableVolume {
    current: watch::Sender<Arc<VolumeWriter>>,
    /// Held while the next session is opened. The present one may be lost to that.
    opening: Mutex<()>,
    has_left: AtomicBool,
    order: watch::Receiver<pb::FileSystemOrder>,
    holder: String,
}

impl RenewableVolume {
    pub(super) fn new(
        first: VolumeWriter,
        order: watch::Receiver<pb::FileSystemOrder>,
        holder: String,
    ) -> Self {
        let current = watch::Sender::new(Arc::new(first));
        Self { current, opening: Mutex::new(()), has_left: AtomicBool::new(false), order, holder }
    }

    pub(super) fn current(&self) -> Arc<VolumeWriter> {
        Arc::clone(&self.current.borrow())
    }

    /// Tells of each new session.
    pub(super) fn renewals(&self) -> watch::Receiver<Arc<VolumeWriter>> {
        self.current.subscribe()
    }

    /// Fails all requests from now on.
    pub(super) fn leave(&self) {
        self.has_left.store(true, Ordering::SeqCst);
        self.current().leave();
    }

    /// Makes a request in the present session, and again if only a renewal has ended that.
    pub(super) async fn in_session<T, F>(
        &self,
        request: impl Fn(Arc<VolumeWriter>) -> F,
    ) -> Result<T, Fault>
    where
        F: Future<Output = Result<T, Fault>>,
    {
        loop {
            let writer = self.current();
            let epoch = writer.epoch();
            match request(writer).await {
                Err(Fault::Fenced) => drop(self.opening.lock().await),
                result => return result,
            }
            if self.epoch() == epoch {
                return Err(Fault::Fenced);
            }
        }
    }

    async fn open_next(&self) -> Result<Arc<VolumeWriter>, Fault> {
        let _opening = self.opening.lock().await;
        let order = self.order.borrow().clone();
        let name: VolumeName = order.name.parse().map_err(|_| Fault::Internal)?;
        let assignment = Some(AssignmentId::new(order.assignment));
        let options = SessionOptions { assignment, ..SessionOptions::default() };

        let next =
            self.current().successor(&name, &self.holder, options).await.map_err(|error| {
                tracing::debug!(%name, %error, "the next session can not be opened");
                match error {
                    // It was renamed, and the order with the new name is on its way.
                    MetaError::NotFound { .. } => Fault::Internal,
                    error => error.fault(),
                }
            })?;

        let next = Arc::new(next);
        self.current.send_replace(Arc::clone(&next)).leave();
        if self.has_left.load(Ordering::SeqCst) {
            next.leave();
        }
        Ok(next)
    }
}

impl Volume for RenewableVolume {
    fn size(&self) -> u64 {
        self.current().geometry().size
    }

    fn read(&self, range: ByteRange) -> BoxFuture<'_, Result<Bytes, Fault>> {
        Box::pin(self.in_session(move |writer| async move { writer.read(range).await }))
    }

    fn write(
        &self,
        priority: SpacePriority,
        offset: u64,
        data: Bytes,
    ) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(self.in_session(move |writer| {
            let data = data.clone();
            async move { writer.write_with(priority, offset, data).await }
        }))
    }

    fn discard(&self, range: ByteRange) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(self.in_session(move |writer| async move {
            writer.discard_with(SpacePriority::Reserve, range).await
        }))
    }

    fn prove(&self) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(self.in_session(|writer| async move { writer.prove().await }))
    }

    fn room(&self) -> Option<Room> {
        let order = self.order.borrow();
        Some(Room { guests: order.room_bytes?, background: order.background_room_bytes })
    }

    fn level(&self) -> Level {
        Level::new(self.order.borrow().level)
    }

    fn lender(&self) -> Option<&dyn Lender> {
        Some(self)
    }
}

impl Lender for RenewableVolume {
    fn epoch(&self) -> Epoch {
        self.current.borrow().epoch()
    }

    fn allocate(&self, range: ByteRange) -> BoxFuture<'_, Result<Era, Fault>> {
        Box::pin(self.in_session(move |writer| async move { writer.allocate(range).await }))
    }

    fn note_write(&self, range: ByteRange, logged: &[Replication]) {
        self.current().note_lent_write(range, logged);
    }

    fn banned(&self) -> Vec<u32> {
        self.current().banned()
    }

    fn renew_epoch(&self) -> BoxFuture<'_, Result<Epoch, Fault>> {
        Box::pin(async {
            // A session that can not fence would leave a salvage without proof for the copysets
            // that this one has never changed.
            self.prove().await?;

            let next = self.open_next().await?;
            next.fence_off_older().await.map(|()| next.epoch())
        })
    }
}
