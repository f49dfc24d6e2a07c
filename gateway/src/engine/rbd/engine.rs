//! The [`Engine`] of an open image: passes requests to its [`Volume`], checks that the image is
//! still ours, and gives it back at the end.

use super::blocking_calls::apart;
use super::connections::refused;
use super::image_table::ImageEntry;
use super::volume::{Stage, Volume};
use super::{CLOSE_LIMIT, move_record};
use crate::engine::{Engine, EngineAnswer, EngineStatus, EngineTraits, HandoverState, OpenError};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use spline_rbd::{Errno, RbdError};
use spline_types::lock::Mutex;
use spline_types::{BlockRequest, BlockSize, Fault, Geometry, MoveRecord, VolumeLimits};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::timeout;

/// Longest wait for Ceph to tell who has an image.
const VERIFY_LIMIT: Duration = Duration::from_secs(5);
/// For how long a read-only export may read an image that another host has moved.
const STALE_MAX: Duration = Duration::from_secs(1);

/// Serves an RBD image as a volume.
pub(super) struct RbdEngine {
    pub(super) volume: Arc<Volume>,
    pub(super) limits: watch::Sender<VolumeLimits>,
    /// Removed when the image is closed.
    pub(super) entry: Mutex<Option<ImageEntry>>,
    /// When the image was last known not to have moved.
    pub(super) unmoved_at: tokio::sync::Mutex<Instant>,
}

impl RbdEngine {
    /// Waits for running requests and gives the image back. Returns false if this process may still
    /// take it.
    async fn end(&self) -> bool {
        let volume = &self.volume;
        let stage = volume.stage.send_replace(Stage::Ended);
        volume.taking.close();
        let mut entry = self.entry.lock().take();

        let opened = match stage {
            Stage::Serving(opened) => opened,
            // An attempt to take the image gives it back when it sees that the session has ended.
            // Until then nobody may open it here. A lost image may still be releasing its lock.
            Stage::Taking | Stage::Lost => {
                let (taking, entry) = (volume.taking.clone(), entry.take());
                let ended = tokio::spawn(async move {
                    taking.wait().await;
                    drop(entry);
                });
                return timeout(CLOSE_LIMIT, ended).await.is_ok();
            }
            // Dropping the image closes it.
            Stage::Adopted(_) | Stage::Ended => return true,
        };

        opened.drain().await;
        let volume = Arc::clone(volume);
        let give_back = move || {
            volume.give_back(&opened);
            drop(opened);
            drop(entry);
        };
        let given_back = timeout(CLOSE_LIMIT, apart(give_back, drop)).await;

        if !matches!(given_back, Ok(Ok(()))) {
            tracing::warn!(
                volume = %self.volume.name,
                "image is not given back yet, because Ceph does not answer"
            );
            return false;
        }
        true
    }
}

impl Engine for RbdEngine {
    fn name(&self) -> &'static str {
        "rbd"
    }

    fn geometry(&self) -> Geometry {
        Geometry { size: self.volume.size.load(Ordering::Acquire), block_size: BlockSize::B512 }
    }

    fn traits(&self) -> EngineTraits {
        self.volume.traits
    }

    fn waits(&self) -> bool {
        self.volume.waits
    }

    fn serve(&self) {
        self.volume.take_adopted();
    }

    fn verify_ownership(&self, by_name: bool) -> BoxFuture<'_, Result<(), OpenError>> {
        let volume = Arc::clone(&self.volume);
        Box::pin(async move {
            let again =
                |why: &str| OpenError::Unavailable(format!("{why}: volume={}", volume.name));
            let opened = match volume.stage.borrow().clone() {
                Stage::Serving(opened) => opened,
                Stage::Lost => return Ok(()),
                _ => return Err(again("the image is being reopened, try again")),
            };
            // A thread that hangs keeps the turn.
            let permit = timeout(VERIFY_LIMIT, Arc::clone(&volume.verifying).acquire_owned()).await;
            let permit = permit.map_err(|_| again("Ceph does not answer"))?;
            let has_lock = volume.has_lock();
            let asked = Arc::clone(&volume);
            let look = move || {
                let _permit = permit;
                let owner = if has_lock { opened.image.owner()? } else { None };
                let is_ours =
                    !has_lock || owner.is_some_and(|owner| owner.0 == opened.connection.address());
                Ok::<_, RbdError>((is_ours && !asked.waits_in_vain(&opened), opened.image.name()?))
            };
            let found = timeout(VERIFY_LIMIT, apart(look, drop)).await;
            let found = found.map_err(|_| again("Ceph does not answer"))??;
            match found {
                // The next request opens the image again.
                Err(error) if error.errno() == Some(Errno::SHUTDOWN) => Ok(()),
                Err(error) => Err(refused(volume.name.as_str(), &error)),
                Ok((false, _)) => {
                    volume.lose();
                    Ok(())
                }
                Ok((true, name)) if by_name && name != volume.at.image => Err(again(&format!(
                    "the image served under this name has been renamed, end its exports first: \
                     name={name}"
                ))),
                Ok((true, _)) => Ok(()),
            }
        })
    }

    fn status(&self) -> watch::Receiver<EngineStatus> {
        self.volume.status.subscribe()
    }

    /// They are those of the config, which does not change while the process runs.
    fn limits(&self) -> watch::Receiver<VolumeLimits> {
        self.limits.subscribe()
    }

    fn execute(
        &self,
        request: BlockRequest,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<EngineAnswer, Fault>> {
        Box::pin(Arc::clone(&self.volume).execute(request, payload))
    }

    fn move_record(&self) -> MoveRecord {
        self.volume.move_record.borrow().clone()
    }

    fn record_move(&self, record: MoveRecord) -> BoxFuture<'_, Result<(), OpenError>> {
        let volume = Arc::clone(&self.volume);
        Box::pin(async move {
            let lost = |fault| OpenError::Held(format!("{fault}: volume={}", volume.name));
            let opened = volume.serving().await.map_err(lost)?;
            let running = opened.running.token();
            let store = move || {
                let _running = running;
                move_record::write(&opened, &volume.name, &record)?;
                volume.move_record.send_replace(record);
                Ok(())
            };
            apart(store, drop).await?
        })
    }

    /// Reads that end together share one look. A guest that has migrated here gets no stale byte.
    fn has_moved(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let volume = Arc::clone(&self.volume);
            let asked = Instant::now();
            let tolerance = if volume.waits { Duration::ZERO } else { STALE_MAX };
            let mut unmoved_at = self.unmoved_at.lock().await;
            if volume.at.snapshot.is_some() || *unmoved_at + tolerance >= asked {
                return false;
            }

            let Ok(opened) = volume.serving().await else { return false };
            let begun = Instant::now();
            let record = apart(move || move_record::read(&opened, &volume.name), drop).await;
            // If that is unknown, the next open finds out.
            let has_moved = !record.flatten().is_ok_and(|record| record.redirect.is_none());
            if !has_moved {
                *unmoved_at = begun;
            }
            has_moved
        })
    }

    /// The next process opens the image, but can take the lock only after
    /// [`release`](Engine::release).
    fn prepare_handover(&self) -> BoxFuture<'_, Result<HandoverState, OpenError>> {
        Box::pin(std::future::ready(Ok(HandoverState::default())))
    }

    fn is_taken_by_adoption(&self) -> bool {
        false
    }

    fn commit_handover(&self) {
        self.volume.left.store(true, Ordering::Release);
    }

    fn release(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.end())
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.end().await;
        })
    }
}
