//! The cluster as a whole: status, load, disks, hosts and the audit log.

use super::{Mds, Page, Paging, Reply};
use crate::extractors::{Json, Query, Target};
use crate::problem::{Code, Problem};
use axum::Extension;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use spline_admin::activity::{Activity, VolumeOrder};
use spline_admin::audit::{AuditEntry, AuditFilter};
use spline_admin::cluster::ClusterStatus;
use spline_admin::disks::{DiskAction, Disks};
use spline_admin::hosts::Hosts;
use spline_admin::metadata_servers::MdsGroup;
use spline_admin::states::CopysetState;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

/// Most copysets of a status, unless all are asked for.
const COPYSETS_SHOWN: usize = 12;

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(get_status))
        .routes(routes!(mute_warning, unmute_warning))
        .routes(routes!(get_load))
        .routes(routes!(list_disks))
        .routes(routes!(drain_disks))
        .routes(routes!(maintain_disks))
        .routes(routes!(keep_disks))
        .routes(routes!(list_hosts))
        .routes(routes!(invite_host))
        .routes(routes!(list_metadata_servers))
        .routes(routes!(list_audit))
}

#[derive(Serialize, ToSchema)]
struct Status {
    #[serde(flatten)]
    cluster: ClusterStatus,
    /// The number of all copysets.
    copyset_count: usize,
    /// Those of them that are healthy.
    healthy_copysets: usize,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct StatusDetail {
    /// List all copysets, instead of a dozen that are not healthy.
    #[serde(default)]
    copysets: bool,
}

/// Show whether guests can write, the warnings, and the chunkservers
#[utoipa::path(get, path = "/status", params(StatusDetail),
    responses((status = 200, description = "OK", body = Status)))]
async fn get_status(Extension(mds): Mds, Query(detail): Query<StatusDetail>) -> Reply<Status> {
    let mut cluster = mds.status().await?;
    let copyset_count = cluster.copysets.len();
    let healthy_copysets =
        cluster.copysets.iter().filter(|it| it.state == CopysetState::Healthy).count();

    if !detail.copysets {
        cluster.copysets.retain(|copyset| copyset.state != CopysetState::Healthy);
        cluster.copysets.sort_by_key(|copyset| copyset.state != CopysetState::Unavailable);
        cluster.copysets.truncate(COPYSETS_SHOWN);
    }
    Ok(Json(Status { cluster, copyset_count, healthy_copysets }))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Mute {
    /// For how long.
    #[schema(minimum = 1, maximum = 2_592_000, example = 86400)]
    seconds: u32,
}

/// Hide a warning from the console and the webhooks, unless it becomes critical
#[utoipa::path(put, path = "/mutes/{warning}", request_body = Mute,
    responses((status = 204, description = "Done")))]
async fn mute_warning(
    Extension(mds): Mds,
    Target(id): Target<String>,
    Json(body): Json<Mute>,
) -> Result<StatusCode, Problem> {
    mds.mute(id, body.seconds).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// End a mute
#[utoipa::path(delete, path = "/mutes/{warning}", responses((status = 204, description = "Done")))]
async fn unmute_warning(
    Extension(mds): Mds,
    Target(id): Target<String>,
) -> Result<StatusCode, Problem> {
    mds.unmute(id).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct LoadFilter {
    /// Only this volume counts, and no disks are listed.
    volume: Option<String>,
    /// Most volumes that are listed, the busiest first.
    #[param(maximum = 255, default = 10)]
    limit: Option<u8>,
}

/// Show what volumes and disks do. The figures are complete after some seconds of asking
#[utoipa::path(get, path = "/load", params(LoadFilter),
    responses((status = 200, description = "OK", body = Activity)))]
async fn get_load(Extension(mds): Mds, Query(filter): Query<LoadFilter>) -> Reply<Activity> {
    let (only, limit) = (filter.volume.unwrap_or_default(), filter.limit.unwrap_or(10));
    Ok(Json(mds.activity_of(only, VolumeOrder::Iops, limit.into()).await?))
}

/// List the chunkservers, and what is left on them
#[utoipa::path(get, path = "/disks", responses((status = 200, description = "OK", body = Disks)))]
async fn list_disks(Extension(mds): Mds) -> Reply<Disks> {
    Ok(Json(mds.disks(None, None).await?))
}

/// Begin to move all replicas away. It is done when `replicas` is 0
#[utoipa::path(post, path = "/disks/{disks}/drain",
    responses((status = 200, description = "OK", body = Disks)))]
