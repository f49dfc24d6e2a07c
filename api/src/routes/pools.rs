//! Pools with their space, and quotas.

use super::{Mds, Page, Paging, Reply};
use crate::extractors::{Json, Query, Target};
use crate::problem::{Problem, invalid};
use axum::Extension;
use axum::http::StatusCode;
use serde::Deserialize;
use spline_admin::pools::{Pool, Quota};
use spline_types::{DiskClass, PoolName};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(list_pools))
        .routes(routes!(create_pool, delete_pool))
        .routes(routes!(set_pool_code))
        .routes(routes!(list_quotas))
        .routes(routes!(set_quota, delete_quota))
}

/// List the pools and their space
#[utoipa::path(get, path = "/pools",
    responses((status = 200, description = "OK", body = Page<Pool>)))]
async fn list_pools(Extension(mds): Mds) -> Reply<Page<Pool>> {
    Ok(Json(Page { items: mds.pools().await?, next: None }))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewPool {
    /// The class of its disks.
    #[schema(example = "nvme")]
    class: String,
    /// By default as many as the pool `default` has. Do not use 2: a quorum then needs both, so
    /// guests wait while either disk is away, and its loss needs a salvage.
    #[schema(minimum = 1, maximum = 7)]
    replicas: Option<u32>,
}

/// Make a pool of all disks of a class
#[utoipa::path(put, path = "/pools/{pool}", request_body = NewPool,
    responses((status = 200, description = "OK", body = Pool)))]
async fn create_pool(
    Extension(mds): Mds,
    Target(name): Target<PoolName>,
    Json(pool): Json<NewPool>,
) -> Reply<Pool> {
    if pool.replicas == Some(0) {
        return Err(invalid("replicas must be at least 1"));
    }
    let class = DiskClass::of_disk(&pool.class).map_err(invalid)?;
    Ok(Json(mds.create_pool(&name, &class, pool.replicas).await?))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct PoolCode {
    /// `4+2` or `off`.
    #[schema(example = "4+2")]
    code: String,
    /// Data is coded that has not changed for so long. At first an hour.
    code_after_seconds: Option<u64>,
    /// Also with fewer than six hosts or zones.
    #[serde(default)]
    force: bool,
}

/// Turn erasure coding on or off
#[utoipa::path(put, path = "/pools/{pool}/code", request_body = PoolCode,
    responses((status = 200, description = "OK", body = Pool)))]
async fn set_pool_code(
    Extension(mds): Mds,
    Target(name): Target<PoolName>,
    Json(asked): Json<PoolCode>,
) -> Reply<Pool> {
    Ok(Json(mds.set_pool_code(&name, &asked.code, asked.code_after_seconds, asked.force).await?))
}

/// Remove a pool that holds no volume
#[utoipa::path(delete, path = "/pools/{pool}", responses((status = 204, description = "Done")))]
async fn delete_pool(
    Extension(mds): Mds,
    Target(name): Target<PoolName>,
) -> Result<StatusCode, Problem> {
    mds.remove_pool(&name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// List the quotas, and how much of each is used
#[utoipa::path(get, path = "/quotas", params(Paging),
    responses((status = 200, description = "OK", body = Page<Quota>)))]
async fn list_quotas(Extension(mds): Mds, Query(paging): Query<Paging>) -> Reply<Page<Quota>> {
    paging.of_all(mds.quotas().await?, |quota| quota.prefix.clone())
}

/// What is missing has no limit.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct QuotaLimits {
    /// Most that the sizes of the volumes may add up to.
    max_bytes: Option<u64>,
    max_volumes: Option<u64>,
}

/// Limit the volumes whose names begin with a prefix
#[utoipa::path(put, path = "/quotas/{prefix}", request_body = QuotaLimits,
    responses((status = 200, description = "OK", body = Quota)))]
async fn set_quota(
    Extension(mds): Mds,
    Target(prefix): Target<String>,
    Json(limits): Json<QuotaLimits>,
) -> Reply<Quota> {
    Ok(Json(mds.set_quota(&prefix, Some(limits.max_bytes), Some(limits.max_volumes)).await?))
}

/// Remove a quota
#[utoipa::path(delete, path = "/quotas/{prefix}", responses((status = 204, description = "Done")))]
async fn delete_quota(
    Extension(mds): Mds,
    Target(prefix): Target<String>,
) -> Result<StatusCode, Problem> {
    mds.set_quota(&prefix, Some(None), Some(None)).await?;
    Ok(StatusCode::NO_CONTENT)
}
