//! Reopens sessions after a failed upgrade, if the new process may have opened them. This process
//! keeps serving each session under its old epoch until it is reopened, a few at a time. The links
//! then move to the reopened session, as they would have moved to the other process. Meanwhile only
//! new links and unallocated segments wait, because they need the metadata server.
//!
//! Called by the sender of the handover. Must not know: the other process. `one_writer`,
//! `fence_before_serve`: the other process never sent a command under the epoch that it got.
//! Chunkservers learn of the reopened session's epoch from its first command, and then refuse late
//! commands of the old one (`no_late_duplicate`). If a session ends before it is reopened, the
//! registry gives the volume back.

use super::drain::{LINK_END_MARGIN, stop};
use crate::engine::{Engine, OpenError};
use crate::link::{self, Links};
use crate::session::Session;
use crate::session::registry::HeldSession;
use futures_util::FutureExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{info, warn};

/// Sessions that are reopened at the same time. Each costs the metadata server a log entry.
const PARALLEL: usize = 16;
/// Longest wait for one session to be reopened. It is longer than the time limits of all metadata
/// servers together, which are asked one after the other (`ClientConfig::mds_timeout`).
const OPEN_LIMIT: Duration = Duration::from_secs(30);
/// How long a session that could not be reopened keeps its turn, so that an unavailable metadata
/// server is not asked more often for many sessions.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// Reopens sessions.
#[derive(Clone)]
pub(crate) struct Reopening {
    links: Arc<Links>,
    /// Runs the links of reopened sessions.
    tasks: TaskTracker,
    /// Cancelled when this process must stop. Then no more sessions are reopened, and the registry
    /// gives the volumes back.
    leaving: CancellationToken,
    /// One task for each session.
    under_way: TaskTracker,
    /// One permit for each session that is being reopened.
    permits: Arc<Semaphore>,
}

impl Reopening {
    /// `tasks` runs the links of reopened sessions.
    pub(crate) fn new(links: Arc<Links>, tasks: TaskTracker, leaving: CancellationToken) -> Self {
        let under_way = TaskTracker::new();
        // A tracker can only be waited for once it is closed.
        under_way.close();
        Self { links, tasks, leaving, under_way, permits: Arc::new(Semaphore::new(PARALLEL)) }
    }

    /// Begins to reopen these sessions, which are in doubt from now on.
    pub(crate) fn begin(&self, sessions: Vec<Arc<Session>>) {
        for session in sessions {
            session.lifecycle.begin_doubt();
            let this = self.clone();
            self.under_way.spawn(async move { this.reopen(&session).await }.boxed());
        }
    }

    /// Waits until all sessions are reopened or lost.
    pub(crate) async fn ended(&self) {
        self.under_way.wait().await;
    }

    async fn reopen(&self, session: &Arc<Session>) {
        let mut told = false;
        while let Some(_permit) = self.permit().await {
            let Err(error) = self.try_reopen(session).await else { return };
            if !std::mem::replace(&mut told, true) {
                let epoch = session.engine.traits().epoch;
                warn!(
                    volume = %session.name,
                    %epoch,
                    %error,
                    "session can not be reopened yet, it is still served"
                );
            }
            tokio::select! {
                () = self.leaving.cancelled() => return,
                () = tokio::time::sleep(RETRY_AFTER) => {}
            }
        }
    }

    /// Waits for the permit to reopen one session. Returns `None` if this process must stop.
    async fn permit(&self) -> Option<SemaphorePermit<'_>> {
        tokio::select! {
            biased;
            () = self.leaving.cancelled() => None,
            permit = self.permits.acquire() => permit.ok(),
        }
    }

    /// Reopens a session, unless it has ended. Meanwhile the session is served, and links can join
    /// and close it without waiting for the metadata server.
    ///
    /// # Errors
    /// `Unavailable` if it may succeed later.
    async fn try_reopen(&self, session: &Arc<Session>) -> Result<(), OpenError> {
        let registry = &self.links.registry;
        let opening = async {
            let _opening = session.opening.lock().await;
            if session.lifecycle.is_in_doubt() {
                registry.engines().open(&session.name, session.anew()).await.map(Some)
            } else {
                Ok(None)
            }
        };

        let opened = timeout(OPEN_LIMIT, opening).await;
        let opened = opened.unwrap_or_else(|_| {
            Err(OpenError::Unavailable("no metadata server answers in time".to_owned()))
        });

        match opened {
            Ok(None) => {}
            Ok(Some(engine)) => match registry.hold_one(session).await {
                Some(held) if !self.leaving.is_cancelled() => self.go_over(held, engine).await,
                // The old session has ended or is about to. Nobody else would close the new one.
                _ => engine.close().await,
            },
            Err(error @ OpenError::Unavailable(_)) => return Err(error),
            Err(error) => {
                let Some(mut held) = registry.hold_one(session).await else { return Ok(()) };
                warn!(volume = %session.name, %error, "session can not be reopened");
                let limit = self.links.drain_limit + LINK_END_MARGIN;
                held.close(registry, limit, matches!(error, OpenError::Held(_))).await;
            }
        }
        Ok(())
    }

    async fn go_over(&self, mut held: HeldSession, engine: Arc<dyn Engine>) {
        let frozen = stop(&held.session, self.links.drain_limit).await.unwrap_or_default();
        let session = held.replace(&self.links.registry, engine);
        info!(volume = %session.name, links = frozen.len(), "session is reopened");
        for frozen in frozen {
            let (begun, _) = oneshot::channel();
            self.links.loops.spawn(
                &self.tasks,
                link::resume(frozen, Arc::clone(&session), Arc::clone(&self.links), begun),
            );
        }
        // The links have joined, so others may join now.
        drop(held);
        self.links.registry.link_left(session, None);
    }
}

#[cfg(test)]
mod tests {
    use super::OPEN_LIMIT;
    use spline_client::ClientConfig;

    /// Both a session and its routes are requested, each from three servers.
    #[test]
    fn every_metadata_server_is_asked_before_an_open_is_given_up() {
        assert!(OPEN_LIMIT > ClientConfig::default().mds_timeout * 2 * 3);
    }
}
