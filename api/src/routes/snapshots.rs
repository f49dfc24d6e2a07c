//! Snapshots, their diffs, and rollbacks.

use super::{Mds, Outcome, Page, Paging, Reply, created, label_changes, new_labels};
use super::{optional, parsed, selectors};
use crate::extractors::{Json, Query, Target};
use crate::problem::invalid;
use axum::Extension;
use serde::Deserialize;
use spline_admin::snapshots::{Cut, DeletedSnapshot, DiffPage, Snapshot};
use spline_admin::volumes::Volume;
use spline_types::VolumeName;
use std::collections::BTreeMap;
use std::num::NonZero;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(list_snapshots, create_snapshots))
        .routes(routes!(create_snapshot, label_snapshot, delete_snapshot))
        .routes(routes!(diff_snapshots))
        .routes(routes!(roll_back))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct SnapshotFilter {
    /// Only those of this volume.
    volume: Option<String>,
    /// `KEY=VALUE`, `KEY!=VALUE`, `KEY` or `!KEY`, separated by commas. All must hold.
    label: Option<String>,
    /// Also those that are only kept for a clone, a task or a reader.
    #[serde(default)]
    hidden: bool,
}

/// List snapshots, the oldest of each volume first
#[utoipa::path(get, path = "/snapshots", params(SnapshotFilter, Paging),
    responses((status = 200, description = "OK", body = Page<Snapshot>)))]
async fn list_snapshots(
    Extension(mds): Mds,
    Query(filter): Query<SnapshotFilter>,
    Query(paging): Query<Paging>,
) -> Reply<Page<Snapshot>> {
    let read = |text: &str| {
        let (volume, era) = text.split_once('.')?;
        Some((volume.parse().ok()?, era.parse().ok()?))
    };
    let wrong = || invalid("after must be the next of a page of this list");
    let after = paging.after.as_deref().map(|text| read(text).ok_or_else(wrong)).transpose()?;
    let (of, labels) = (optional(filter.volume.as_deref())?, selectors(filter.label.as_deref())?);

    let (items, next) = mds.snapshot_page(of.as_ref(), filter.hidden, &labels, after).await?;
    let position = |(volume, era): (u64, u64)| format!("{volume}.{era}");
    paging.cut(items, next.map(position), |it| position((it.volume_id, it.era)))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct SnapshotGroup {
    /// Each as `VOLUME@SNAPSHOT`.
    names: Vec<String>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

/// Take snapshots of several volumes at the same instant. May be repeated
#[utoipa::path(post, path = "/snapshots", request_body = SnapshotGroup, responses(
    (status = 201, description = "Created", body = Cut),
    (status = 200, description = "They exist", body = Cut),
))]
async fn create_snapshots(Extension(mds): Mds, Json(group): Json<SnapshotGroup>) -> Outcome<Cut> {
    let names = group.names.iter().map(|name| parsed(name)).collect::<Result<Vec<_>, _>>()?;
    let cut = mds.cut(&names, false, &new_labels(group.labels)?).await?;
    Ok((created(!cut.existed), Json(cut)))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewSnapshot {
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

/// Take a snapshot
#[utoipa::path(put, path = "/snapshots/{snapshot}", request_body = NewSnapshot, responses(
    (status = 201, description = "Created", body = Cut),
    (status = 200, description = "It exists", body = Cut),
))]
async fn create_snapshot(
    Extension(mds): Mds,
    Target(name): Target<VolumeName>,
    Json(new): Json<NewSnapshot>,
) -> Outcome<Cut> {
    let cut = mds.cut(&[name], false, &new_labels(new.labels)?).await?;
    Ok((created(!cut.existed), Json(cut)))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct SnapshotChange {
    /// `null` removes a label.
    labels: BTreeMap<String, Option<String>>,
}

/// Set and remove labels of a snapshot
#[utoipa::path(patch, path = "/snapshots/{snapshot}", request_body = SnapshotChange,
    responses((status = 200, description = "OK", body = Snapshot)))]
async fn label_snapshot(
    Extension(mds): Mds,
    Target(name): Target<VolumeName>,
    Json(change): Json<SnapshotChange>,
) -> Reply<Snapshot> {
    Ok(Json(mds.label_snapshot(&name, &label_changes(change.labels)?).await?))
}

/// Delete a snapshot. Its clones go on working
#[utoipa::path(delete, path = "/snapshots/{snapshot}",
    responses((status = 200, description = "OK", body = DeletedSnapshot)))]
async fn delete_snapshot(
    Extension(mds): Mds,
    Target(name): Target<VolumeName>,
) -> Reply<DeletedSnapshot> {
    Ok(Json(mds.delete_snapshot(name.as_str()).await?))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct DiffQuery {
    /// An older snapshot of the same volume: the part of its name after the `@`.
    from: String,
    /// The `next` of the page before.
    after: Option<String>,
    /// Most ranges.
    #[param(value_type = Option<u32>, minimum = 1, maximum = 65536, default = 65536)]
    limit: Option<NonZero<u32>>,
}

/// List the ranges in which a snapshot may differ from an older one
#[utoipa::path(get, path = "/snapshots/{snapshot}/diff", params(DiffQuery),
    responses((status = 200, description = "OK", body = DiffPage)))]
async fn diff_snapshots(
    Extension(mds): Mds,
    Target(name): Target<VolumeName>,
    Query(DiffQuery { from, after, limit }): Query<DiffQuery>,
) -> Reply<DiffPage> {
    Ok(Json(mds.diff_page(&name, &parsed(&from)?, after, limit.map(NonZero::get)).await?))
}

/// Roll a volume that is not open back. It is done when its `rollback` is `null`
#[utoipa::path(post, path = "/snapshots/{snapshot}/rollback",
    responses((status = 200, description = "OK", body = Volume)))]
async fn roll_back(Extension(mds): Mds, Target(name): Target<VolumeName>) -> Reply<Volume> {
    Ok(Json(mds.roll_back(&name, false).await?))
}
