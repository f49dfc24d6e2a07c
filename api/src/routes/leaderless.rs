//! What any metadata server tells, also while none leads.

use super::{Mds, Reply};
use crate::extractors::{Json, Query};
use crate::problem::invalid;
use axum::Extension;
use serde::Deserialize;
use spline_admin::history::History;
use spline_admin::metadata_servers::MdsGroup;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

const DAY_MINUTES: u32 = 24 * 60;
const WEEK_MINUTES: u32 = 7 * DAY_MINUTES;
/// Most samples of an answer.
const SAMPLES_MAX: u32 = 360;

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new().routes(routes!(get_history)).routes(routes!(get_quorum))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Period {
    /// How far back.
    #[param(minimum = 1, maximum = 10080, default = 1440)]
    minutes: Option<u32>,
}

/// Show the load and the space of up to a week, in at most 360 samples
#[utoipa::path(get, path = "/history", params(Period),
    responses((status = 200, description = "OK", body = History)))]
async fn get_history(Extension(mds): Mds, Query(period): Query<Period>) -> Reply<History> {
    let minutes = period.minutes.unwrap_or(DAY_MINUTES);
    if !(1..=WEEK_MINUTES).contains(&minutes) {
        return Err(invalid(format!("minutes must be from 1 to {WEEK_MINUTES}")));
    }
    Ok(Json(mds.history(minutes, minutes.div_ceil(SAMPLES_MAX)).await?))
}

/// Show the metadata servers as any one of them sees them, also while none leads
#[utoipa::path(get, path = "/quorum", responses((status = 200, description = "OK", body = MdsGroup)))]
async fn get_quorum(Extension(mds): Mds) -> Reply<MdsGroup> {
    Ok(Json(mds.members_at_once().await?))
}
