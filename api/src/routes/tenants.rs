//! Tenants, and the public images.

use super::{Mds, Outcome, Page, Paging, Reply, created, optional};
use crate::extractors::{Json, Query, Target};
use crate::problem::Problem;
use axum::Extension;
use axum::http::StatusCode;
use serde::Deserialize;
use spline_admin::tenants::{Tenant, TenantChanges};
use spline_types::{ByteSize, TenantName};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(list_tenants))
        .routes(routes!(add_tenant, change_tenant, remove_tenant))
        .routes(routes!(list_public_images))
}

/// List the tenants with their space and health. A tenant's token sees only its own
#[utoipa::path(get, path = "/tenants", params(Paging),
    responses((status = 200, description = "OK", body = Page<Tenant>)))]
async fn list_tenants(Extension(mds): Mds, Query(paging): Query<Paging>) -> Reply<Page<Tenant>> {
    paging.of_all(mds.tenants().await?.tenants, |tenant| tenant.name.clone())
}

/// List the snapshots that every tenant may clone
#[utoipa::path(get, path = "/public-images", params(Paging),
    responses((status = 200, description = "OK", body = Page<String>)))]
async fn list_public_images(
    Extension(mds): Mds,
    Query(paging): Query<Paging>,
) -> Reply<Page<String>> {
    paging.of_all(mds.tenants().await?.public_images, String::clone)
}

/// What is missing stays as it is.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TenantSettings {
    /// Most that the sizes of its volumes may add up to. A new tenant needs it.
    max_bytes: Option<u64>,
    /// 100 for a new tenant.
    max_volumes: Option<u64>,
    /// Most that it stores in one replica. 0, as for a new tenant: twice `max_bytes`.
    max_stored_bytes: Option<u64>,
    /// The only pool of its new volumes. Empty: any.
    pool: Option<String>,
    /// The wrapping key of its new volumes.
    key: Option<String>,
}

impl TenantSettings {
    fn changes(self) -> Result<TenantChanges, Problem> {
        let pool = |name: String| optional(Some(name.as_str()).filter(|it| !it.is_empty()));
        Ok(TenantChanges {
            size: self.max_bytes.map(ByteSize),
            volumes: self.max_volumes,
            stored: self.max_stored_bytes.map(|bytes| (bytes > 0).then_some(ByteSize(bytes))),
            pool: self.pool.map(pool).transpose()?,
            key: optional(self.key.as_deref())?,
        })
    }
}

/// Add a tenant
#[utoipa::path(put, path = "/tenants/{tenant}", request_body = TenantSettings, responses(
    (status = 201, description = "Created", body = Tenant),
    (status = 200, description = "It exists as asked", body = Tenant)))]
async fn add_tenant(
    Extension(mds): Mds,
    Target(name): Target<TenantName>,
    Json(settings): Json<TenantSettings>,
) -> Outcome<Tenant> {
    let added = mds.add_tenant(name, &settings.changes()?).await?;
    Ok((created(!added.existed), Json(added.tenant.unwrap_or_default())))
}

/// Change a tenant
#[utoipa::path(patch, path = "/tenants/{tenant}", request_body = TenantSettings,
    responses((status = 200, description = "OK", body = Tenant)))]
async fn change_tenant(
    Extension(mds): Mds,
    Target(name): Target<TenantName>,
    Json(settings): Json<TenantSettings>,
) -> Reply<Tenant> {
    Ok(Json(mds.set_tenant(name, &settings.changes()?).await?.tenant.unwrap_or_default()))
}

/// Remove a tenant that has no volumes, hosts and tokens
#[utoipa::path(delete, path = "/tenants/{tenant}",
    responses((status = 204, description = "Done")))]
async fn remove_tenant(
    Extension(mds): Mds,
    Target(name): Target<TenantName>,
) -> Result<StatusCode, Problem> {
    mds.remove_tenant(name).await?;
    Ok(StatusCode::NO_CONTENT)
}
