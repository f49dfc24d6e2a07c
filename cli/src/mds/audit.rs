//! Reads the audit log.

use super::MdsClient;
use serde::Serialize;
use spline_rpc::mds as pb;
use spline_rpc::mds::audit_client::AuditClient;

/// One call.
#[derive(Debug, Serialize)]
pub(crate) struct Entry {
    pub(crate) number: u64,
    pub(crate) time_unix_ms: u64,
    pub(crate) user: Option<String>,
    pub(crate) host: Option<String>,
    pub(crate) address: Option<String>,
    pub(crate) action: String,
    pub(crate) details: String,
    /// `ok`, `failed` or `unknown`.
    pub(crate) outcome: String,
    pub(crate) error: Option<String>,
}

impl MdsClient {
    /// The newest entries that match, at most `count`, the newest first.
    pub(crate) async fn audit(&self, filter: Filter, count: u32) -> anyhow::Result<Vec<Entry>> {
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
            let page = self
                .ensure(request.clone(), |to, request| async {
                    AuditClient::new(to).list(request).await
                })
                .await?;
            all.extend(page.entries.into_iter().map(entry));
            (request.before, request.limit) = (page.next, count.saturating_sub(all.len() as u32));
            if request.before.is_none() || request.limit == 0 {
                return Ok(all);
            }
        }
    }
}

fn entry(pb: pb::AuditEntry) -> Entry {
    let known = |text: String| Some(text).filter(|text| !text.is_empty());
    Entry {
        number: pb.number,
        time_unix_ms: pb.unix_ms,
        user: known(pb.user),
        host: known(pb.host),
        address: known(pb.address),
        action: pb.action,
        details: pb.details,
        outcome: pb.outcome,
        error: known(pb.error),
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct Filter {
    /// Only what was done to this volume, snapshot, host, store or the like
    #[arg(value_name = "NAME")]
    pub(crate) about: Option<String>,
    /// Only this action, such as volume.delete, or this kind, such as volume
    #[arg(long)]
    pub(crate) action: Option<String>,
    /// Only calls of this user
    #[arg(long)]
    pub(crate) user: Option<String>,
    /// Only calls from this host: its name or its IP address
    #[arg(long)]
    pub(crate) host: Option<String>,
    /// Only calls that have failed, or whose outcome is unknown
    #[arg(long)]
    pub(crate) failed: bool,
    /// Only from this time on: how long ago, such as 2h, or a time in UTC, such as 2026-03-01 or
    /// 2026-03-01T14:00
    #[arg(long, value_name = "TIME", value_parser = crate::flags::value::time)]
    pub(crate) since: Option<u64>,
    /// Only before this time
    #[arg(long, value_name = "TIME", value_parser = crate::flags::value::time)]
    pub(crate) until: Option<u64>,
    /// Only entries with a lower number: the page before
    #[arg(long, value_name = "NUMBER")]
    pub(crate) before: Option<u64>,
    /// Only entries with a higher number: what is new since then
    #[arg(long, value_name = "NUMBER")]
    pub(crate) after: Option<u64>,
}
