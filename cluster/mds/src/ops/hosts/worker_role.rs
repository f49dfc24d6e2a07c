//! The role `worker`. Before level 4 the role `gateway` includes it. When the level is raised, the
//! hosts that run a worker get it.

use super::{Hosts, log};
use crate::condition::named;
use crate::ops::context::Context;
use crate::ops::soft_state::worker_registry::Worker;
use crate::ops::trust_plan::worker_role::is_due;
use spline_metadata::MetaState;
use spline_metadata::hosts::Roles;
use spline_metadata::refusal::Refusal;
use spline_trust::Role;
use spline_types::Level;
use std::time::Instant;

/// Whether the register may name the role. Older metadata servers could not read it.
pub(super) fn is_storable(state: &MetaState) -> bool {
    state.format_level() >= Level::WORKERS
}

/// Refuses roles that the register may not name yet.
pub(super) fn check_roles(state: &MetaState, roles: &Roles) -> Result<(), Refusal> {
    if roles.contains(&Role::Worker) && !is_storable(state) {
        Err(Refusal::precondition(format!(
            "the role worker needs a newer level of the cluster, and until then the role gateway \
             includes it: leave it out, or run `spline cluster upgrade` first: level={} needed={}",
            state.level(),
            Level::WORKERS
        )))
    } else {
        Ok(())
    }
}

/// Refuses to raise the level while that would stop a worker.
///
/// # Errors
/// `Precondition`, which names the workers that are too old.
pub(crate) fn require_newest(context: &Context) -> Result<(), Refusal> {
    if context.meta_log.peek(MetaState::level) >= Level::newest() {
        return Ok(());
    }
    let old = too_old(&Vec::from_iter(
        context.worker_registry().living(Instant::now()).map(|(_, worker)| worker),
    ));
    if old.is_empty() {
        Ok(())
    } else {
        Err(Refusal::precondition(format!(
            "workers do not know the next level, and would get no more tasks: install the new \
             build there and restart them, or stop them; --force ignores them: level={} workers={}",
            Level::newest(),
            named(&old)
        )))
    }
}

/// A worker that was killed counts as living for some seconds, also if a newer one has its address.
pub(super) fn too_old(living: &[&Worker]) -> Vec<String> {
    let (new, old): (Vec<&Worker>, Vec<&Worker>) =
        living.iter().copied().partition(|worker| worker.newest_level >= Level::newest());
    let left = old.into_iter().filter(|old| new.iter().all(|new| new.address != old.address));
    left.map(|worker| worker.address.to_string()).collect()
}

impl Hosts {
    /// Makes `worker` a role of its own now, after the level was raised. If this fails, the
    /// leader's jobs do it.
    pub(crate) async fn introduce_worker_role(&self, context: &Context) {
        if context.view(|view| is_due(view.state) && view.worker_role().is_none()) {
            context.settle().await;
        }
        if let Some(command) = context.view(|view| view.worker_role())
            && let Err(refusal) = log(context, command).await
        {
            tracing::warn!(
                %refusal, "hosts have not got the role worker yet, the leader tries again"
            );
        }
        self.apply_policy();
    }
}
