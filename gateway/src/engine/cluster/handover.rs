//! State of a session while another process takes it over. Allocations wait, because the metadata
//! server already has the other process's epoch. A newer epoch does not mean that the session is
//! lost.
//!
//! Called by the cluster engine. Must not know the other process, or how the two talk.

use spline_types::Fault;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{OwnedRwLockWriteGuard, RwLock, RwLockReadGuard};

/// How far a session has been passed on.
#[derive(Default)]
enum Stage {
    /// Only this process uses the session.
    #[default]
    Ours,
    /// The other process may open the session; this one still serves it. Allocations wait for the
    /// lock in this variant.
    Passing(#[allow(dead_code, reason = "held for its drop")] OwnedRwLockWriteGuard<()>),
    /// The other process takes over. Requests that can not be carried out any more are withdrawn.
    Passed,
}

/// Tracks how one session is passed on.
#[derive(Default)]
pub(super) struct Succession {
    stage: Mutex<Stage>,
    /// Locked for reading by each running allocation.
    allocations: Arc<RwLock<()>>,
}

/// The right to request an allocation.
#[must_use = "the session may be passed on as soon as it is dropped"]
pub(super) struct Asking<'a>(
    #[allow(dead_code, reason = "held for its drop")] RwLockReadGuard<'a, ()>,
);

impl Succession {
    fn stage(&self) -> MutexGuard<'_, Stage> {
        self.stage.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits while the session is being passed on.
    ///
    /// # Errors
    /// `Fenced` once the session has been passed on.
    pub(super) async fn ask(&self) -> Result<Asking<'_>, Fault> {
        let asking = Asking(self.allocations.read().await);
        if matches!(*self.stage(), Stage::Passed) {
            return Err(Fault::Fenced);
        }
        Ok(asking)
    }

    /// Lets another process open the session. First waits for running allocations.
    pub(super) async fn prepare_handover(&self) {
        let held = Arc::clone(&self.allocations).write_owned().await;
        *self.stage() = Stage::Passing(held);
    }

    /// Undoes [`prepare_handover`](Self::prepare_handover): nobody has opened the session, and
    /// nobody will.
    pub(super) fn abort_handover(&self) {
        *self.stage() = Stage::Ours;
    }

    /// The other process takes over: from now on, allocations fail here.
    pub(super) fn commit_handover(&self) {
        *self.stage() = Stage::Passed;
    }

    /// Whether a newer session is expected, because another process of this gateway takes over.
    pub(super) fn has_heir(&self) -> bool {
        !matches!(*self.stage(), Stage::Ours)
    }

    /// Whether the other process takes over, so that failed requests are withdrawn.
    pub(super) fn is_left(&self) -> bool {
        matches!(*self.stage(), Stage::Passed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn allocations_wait_while_a_session_is_passed_on() {
        let succession = Succession::default();
        let asking = succession.ask().now_or_never().expect("ours").expect("granted");
        let mut prepare_handover = Box::pin(succession.prepare_handover());
        assert!((&mut prepare_handover).now_or_never().is_none(), "one is under way");
        let mut later = Box::pin(succession.ask());
        assert!((&mut later).now_or_never().is_none(), "no overtaking");
        drop(asking);
        prepare_handover.now_or_never().expect("none is under way");
        assert!((&mut later).now_or_never().is_none() && succession.has_heir());
        succession.abort_handover();
        assert!(later.now_or_never().expect("goes on").is_ok() && !succession.has_heir());
    }

    #[test]
    fn what_waits_is_withdrawn_once_it_is_passed_on() {
        let succession = Succession::default();
        succession.prepare_handover().now_or_never().expect("ours");
        let mut waiting = Box::pin(succession.ask());
        assert!((&mut waiting).now_or_never().is_none());
        succession.commit_handover();
        assert!(matches!(waiting.now_or_never(), Some(Err(Fault::Fenced))));
        assert!(succession.has_heir() && succession.is_left());
        assert!(matches!(succession.ask().now_or_never(), Some(Err(Fault::Fenced))));
    }
}
