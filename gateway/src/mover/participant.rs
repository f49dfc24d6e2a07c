//! The mover as a member of a session. So the session stays open without an export, and an upgrade
//! or a shutdown ends the mover and waits for it, as for a link.

use super::report::Stop;
use crate::engine::{Content, OpenError, OpenOptions};
use crate::session::registry::{HeldSession, Registry};
use crate::session::{Caller, MemberKind, Membership, Order, Session, aliases};
use futures_util::FutureExt;
use spline_types::VolumeName;
use std::sync::Arc;
use std::time::Duration;

/// Longest wait for a volume to be given back. That goes on afterwards.
const CLOSE_LIMIT: Duration = Duration::from_secs(10);

/// If it is dropped, the session ends as after a link.
pub(super) struct Participant {
    pub(super) session: Arc<Session>,
    registry: Arc<Registry>,
    /// Taken only by the drop.
    membership: Option<Membership>,
}

impl Participant {
    /// Joins the session of the volume with this very name.
    pub(super) async fn join(
        registry: &Arc<Registry>,
        name: &VolumeName,
        content: Content,
    ) -> Result<Self, OpenError> {
        Self::join_as(registry, name, OpenOptions { content, ..OpenOptions::default() }).await
    }

    /// Likewise, with other conditions.
    pub(super) async fn join_as(
        registry: &Arc<Registry>,
        name: &VolumeName,
        options: OpenOptions,
    ) -> Result<Self, OpenError> {
        Self::new(registry, registry.join(name, options, Caller::in_process()).await?)
    }

    /// Joins the session to which a name leads.
    pub(super) async fn follow(
        registry: &Arc<Registry>,
        name: &VolumeName,
    ) -> Result<Self, OpenError> {
        let found = aliases::follow(registry, name, OpenOptions::default(), Caller::in_process());
        Self::new(registry, found.await?.0)
    }

    fn new(registry: &Arc<Registry>, mut membership: Membership) -> Result<Self, OpenError> {
        membership.set_kind(MemberKind::Mover);
        let (session, registry) = (Arc::clone(&membership.session), Arc::clone(registry));
        let joined = Self { session, registry, membership: Some(membership) };

        if joined.session.engine.traits().read_only {
            return Err(OpenError::Held(format!(
                "this gateway can only read the volume, which is not enough for a move: volume={}",
                joined.session.name
            )));
        }
        Ok(joined)
    }

    /// Answers the watchdog, and returns when the session needs the move to end.
    pub(super) async fn stopped(&mut self) -> Stop {
        let volume = &self.session.name;
        while let Some(membership) = &mut self.membership {
            tokio::select! {
                () = self.session.lifecycle.leaving() => break,
                Ok(()) = membership.status.changed() => {
                    let is_lost = membership.status.borrow().lost;
                    let what = if is_lost { "gone to another gateway" } else { "grown" };
                    return Stop::Failed(format!("{volume} has {what}"));
                }
                Some(order) = membership.orders.recv() => match order {
                    Order::Freeze(_) => break,
                    Order::Probe(probe) => drop(probe.send(())),
                    Order::Recall => {}
                },
            }
        }
        Stop::Interrupted(format!("the gateway is upgraded or stopped, or {volume} was closed"))
    }

    /// For steps that can not be interrupted.
    pub(super) fn without_orders(mut self) -> Self {
        self.membership.iter_mut().for_each(Membership::refuse_orders);
        self
    }

    /// See [`hold`].
    pub(super) async fn hold(&self) -> Result<HeldSession, OpenError> {
        hold(&self.registry, &self.session).await
    }

    /// Leaves, and gives the volume back unless an export has used the session.
    pub(super) async fn leave(self) {
        let (registry, session) = (Arc::clone(&self.registry), Arc::clone(&self.session));
        drop(self);
        if let Some(joined) = session.idle_since().filter(|it| *it == 1 || session.is_over()) {
            let closed =
                tokio::spawn(async move { registry.close_if_idle(&session, joined).await }.boxed());
            // A volume that hangs shows in the gateway's status.
            let _ = tokio::time::timeout(CLOSE_LIMIT, closed).await;
        }
    }
}

impl Drop for Participant {
    fn drop(&mut self) {
        self.membership = None;
        self.registry.link_left(Arc::clone(&self.session), None);
    }
}

/// Keeps links, upgrades and a close away from a session, as a change of its record needs.
pub(super) async fn hold(
    registry: &Registry,
    session: &Arc<Session>,
) -> Result<HeldSession, OpenError> {
    // A close has the cell, and waits for all members.
    let held = session.lifecycle.unless_leaving(registry.hold_one(session)).await.flatten();
    held.filter(|_| !session.is_over()).ok_or_else(|| {
        OpenError::Unavailable(format!("the volume was closed meanwhile: volume={}", session.name))
    })
}
