//! A session can go to another process, or to its reopened successor, only when none of its
//! requests runs any more. This ends them within a limit, and freezes the links that can go on.
//!
//! Called by the sender and by the rollback.

use crate::session::frozen_link::{Freeze, Frozen};
use crate::session::{Order, Session};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// How long running requests may take before they are withdrawn and sent again by nebd, which takes
/// no longer than this.
const DRAIN_LIMIT: Duration = Duration::from_millis(50);
/// Time that a link needs to end after the drain limit: a farewell and a few wakeups.
pub(super) const LINK_END_MARGIN: Duration = Duration::from_secs(1);
/// Longest wait for an engine to end requests that its links have abandoned. Only a hanging disk
/// takes longer.
const RELEASE_LIMIT: Duration = Duration::from_secs(5);

/// Ends a session's running requests without giving the volume back. Returns the links that can be
/// handed over as they are, or `None` if a request may still run. In that case all links end.
pub(super) async fn stop(session: &Session, drain_limit: Duration) -> Option<Vec<Frozen>> {
    // From here on requests that can not be executed are withdrawn.
    session.lifecycle.hand_over();
    session.engine.commit_handover();
    let frozen = freeze(session, drain_limit.min(DRAIN_LIMIT)).await;
    session.lifecycle.close();
    let left = timeout(drain_limit + LINK_END_MARGIN, session.deserted()).await.is_ok();
    match timeout(RELEASE_LIMIT, session.engine.release()).await {
        Ok(true) if left => Some(frozen),
        _ => None,
    }
}

/// Stops all links at the same time. Returns those that can be handed over.
async fn freeze(session: &Session, drain_limit: Duration) -> Vec<Frozen> {
    // Requests to files are never withdrawn, so they need longer.
    let limit = LINK_END_MARGIN + RELEASE_LIMIT;
    let links = session.links_orders().into_iter().filter_map(|link| {
        let (reply, frozen) = oneshot::channel();
        link.send(Order::Freeze(Freeze { drain_limit, reply })).ok()?;
        Some(timeout(limit, frozen))
    });
    let stopped = futures_util::future::join_all(links).await;
    stopped.into_iter().filter_map(|frozen| frozen.ok()?.ok()).collect()
}
