//! Reads the audit log.

use crate::MdsClient;
use crate::error::Result;
use crate::message_macro::{non_empty, plain_message};
use serde::Serialize;
use spline_rpc::mds as pb;
use utoipa::ToSchema;

/// Which entries to list. They must match all that is set.
#[derive(Clone, Debug, Default)]
pub struct AuditFilter {
    /// The volume, snapshot, host, store or the like to which something was done.
    pub about: Option<String>,
    /// An action such as `volume.delete`, or a kind such as `volume`.
    pub action: Option<String>,
    /// The calling user.
    pub user: Option<String>,
    /// The calling host: its name or its IP address.
    pub host: Option<String>,
    /// Only calls that have failed, or whose outcome is unknown.
    pub failed: bool,
    /// From this time on, milliseconds since 1970.
    pub since: Option<u64>,
    /// Before this time.
    pub until: Option<u64>,
    /// Only entries with a lower number.
    pub before: Option<u64>,
    /// Only entries with a higher number.
    pub after: Option<u64>,
}

plain_message! {
    /// One call.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct AuditEntry from message: pb::AuditEntry;

    /// Higher for each later call.
    pub number: u64,
    /// When it was made, milliseconds since 1970.
    pub time_unix_ms: u64 = message.unix_ms,
    /// The calling user, if known.
    pub user: Option<String> = non_empty(message.user),
    /// The calling host, if known.
    pub host: Option<String> = non_empty(message.host),
    /// Where the call came from; `None` for a local one.
    pub address: Option<String> = non_empty(message.address),
    /// Such as `volume.delete`.
    pub action: String,
    /// What the call was about.
    pub details: String,
    /// `ok`, `failed` or `unknown`.
    pub outcome: String,
    /// Why it has failed.
    pub error: Option<String> = non_empty(message.error),
}

impl MdsClient {
    /// The newest entries that match, at most `count`, the newest first.
    pub async fn audit(&self, filter: AuditFilter, count: u32) -> Result<Vec<AuditEntry>> {
        let mut request = pb::ListAuditRequest {
            before: filter.before,
            after: filter.after.unwrap_or_default(),
            limit: count,
            since_unix_ms: filter.since.unwrap_or_default(),
            until_unix_ms: filter.until,
            user: filter.user.unwrap_or_default(),
            host: filter.host.unwrap_or_default(),
            action: filter.action.unwrap_or_default(),
            about: filter.about.unwrap_or_default(),
            failed: filter.failed,
        };
        let mut all = Vec::new();
        loop {
            // Only admins may, so each call begins where the user is known.
            let page = self.ensure(pb::audit::List, request.clone()).await?;
            all.extend(page.entries.into_iter().map(AuditEntry::from));
            (request.before, request.limit) = (page.next, count.saturating_sub(all.len() as u32));
            if request.before.is_none() || request.limit == 0 {
                return Ok(all);
            }
        }
    }
}
