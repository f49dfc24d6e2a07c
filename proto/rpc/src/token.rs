//! Calls that are made with a token of the HTTP API, and have its rights instead of their caller's.
//!
//! The [`guard`](crate::guard) checks the role. Only the service can tell which volumes a call is
//! about, so it asks [`covers`]. Must never know where tokens are stored.

use crate::required_roles::{Right, Role};
use futures_util::future::BoxFuture;
use spline_trust::{ApiToken, TokenHash, TokenRole};
use std::sync::Arc;
use tonic::Status;
use tonic::codegen::http::HeaderMap;
use tonic::metadata::{MetadataMap, MetadataValue};

/// Key of the gRPC metadata that has the token.
const KEY: &str = "spline-token";

tokio::task_local! {
    static PREFIX: String;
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
    /// The beginning of the names of its volumes, or of a signer's hosts; empty for all.
    pub prefix: String,
}

impl Grant {
    pub(crate) fn authorize(&self, right: &Right) -> Result<(), Status> {
        let remedy = match (right.role, self.role) {
            (_, TokenRole::Signer) if right.is_for_signers => return Ok(()),
            (_, TokenRole::Signer) => format!("it is only for the hosts in {}", self.prefix),
            (Role::Reader | Role::Admin, _) if !self.prefix.is_empty() && !right.is_scoped => {
                format!("it is only for the volumes in {}", self.prefix)
            }
            (Role::Reader, _) | (Role::Admin, TokenRole::Admin) => return Ok(()),
            (Role::Admin, TokenRole::Operator) if right.is_scoped => return Ok(()),
            (Role::Admin, _) => format!("that needs the role {}", right.token_role()),
            _ => "no token may".to_owned(),
        };
        Err(Status::permission_denied(format!("{} may not {}: {remedy}", self.user, right.does)))
    }
}

/// Does the work of a call that has a prefix: that of its token, or of its host's role `mount`.
/// Tasks that it spawns do not belong to the call.
pub(crate) async fn within<T>(prefix: String, work: impl Future<Output = T>) -> T {
    PREFIX.scope(prefix, work).await
}

/// The beginning of the names of the volumes that the call under way may see; empty for all.
pub fn prefix() -> String {
    PREFIX.try_with(String::clone).unwrap_or_default()
}

/// Whether the call under way is made with a token, or by a host with the role `mount`.
pub fn is_used() -> bool {
    PREFIX.try_with(|_| ()).is_ok()
}

/// Whether the call under way may see only some volumes, or only some hosts.
pub fn is_scoped() -> bool {
    !covers("")
}

/// Whether the call under way may see the volume, snapshot or host of this name.
pub fn covers(name: &str) -> bool {
    PREFIX.try_with(|prefix| name.starts_with(prefix)).unwrap_or(true)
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
        let grant = Grant { user: "token:a".into(), role, prefix: "k8s-".into() };
        let allowed = RIGHTS.iter().filter(|right| grant.authorize(right).is_ok());
        allowed.map(|right| right.call.trim_start_matches("spline.mds.v1.")).collect()
    }

    #[test]
    fn a_signer_has_four_calls_and_an_operator_of_its_prefix_none_of_them() {
        let own = calls(TokenRole::Signer);
        assert_eq!(own, ["Hosts/List", "Hosts/Add", "Hosts/Remove", "Tokens/Check"]);
        assert!(calls(TokenRole::Operator).iter().all(|call| !own.contains(call)));
    }
}