async fn drain_disks(Extension(mds): Mds, Target(what): Target<String>) -> Reply<Disks> {
    Ok(Json(mds.mark_disks(DiskAction::Drain, &what).await?))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Maintenance {
    /// For how long their replicas are not rebuilt.
    #[schema(minimum = 1, maximum = 86400, example = 1800)]
    seconds: u32,
}

/// Begin a maintenance. The chunkservers may be stopped when `leads` and `nvme_exports` are 0
#[utoipa::path(post, path = "/disks/{disks}/maintain", request_body = Maintenance,
    responses((status = 200, description = "OK", body = Disks)))]
async fn maintain_disks(
    Extension(mds): Mds,
    Target(what): Target<String>,
    Json(body): Json<Maintenance>,
) -> Reply<Disks> {
    Ok(Json(mds.mark_disks(DiskAction::Maintain(body.seconds), &what).await?))
}

/// End a drain or a maintenance
#[utoipa::path(post, path = "/disks/{disks}/keep",
    responses((status = 200, description = "OK", body = Disks)))]
async fn keep_disks(Extension(mds): Mds, Target(what): Target<String>) -> Reply<Disks> {
    Ok(Json(mds.mark_disks(DiskAction::Keep, &what).await?))
}

/// List the hosts
#[utoipa::path(get, path = "/hosts", responses((status = 200, description = "OK", body = Hosts)))]
async fn list_hosts(Extension(mds): Mds) -> Reply<Hosts> {
    Ok(Json(mds.hosts().await?))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewHost {
    /// By default `gateway` and `chunkserver`.
    #[serde(default)]
    roles: Vec<String>,
    /// The tenant to which it belongs. It then has no role, or only `mount`.
    tenant: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct Invitation {
    /// For `spline join`. It works once.
    token: String,
    /// The metadata servers that take it.
    servers: Vec<String>,
    /// What the host may do.
    roles: Vec<String>,
    /// When the token ends, milliseconds since 1970.
    expires_unix_ms: Option<u64>,
}

/// Make a token with which a host joins
#[utoipa::path(post, path = "/hosts/{host}/invite", request_body = NewHost,
    responses((status = 200, description = "OK", body = Invitation)))]
async fn invite_host(
    Extension(mds): Mds,
    Target(name): Target<String>,
    Json(host): Json<NewHost>,
) -> Reply<Invitation> {
    let mut made = match super::optional(host.tenant.as_deref())? {
        Some(tenant) => mds.add_hosts_of(tenant, vec![name], host.roles).await?,
        None => mds.add_hosts(vec![name], host.roles, false).await?,
    };
    let made = made
        .pop()
        .ok_or_else(|| Code::Internal.because("the metadata server has made no token"))?;
    let (token, servers, roles) = (made.token, made.servers, made.roles);
    Ok(Json(Invitation { token, servers, roles, expires_unix_ms: made.expires_unix_ms }))
}

/// List the metadata servers
#[utoipa::path(get, path = "/metadata-servers",
    responses((status = 200, description = "OK", body = MdsGroup)))]
async fn list_metadata_servers(Extension(mds): Mds) -> Reply<MdsGroup> {
    Ok(Json(mds.members().await?))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct AuditQuery {
    /// The volume, host, store or the like to which something was done.
    about: Option<String>,
    /// An action such as `volume.delete`, or a kind such as `volume`.
    action: Option<String>,
    /// A user, `token:NAME` or `console:USER`.
    user: Option<String>,
    /// Only calls that have failed, or whose outcome is unknown.
    #[serde(default)]
    failed: bool,
    /// From this time on, milliseconds since 1970.
    since: Option<u64>,
    /// Before this time.
    until: Option<u64>,
}

/// List the audit log, the newest first
#[utoipa::path(get, path = "/audit", params(AuditQuery, Paging),
    responses((status = 200, description = "OK", body = Page<AuditEntry>)))]
async fn list_audit(
    Extension(mds): Mds,
    Query(query): Query<AuditQuery>,
    Query(paging): Query<Paging>,
) -> Reply<Page<AuditEntry>> {
    let (AuditQuery { about, action, user, failed, since, until }, before) =
        (query, paging.after()?);
    let filter =
        AuditFilter { about, action, user, failed, since, until, before, ..Default::default() };
    let entries = mds.audit(filter, paging.limit()? + 1).await?;
    paging.cut(entries, None, |entry| entry.number.to_string())
}
