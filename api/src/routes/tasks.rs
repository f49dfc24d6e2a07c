//! Tasks and schedules.

use super::{Mds, Page, Paging, Reply, descending};
use crate::extractors::{Json, Query, Target};
use axum::Extension;
use serde::{Deserialize, Serialize};
use spline_admin::tasks::{Schedule, Task};
use spline_types::VolumeName;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(list_tasks))
        .routes(routes!(get_task))
        .routes(routes!(cancel_task))
        .routes(routes!(list_schedules))
        .routes(routes!(set_schedule))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct TaskFilter {
    /// Also the last ones that have ended.
    #[serde(default)]
    ended: bool,
}

/// List the tasks that wait or run, the newest first
#[utoipa::path(get, path = "/tasks", params(TaskFilter, Paging),
    responses((status = 200, description = "OK", body = Page<Task>)))]
async fn list_tasks(
    Extension(mds): Mds,
    Query(filter): Query<TaskFilter>,
    Query(paging): Query<Paging>,
) -> Reply<Page<Task>> {
    paging.of_all(mds.tasks(filter.ended).await?.tasks, |task| descending(task.id))
}

/// Show a task. It has ended when its `state` is `done`, `failed` or `cancelled`
#[utoipa::path(get, path = "/tasks/{task}",
    responses((status = 200, description = "OK", body = Task)))]
async fn get_task(Extension(mds): Mds, Target(id): Target<u64>) -> Reply<Task> {
    Ok(Json(mds.task(id).await?))
}

/// Stop a task for good
#[utoipa::path(post, path = "/tasks/{task}/cancel",
    responses((status = 200, description = "OK", body = Task)))]
async fn cancel_task(Extension(mds): Mds, Target(id): Target<u64>) -> Reply<Task> {
    Ok(Json(mds.cancel_task(id).await?))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ScheduleFilter {
    /// Only those of this volume.
    volume: Option<String>,
}

/// List schedules. Those of snapshots have no `store`
#[utoipa::path(get, path = "/schedules", params(ScheduleFilter, Paging),
    responses((status = 200, description = "OK", body = Page<Schedule>)))]
async fn list_schedules(
    Extension(mds): Mds,
    Query(filter): Query<ScheduleFilter>,
    Query(paging): Query<Paging>,
) -> Reply<Page<Schedule>> {
    let volume = filter.volume.unwrap_or_default();
    let mut all = mds.schedules(volume.clone(), false).await?;
    all.extend(mds.schedules(volume, true).await?);
    paging.of_all(all, |schedule| format!("{} {}", schedule.volume, schedule.store))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewSchedule {
    /// As `spline snapshot schedule` takes it; `off` ends the schedule.
    #[schema(example = "every 1h keep 24 hourly 7 daily")]
    rule: String,
    /// Makes it a schedule of backups to this store, instead of one of snapshots.
    store: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct ScheduleReply {
    /// `null` if it is off.
    schedule: Option<Schedule>,
}

/// Take snapshots or backups of a volume regularly
#[utoipa::path(put, path = "/schedules/{volume}", request_body = NewSchedule,
    responses((status = 200, description = "OK", body = ScheduleReply)))]
async fn set_schedule(
    Extension(mds): Mds,
    Target(name): Target<VolumeName>,
    Json(new): Json<NewSchedule>,
) -> Reply<ScheduleReply> {
    let schedule = mds.set_schedule(name.to_string(), new.store, new.rule).await?;
    Ok(Json(ScheduleReply { schedule }))
}
