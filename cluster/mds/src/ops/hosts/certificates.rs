//! Gives certificates to hosts that join or renew. A certificate is signed after the log has given
//! it a generation.

use super::{Hosts, log, policy};
use crate::clock::unix_ms;
use crate::ops::context::Context;
use crate::ops::soft_state::host_reports::outward;
use crate::ops::trust_plan::internal;
use spline_metadata::hosts::{HostCommand, Signing};
use spline_metadata::refusal::Refusal;
use spline_trust::{Authority, Certificate, Generation, Host, HostName, Policy, PublicKey, Token};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

/// What a host gets.
pub(crate) struct CertificateGrant {
    /// What the certificate says.
    pub host: Host,
    /// The certificate.
    pub certificate: Certificate,
    /// The policy, with the authorities.
    pub policy: Policy,
}

pub(super) fn signing(authority: &Authority, key: &PublicKey) -> Signing {
    Signing { key: Some(key.clone()), issuer: authority.fingerprint(), at_ms: unix_ms() }
}

fn no_key() -> Refusal {
    Refusal::unavailable(
        "the leading metadata server lacks the authority's key, see spline cluster status",
    )
}

impl Hosts {
    /// The authority for renewals: all hosts trust it.
    pub(super) fn renewer(&self, context: &Context) -> Result<Arc<Authority>, Refusal> {
        let signer = context.meta_log.peek(|state| {
            state
                .register()
                .require()
                .map(|()| state.register().signer().map(|row| row.certificate.fingerprint()))
        })?;
        signer.and_then(|signer| self.keyring.get(signer)).ok_or_else(no_key)
    }

    /// The authority for hosts without a certificate. If the old key is lost, the new authority
    /// signs before all trust it.
    pub(super) fn signer(&self, context: &Context) -> Result<Arc<Authority>, Refusal> {
        let newest = context.meta_log.peek(|state| state.register().newest());
        self.renewer(context)
            .or_else(|refusal| newest.and_then(|newest| self.keyring.get(newest)).ok_or(refusal))
    }

    /// Trades a token for a certificate.
    ///
    /// # Errors
    /// `Denied` for the token; `NoSpace` if too many are tried; `Unavailable` without the
    /// authority's key.
    pub(crate) async fn join(
        &self,
        context: &Context,
        token: &Token,
        key: &PublicKey,
        from: Option<IpAddr>,
    ) -> Result<CertificateGrant, Refusal> {
        let metrics = &context.metrics.hosts;
        if !context.reports().may_try_token(from, Instant::now()) {
            metrics.refused("rate");
            return Err(Refusal::no_space(
                "too many tokens are being tried, try again in a second",
            ));
        }

        // The answer was lost. The certificate is of use only with its key, so this needs no end.
        let repeated = context
            .meta_log
            .peek(|state| state.register().joined_with(token.secret.hash(), key).cloned());
        if let Some(name) = repeated {
            crate::storage::audited_call::note("host", &name);
            return self.sign(context, name, key, "join");
        }

        // Checked before the log does, so that strangers write nothing.
        let now_ms = context.clock.read().steady_ms;
        let invited = context.meta_log.peek(|state| {
            state.register().invited(token.secret.hash(), Some(key), now_ms).cloned()
        });
        let name = invited.inspect_err(|refusal| {
            metrics.refused("token");
            tracing::warn!(
                from = from.map(tracing::field::display), %refusal, "a host may not join"
            );
        })?;

        let signing = Signing { at_ms: now_ms, ..signing(&*self.signer(context)?, key) };
        crate::storage::audited_call::note("host", &name);
        log(context, HostCommand::Join(token.secret.hash(), signing, from.and_then(outward)))
            .await?;
        self.sign(context, name, key, "join")
    }

    /// Gives the next generation to a host that has `shown` its newest.
    ///
    /// # Errors
    /// `Precondition` if that is not due; `Unavailable` without the authority's key, or during the
    /// inventory of a restore.
    pub(crate) async fn renew(
        &self,
        context: &Context,
        name: HostName,
        shown: Generation,
        key: &PublicKey,
    ) -> Result<CertificateGrant, Refusal> {
        // The backup may not know that this host was removed.
        context.meta_log.peek(|state| state.require_recovered())?;
        let signing = signing(&*self.renewer(context)?, key);
        log(context, HostCommand::Renew(name.clone(), shown, signing)).await?;
        self.sign(context, name, key, "renewal")
    }

    /// Signs what the register says of this key.
    pub(super) fn sign(
        &self,
        context: &Context,
        name: HostName,
        key: &PublicKey,
        cause: &'static str,
    ) -> Result<CertificateGrant, Refusal> {
        let found = context.meta_log.peek(|state| {
            let row = state.register().hosts.get(&name)?;
            let issued =
                row.offered.iter().chain(&row.current).find(|issued| issued.is_for(key))?;
            let host = Host { name, generation: issued.generation, roles: row.roles.clone() };
            let policy = policy::for_host(state, Some(&host));
            Some((host, issued.signing.issuer, policy))
        });
        let (host, issuer, policy) =
            found.ok_or_else(|| Refusal::conflict("the host has changed meanwhile, try again"))?;
        let authority = self.keyring.get(issuer).ok_or_else(no_key)?;
        let certificate = authority.issue(&host, key).map_err(internal)?;
        context.metrics.hosts.issued(cause);
        tracing::info!(
            host = %host.name, generation = %host.generation, cause, "host gets a certificate"
        );
        self.apply_policy();
        Ok(CertificateGrant { host, certificate, policy })
    }
}
