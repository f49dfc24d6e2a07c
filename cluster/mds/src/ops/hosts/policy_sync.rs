//! Takes the report of a process, and answers with the policy and whether its key is due.

use super::{Hosts, log, policy};
use crate::clock::unix_ms;
use crate::ops::context::Context;
use crate::ops::soft_state::host_reports::{HostCertificate, Report};
use spline_metadata::hosts::{HostCommand, Issued, Register, Signing};
use spline_metadata::refusal::Refusal;
use spline_rpc::caller::Origin;
use spline_trust::{Host, Policy, Role};
use std::time::Instant;

/// Most that one report raises the revision: 500 years of the clock from which it starts. So a
/// wrong one does not use all revisions up.
const SKIP_MAX: u64 = 1 << 44;

/// What a process should do.
#[derive(Debug, Default)]
pub(crate) struct Orders {
    /// Apply this.
    pub policy: Option<Policy>,
    /// Renew the host's key.
    pub renew: bool,
    /// Call again with the own policy.
    pub send_policy: bool,
}

/// What a reported certificate means to the register.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CertificateStatus {
    /// Nothing new.
    Known,
    /// It is in use from now on.
    New(Box<HostCommand>),
    /// Somebody else has the authority's key.
    NeverIssued,
}

/// `proven` is the certificate of the connection, which may be older than the one that the process
/// has by now.
pub(super) fn certificate_status(
    register: &Register,
    shown: &HostCertificate,
    proven: Option<&Host>,
    now_ms: u64,
) -> CertificateStatus {
    let row = register.hosts.get(&shown.host);
    let used = |issued, roles| {
        CertificateStatus::New(Box::new(HostCommand::Used(shown.host.clone(), issued, roles)))
    };

    if shown.generation < register.lowest(&shown.host) {
        return CertificateStatus::Known;
    }
    if let Some(row) = row {
        if Some(shown.generation) <= row.generation() {
            return CertificateStatus::Known;
        }
        if let Some(offered) =
            row.offered.as_ref().filter(|offered| offered.generation == shown.generation)
        {
            return used(offered.clone(), row.roles.clone());
        }
    }

    let Some(proven) =
        proven.filter(|host| host.name == shown.host && host.generation == shown.generation)
    else {
        return CertificateStatus::Known;
    };
    // An offer that a later one has overtaken, or a certificate from after the backup.
    if register.restored.is_none() && row.is_none_or(|row| row.issued < shown.generation) {
        return CertificateStatus::NeverIssued;
    }
    let signing = Signing { key: None, issuer: shown.issuer, at_ms: now_ms };
    used(Issued { generation: shown.generation, signing }, proven.roles.clone())
}

impl Hosts {
    /// Takes a report. `kept` is the policy of its sender, if that was asked for.
    ///
    /// # Errors
    /// `Unavailable`.
    pub(crate) async fn follow(
        &self,
        context: &Context,
        who: &Origin,
        mut report: Report,
        kept: Option<Policy>,
    ) -> Result<Orders, Refusal> {
        context.ensure_newest()?;
        let revision = report.revision;

        let may_report_policy = who.address.is_none()
            || who.host.as_ref().is_some_and(|host| host.roles.contains(&Role::Chunkserver));
        if may_report_policy
            && context.meta_log.peek(|state| state.register().wants_policy(revision))
        {
            let Some(kept) = kept else {
                return Ok(Orders { send_policy: true, ..Orders::default() });
            };
            if let Some(later) = context.meta_log.peek(|state| policy::later(state, &kept)) {
                log(context, HostCommand::Merge(later)).await?;
            }
        }
        if !who.is_confined() {
            self.overtake(context, revision).await?;
        }

        report
            .shown
            .take_if(|shown| context.meta_log.peek(|state| !state.register().trusts(shown.issuer)));
        // A certified host speaks for itself only.
        let certified = who.host.as_ref().filter(|_| who.address.is_some());
        let mut renew = false;
        if certified
            .is_none_or(|host| report.shown.as_ref().is_some_and(|shown| shown.host == host.name))
        {
            if let Some(shown) = report.shown.as_ref().filter(|_| who.is_known()) {
                renew = self.judge(context, who, shown).await?;
            }
            context.reports().note(report, Instant::now());
        }

        let policy = context.meta_log.peek(|state| {
            // Until the inventory ends, the backup's policy may let in whom the caller's keeps out.
            let is_early = state.is_recovering()
                && !may_report_policy
                && state.register().wants_policy(revision);
            (state.register().revision > revision && !is_early)
                .then(|| policy::for_host(state, certified))
        });
        Ok(Orders { policy, renew, send_policy: false })
    }

    /// Processes take only higher revisions. A restore with a wrong clock may have left this one
    /// too low.
    async fn overtake(&self, context: &Context, revision: u64) -> Result<(), Refusal> {
        let own = context.meta_log.peek(|state| {
            let is_restored = state.is_recovering()
                || (state.history() > 0 && self.leaderships.freshness.is_confirmed());
            Some(state.register().revision).filter(|own| is_restored && (1..revision).contains(own))
        });
        match own.filter(|own| *own < u64::MAX / 2) {
            Some(own) => log(context, HostCommand::Skip(revision.min(own + SKIP_MAX))).await,
            None => Ok(()),
        }
    }

    /// Notes the use of a certificate, and returns whether it is to be renewed.
    async fn judge(
        &self,
        context: &Context,
        who: &Origin,
        shown: &HostCertificate,
    ) -> Result<bool, Refusal> {
        match context
            .meta_log
            .peek(|state| certificate_status(state.register(), shown, who.host.as_ref(), unix_ms()))
        {
            CertificateStatus::Known => {}
            CertificateStatus::New(command) => log(context, *command).await?,
            CertificateStatus::NeverIssued => {
                let from = who.address.unwrap_or(self.address.ip());
                context
                    .reports()
                    .note_suspect((shown.host.clone(), shown.generation, from), Instant::now());
            }
        }
        let is_due = context.meta_log.peek(|state| {
            let row = state
                .register()
                .hosts
                .get(&shown.host)
                .filter(|row| row.generation() == Some(shown.generation));
            !state.is_recovering() && row.is_some_and(|row| state.register().is_due(row, unix_ms()))
        });
        Ok(is_due && self.renewer(context).is_ok())
    }
}
