//! Holds sessions still, by holding the locks of their cells. Links that want such a volume wait
//! for its cell.
//!
//! Called by upgrades. The old process holds all sessions, so that none is opened, joined or closed
//! while it hands them over. The new process holds those that it receives, so that none is served
//! too early. A single session is held to replace it by another.

use super::{Registry, Session, VolumeListing};
use crate::engine::{Engine, OpenError};
use spline_types::VolumeName;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{timeout, timeout_at};

type Guard = OwnedMutexGuard<Option<Arc<Session>>>;

/// Every session of a registry, held still until this is dropped.
pub(crate) struct Held {
    registry: Arc<Registry>,
    pub(crate) sessions: Vec<HeldSession>,
    /// Cells without a session.
    _empty: Vec<Guard>,
}

/// A session that is held still.
pub(crate) struct HeldSession {
    pub(crate) session: Arc<Session>,
    cell: Guard,
}

impl Registry {
    /// Holds every session still. Waits, at most `until` then, for those that are being opened or
    /// closed.
    ///
    /// # Errors
    /// The volume that took too long. Nothing is held then.
    pub(crate) async fn hold(self: &Arc<Self>, until: Instant) -> Result<Held, VolumeName> {
        let table: Vec<_> = {
            let mut table = self.table.lock();
            table.held = Some(table.list());
            table.by_name.iter().map(|(name, cell)| (name.clone(), Arc::clone(cell))).collect()
        };
        // Created before the locks are taken, so that they are released in any case.
        let mut held =
            Held { registry: Arc::clone(self), sessions: Vec::new(), _empty: Vec::new() };
        for (name, cell) in table {
            let Ok(cell) = timeout_at(until.into(), cell.lock_owned()).await else {
                return Err(name);
            };
            match cell.clone() {
                Some(session) => held.sessions.push(HeldSession { session, cell }),
                None => held._empty.push(cell),
            }
        }
        let sessions = held.sessions.iter().map(|held| Arc::clone(&held.session)).collect();
        self.table.lock().held = Some(VolumeListing { sessions, busy: Vec::new() });
        Ok(held)
    }

    /// Makes a session for an engine that was adopted. Nobody can join the session before it is
    /// [entered](Reserved::enter).
    ///
    /// # Errors
    /// `Unavailable` if there are too many volumes.
    pub(crate) async fn reserve(
        &self,
        name: &VolumeName,
        engine: Arc<dyn Engine>,
    ) -> Result<Reserved, OpenError> {
        let cell = self.cell(name).await?.lock_owned().await;
        Ok(Reserved { session: self.opened(name, engine), cell })
    }
}

impl Registry {
    /// Holds one session still. Returns `None` if it is not served any more.
    pub(crate) async fn hold_one(&self, session: &Arc<Session>) -> Option<HeldSession> {
        let cell = self.table.lock().by_name.get(&session.name).cloned()?;
        let cell = cell.lock_owned().await;
        let is_served = cell.as_ref().is_some_and(|served| Arc::ptr_eq(served, session));
        is_served.then(|| HeldSession { session: Arc::clone(session), cell })
    }
}

impl HeldSession {
    /// Replaces the session by one with another engine. Nothing of the old session runs any more.
    pub(crate) fn replace(&mut self, registry: &Registry, engine: Arc<dyn Engine>) -> Arc<Session> {
        registry.metrics.sessions.dec();
        self.session = registry.opened(&self.session.name, engine);
        self.session.engine.serve();
        *self.cell = Some(Arc::clone(&self.session));
        Arc::clone(&self.session)
    }

    /// Closes a session whose volume can not be reopened, because another gateway has it (`lost`)
    /// or for another reason. Its links end within `limit`; their nebds learn the reason when they
    /// reconnect.
    pub(crate) async fn close(&mut self, registry: &Registry, limit: Duration, lost: bool) {
        let session = Arc::clone(&self.session);
        session.lifecycle.close();
        session.engine.commit_handover();
        if timeout(limit, session.deserted()).await.is_err() {
            tracing::warn!(
                volume = %session.name, links = session.links(), "links did not end in time"
            );
        }
        session.lifecycle.end_doubt();
        session.engine.close().await;
        registry.ended(&session, lost);
        *self.cell = None;
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.registry.table.lock().held = None;
        self.registry.released.notify_waiters();
    }
}

/// A session that was handed over but is not served yet. If this is dropped, the volume has no
/// session.
pub(crate) struct Reserved {
    pub(crate) session: Arc<Session>,
    cell: Guard,
}

impl Reserved {
    /// Begins to serve the session. It is closed after the grace period if no link joins.
    pub(crate) fn enter(mut self, registry: &Arc<Registry>) -> Arc<Session> {
        let session = Arc::clone(&self.session);
        session.engine.serve();
        *self.cell = Some(Arc::clone(&session));
        drop(self.cell);
        registry.link_left(Arc::clone(&session), None);
        session
    }

    /// Gives the session up. The next link of the volume reopens it.
    pub(crate) async fn give_up(self, registry: &Registry) {
        // The old process may still have the volume, so nothing of it is given back, such as a
        // file's lock.
        self.session.engine.release().await;
        registry.metrics.sessions.dec();
    }
}
