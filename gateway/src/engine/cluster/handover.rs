//! State of a session while it is handed over to another process. Allocations wait, because the
//! metadata server already has the other process's epoch. A newer epoch does not mean that the
//! session is lost.
//!
//! Called by the cluster engine. Must not know the other process, or how the two talk.

use spline_types::Fault;
use spline_types::lock::Mutex;
use std::sync::Arc;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock, RwLockReadGuard};

/// How far a session has been handed over.
#[derive(Default)]
enum Stage {
    /// Only this process uses the session.
    #[default]
    Ours,
    /// The other process may open the session; this one still serves it. Allocations wait for the
    /// lock in this variant.
    Prepared(#[allow(dead_code, reason = "held for its drop")] OwnedRwLockWriteGuard<()>),
    /// The handover is committed. Requests that can not be executed any more are withdrawn.
    Committed,
}

/// Tracks how one session is handed over.
#[derive(Default)]
pub(super) struct Handover {
    stage: Mutex<Stage>,
    /// Locked for reading by each running allocation.
    allocations: Arc<RwLock<()>>,
}

/// The right to request an allocation.
#[must_use = "the session may be passed on as soon as it is dropped"]
pub(super) struct AllocationPermit<'a>(
    #[allow(dead_code, reason = "held for its drop")] RwLockReadGuard<'a, ()>,
);

impl Handover {
    /// Waits while the session is being handed over.
    ///
    /// # Errors
    /// `Fenced` once the session has been handed over.
    pub(super) async fn ask(&self) -> Result<AllocationPermit<'_>, Fault> {
        let asking = AllocationPermit(self.allocations.read().await);
        if matches!(*self.stage.lock(), Stage::Committed) {
            return Err(Fault::Fenced);
        }
        Ok(asking)
    }

    /// Lets another process open the session. First waits for running allocations.
    pub(super) async fn prepare_handover(&self) {
        let held = Arc::clone(&self.allocations).write_owned().await;
        *self.stage.lock() = Stage::Prepared(held);
    }

    /// Undoes [`prepare_handover`](Self::prepare_handover): nobody has opened the session, and
    /// nobody will.
    pub(super) fn abort_handover(&self) {
        *self.stage.lock() = Stage::Ours;
    }

    /// The handover is committed: from now on, allocations fail here.
    pub(super) fn commit_handover(&self) {
        *self.stage.lock() = Stage::Committed;
    }

    /// Whether a newer session is expected, because of a handover to another process.
    pub(super) fn is_successor_expected(&self) -> bool {
        !matches!(*self.stage.lock(), Stage::Ours)
    }

    /// Whether the handover is committed, so that failed requests are withdrawn.
    pub(super) fn is_committed(&self) -> bool {
        matches!(*self.stage.lock(), Stage::Committed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn allocations_wait_while_a_session_is_passed_on() {
        let handover = Handover::default();
        let asking = handover.ask().now_or_never().expect("ours").expect("granted");
        let mut prepare_handover = Box::pin(handover.prepare_handover());
        assert!((&mut prepare_handover).now_or_never().is_none(), "one is under way");
        let mut later = Box::pin(handover.ask());
        assert!((&mut later).now_or_never().is_none(), "no overtaking");
        drop(asking);
        prepare_handover.now_or_never().expect("none is under way");
        assert!((&mut later).now_or_never().is_none() && handover.is_successor_expected());
        handover.abort_handover();
        assert!(
            later.now_or_never().expect("goes on").is_ok() && !handover.is_successor_expected()
        );
    }

    #[test]
    fn what_waits_is_withdrawn_once_it_is_passed_on() {
        let handover = Handover::default();
        handover.prepare_handover().now_or_never().expect("ours");
        let mut waiting = Box::pin(handover.ask());
        assert!((&mut waiting).now_or_never().is_none());
        handover.commit_handover();
        assert!(matches!(waiting.now_or_never(), Some(Err(Fault::Fenced))));
        assert!(handover.is_successor_expected() && handover.is_committed());
        assert!(matches!(handover.ask().now_or_never(), Some(Err(Fault::Fenced))));
    }
}
