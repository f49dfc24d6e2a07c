//! Calls that are made with a token of the HTTP API, and have its rights instead of their caller's;
//! and the [`Scope`] to which a token, the role `mount` or the role `tenant` confines a call.
//!
//! The [`guard`](crate::guard) checks the role. Only the service can tell which volumes a call is
//! about, so it asks [`covers`]. Must never know where tokens are stored.

use crate::required_roles::{Right, Role};
use futures_util::future::BoxFuture;
use spline_trust::{ApiToken, Host, TokenHash, TokenRole};
use spline_types::TenantId;
use std::sync::Arc;
use tonic::Status;
use tonic::codegen::http::HeaderMap;
use tonic::metadata::{MetadataMap, MetadataValue};

/// Key of the gRPC metadata that has the token.
const KEY: &str = "spline-token";

tokio::task_local! {
    static SCOPE: Scope;
}

/// Finds out what a token allows.
pub type Lookup = Arc<dyn Fn(TokenHash) -> BoxFuture<'static, Result<Grant, Status>> + Send + Sync>;

/// What a token allows.
#[derive(Clone, Debug)]
pub struct Grant {
    /// Its holder, as the audit log names it.
    pub user: String,
    /// Its role.
    pub role: TokenRole,
    /// What it may see.
    pub scope: Scope,
}

/// What a call may see.
#[derive(Clone, Debug, Default)]
pub struct Scope {
    /// The beginning of the names of its volumes, or of a signer's hosts; empty for all.
    pub prefix: String,
    /// The tenant for which it is made. The ids that it names must be that tenant's.
    pub tenant: Option<TenantId>,
    /// It is made with a token of the role `admin`.
    pub is_admin: bool,
}

impl Scope {
    /// That of a confined host.
    pub(crate) fn of_host(host: &Host) -> Self {
        let prefix = host.prefix().map(|it| it.as_str().to_owned()).unwrap_or_default();
        Self { prefix, tenant: host.tenant().map(|tenant| tenant.id), is_admin: false }
    }
}

impl Grant {
    pub(crate) fn authorize(&self, right: &Right) -> Result<(), Status> {
        let remedy = match (right.role, self.role) {
            (_, TokenRole::Scraper) => "it is only for the pages of metrics".to_owned(),
            (_, TokenRole::Signer) if right.is_for_signers => return Ok(()),
            (_, TokenRole::Signer) => format!("it is only for the hosts in {}", self.scope.prefix),
            (Role::Reader | Role::Admin, _)
                if !self.scope.prefix.is_empty() && !right.is_scoped =>
            {
                format!("it is only for the volumes in {}", self.scope.prefix)
            }
            (Role::Reader, _) | (Role::Admin, TokenRole::Admin) => return Ok(()),
            (Role::Admin, TokenRole::Operator) if right.is_scoped => return Ok(()),
            (Role::Admin, _) => format!("that needs the role {}", right.token_role()),
            _ => "no token may".to_owned(),
        };
        Err(Status::permission_denied(format!("{} may not {}: {remedy}", self.user, right.does)))
    }
}

/// Does the work of a call that has a scope: that of its token, or of its host's role.
/// Tasks that it spawns do not belong to the call.
pub(crate) async fn within<T>(scope: Scope, work: impl Future<Output = T>) -> T {
    SCOPE.scope(scope, work).await
}

/// The beginning of the names of the volumes that the call under way may see; empty for all.
pub fn prefix() -> String {
    SCOPE.try_with(|scope| scope.prefix.clone()).unwrap_or_default()
}

/// The tenant for which the call under way is made.
pub fn tenant() -> Option<TenantId> {
    SCOPE.try_with(|scope| scope.tenant).ok().flatten()
}

/// Whether the call under way is made with a token, or by a confined host.
pub fn is_used() -> bool {
    SCOPE.try_with(|_| ()).is_ok()
}

/// For a call that changes volumes: whether it has the rights of an admin, and not only those of an
/// operator's token.
pub fn is_admin() -> bool {
    SCOPE.try_with(|scope| scope.is_admin && scope.prefix.is_empty()).unwrap_or(true)
}

/// Whether the call under way may see only some volumes, or only some hosts.
pub fn is_scoped() -> bool {
    !covers("")
}

/// Whether the call under way may see the volume, snapshot or host of this name.
pub fn covers(name: &str) -> bool {
    SCOPE.try_with(|scope| name.starts_with(&scope.prefix)).unwrap_or(true)
}

pub(crate) fn attach(metadata: &mut MetadataMap, token: &ApiToken) {
    let mut value = MetadataValue::try_from(token.reveal()).expect("letters and digits");
    value.set_sensitive(true);
    metadata.insert(KEY, value);
}

pub(crate) fn of(headers: &HeaderMap) -> Result<Option<ApiToken>, Status> {
    let text = headers.get(KEY).map(|value| value.to_str().unwrap_or_default());
    text.map(str::parse).transpose().map_err(|why: String| Status::unauthenticated(why))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::required_roles::RIGHTS;

    fn calls(role: TokenRole) -> Vec<&'static str> {
        let scope = Scope { prefix: "k8s-".into(), ..Scope::default() };
        let grant = Grant { user: "token:a".into(), role, scope };
        let allowed = RIGHTS.iter().filter(|right| grant.authorize(right).is_ok());
        allowed.map(|right| right.call.trim_start_matches("spline.mds.v1.")).collect()
    }

    #[test]
    fn a_scraper_has_no_call() {
        let grant =
            Grant { user: "token:a".into(), role: TokenRole::Scraper, scope: Scope::default() };
        assert!(RIGHTS.iter().all(|right| grant.authorize(right).is_err()));
    }

    #[test]
    fn a_signer_has_four_calls_and_an_operator_of_its_prefix_none_of_them() {
        let own = calls(TokenRole::Signer);
        assert_eq!(own, ["Hosts/List", "Hosts/Add", "Hosts/Remove", "Tokens/Check"]);
        assert!(calls(TokenRole::Operator).iter().all(|call| !own.contains(call)));
    }
}
