//! Mirrors to and from other sites. They are changed on the command line.

use super::{Mds, Page, Paging, Reply};
use crate::extractors::Query;
use axum::Extension;
use spline_admin::mirrors::Mirror;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new().routes(routes!(list_mirrors))
}

/// List the mirrors, with the role of this site and the age of their recovery points
#[utoipa::path(get, path = "/mirrors", params(Paging),
    responses((status = 200, description = "OK", body = Page<Mirror>)))]
async fn list_mirrors(Extension(mds): Mds, Query(paging): Query<Paging>) -> Reply<Page<Mirror>> {
    paging.of_all(mds.mirrors().await?, |mirror| mirror.name.clone())
}
