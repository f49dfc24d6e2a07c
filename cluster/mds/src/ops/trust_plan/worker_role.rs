//! Judges when `worker` becomes a role of its own, and which hosts get it.

use crate::ops::trust_plan::{View, name_all};
use spline_metadata::MetaState;
use spline_metadata::hosts::{HostCommand, HostRow};
use spline_trust::Role;
use spline_types::Level;
use spline_types::ordered::set_of;

/// Whether the role `gateway` still includes `worker`, although the level says otherwise.
pub(in crate::ops) fn is_due(state: &MetaState) -> bool {
    let register = state.register();
    state.level() >= Level::WORKERS && register.exists() && !register.has_worker_role
}

/// Whether a host needs a running worker to get the role. A metadata server's host does not: it may
/// do everything while it leads.
fn needs_proof(row: &HostRow) -> bool {
    row.roles.contains(&Role::Gateway)
        && !row.roles.contains(&Role::Mds)
        && !row.roles.contains(&Role::Worker)
}

/// Whether a host has not joined yet, and has a token with the role `gateway`.
fn is_invited_as_gateway(row: &HostRow) -> bool {
    row.current.is_none()
        && row.invitation.as_ref().is_some_and(|token| token.roles.contains(&Role::Gateway))
}

impl View<'_> {
    /// The command that makes `worker` a role of its own, once that is due and every running worker
    /// was heard.
    pub(in crate::ops) fn worker_role(&self) -> Option<HostCommand> {
        let register = self.state.register();
        let joined = || register.joined();
        let invited = || register.hosts.iter().filter(|(_, row)| is_invited_as_gateway(row));
        let is_known = || {
            self.is_settled()
                || (!joined().any(|(_, row)| needs_proof(row)) && invited().next().is_none())
        };
        if !is_due(self.state) || !is_known() {
            return None;
        }

        let reports = self
            .reports
            .all()
            .map(|(report, _)| report)
            .filter(|report| report.process.is_worker());
        let seen = set_of(reports.filter_map(|report| Some(&report.shown.as_ref()?.host)));
        let workers = joined().filter(|(name, row)| {
            row.roles.contains(&Role::Gateway) && (!needs_proof(row) || seen.contains(name))
        });
        let outsiders = name_all(register, &self.outsiders()).unwrap_or_default();
        let coming =
            invited().filter(|(name, _)| outsiders.get(*name).is_some_and(|host| host.has_worker));
        Some(HostCommand::WorkerRole(workers.chain(coming).map(|(name, _)| name.clone()).collect()))
    }
}
