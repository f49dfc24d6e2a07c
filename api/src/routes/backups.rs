//! Backups of volumes, and their stores.

use super::{Mds, Outcome, Page, Paging, Reply, descending, new_attributes, optional, parsed};
use crate::extractors::{Json, Query, Target};
use crate::problem::Problem;
use axum::Extension;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use spline_admin::backups::{AddStoreReply, BackupStore, CreateBackupReply};
use spline_admin::backups::{RestoredVolume, VolumeBackup};
use spline_types::ByteSize;
use std::collections::BTreeMap;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(list_stores))
        .routes(routes!(add_store, remove_store))
        .routes(routes!(list_backups, create_backup))
        .routes(routes!(delete_backup))
        .routes(routes!(restore_backup))
}

fn accepted(has_task: bool) -> StatusCode {
    if has_task { StatusCode::ACCEPTED } else { StatusCode::OK }
}

/// List the backup stores
#[utoipa::path(get, path = "/stores",
    responses((status = 200, description = "OK", body = Page<BackupStore>)))]
async fn list_stores(Extension(mds): Mds) -> Reply<Page<BackupStore>> {
    Ok(Json(Page { items: mds.stores().await?, next: None }))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewStore {
    /// `s3://BUCKET/PREFIX` or `file:///PATH`. Its keys belong into the workers' files.
    url: String,
    #[serde(default)]
    endpoint: String,
    #[serde(default)]
    region: String,
    #[serde(default)]
    read_only: bool,
}

/// Add a backup store, after a worker has tested it
#[utoipa::path(put, path = "/stores/{store}", request_body = NewStore,
    responses((status = 200, description = "OK", body = AddStoreReply)))]
async fn add_store(
    Extension(mds): Mds,
    Target(name): Target<String>,
    Json(NewStore { url, endpoint, region, read_only }): Json<NewStore>,
) -> Reply<AddStoreReply> {
    Ok(Json(mds.add_store(BackupStore { name, url, endpoint, region, read_only }).await?))
}

/// Forget a backup store. Its backups stay where they are
#[utoipa::path(delete, path = "/stores/{store}", responses((status = 204, description = "Done")))]
async fn remove_store(
    Extension(mds): Mds,
    Target(name): Target<String>,
) -> Result<StatusCode, Problem> {
    mds.remove_store(name).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct StoreChoice {
    /// Only in this store.
    store: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct BackupFilter {
    /// Only those of the volumes that have or had this name.
    volume: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct BackupPage {
    items: Vec<VolumeBackup>,
    /// `after` for the next page; `null` if this is the last.
    next: Option<String>,
    /// Why the backups of some stores are missing.
    failures: Vec<String>,
}

/// List backups, the newest first. Each request reads the stores
#[utoipa::path(get, path = "/backups", params(BackupFilter, StoreChoice, Paging),
    responses((status = 200, description = "OK", body = BackupPage)))]
async fn list_backups(
    Extension(mds): Mds,
    Query(filter): Query<BackupFilter>,
    Query(choice): Query<StoreChoice>,
    Query(paging): Query<Paging>,
) -> Reply<BackupPage> {
    let (all, failures) = mds.backups(choice.store, optional(filter.volume.as_deref())?).await?;
    let position =
        |it: &VolumeBackup| format!("{}.{}.{}", descending(it.created_unix_ms), it.id, it.store);
    let Json(Page { items, next }) = paging.of_all(all, position)?;
    Ok(Json(BackupPage { items, next, failures }))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewBackup {
    /// A volume, or `VOLUME@SNAPSHOT`.
    source: String,
    /// Needed if there are several.
    store: Option<String>,
    /// With a name, or of a snapshot, the request may be repeated.
    name: Option<String>,
    /// Read all data, not only what has changed.
    #[serde(default)]
    full: bool,
}

/// Back a volume or a snapshot up
#[utoipa::path(post, path = "/backups", request_body = NewBackup, responses(
    (status = 202, description = "A task does it", body = CreateBackupReply),
    (status = 200, description = "The backup exists", body = CreateBackupReply),
))]
async fn create_backup(
    Extension(mds): Mds,
    Json(new): Json<NewBackup>,
) -> Outcome<CreateBackupReply> {
    let made = mds.create_backup(&parsed(&new.source)?, new.store, new.name, new.full).await?;
    Ok((accepted(made.task.is_some()), Json(made)))
}

/// Delete a backup
#[utoipa::path(delete, path = "/backups/{backup}", params(StoreChoice),
    responses((status = 204, description = "Done")))]
async fn delete_backup(
    Extension(mds): Mds,
    Target(id): Target<String>,
    Query(choice): Query<StoreChoice>,
) -> Result<StatusCode, Problem> {
    mds.delete_backup(&id, choice.store, None).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct BackupRestore {
    /// The name of the new volume.
    volume: String,
    store: Option<String>,
    /// By default that of the backup.
    size_bytes: Option<u64>,
    pool: Option<String>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    /// Copy nothing: the volume keeps reading from the store.
    #[serde(default)]
    lazy: bool,
    /// Refuse a backup that is plain. A restore is encrypted if its backup is.
    #[serde(default)]
    encrypt: bool,
}

/// Make a volume from a backup. It can be used at once. May be repeated until it is opened
#[utoipa::path(post, path = "/backups/{backup}/restore", request_body = BackupRestore, responses(
    (status = 202, description = "A task copies the data", body = RestoredVolume),
    (status = 200, description = "Nothing is to be copied", body = RestoredVolume),
))]
async fn restore_backup(
    Extension(mds): Mds,
    Target(id): Target<String>,
    Json(new): Json<BackupRestore>,
) -> Outcome<RestoredVolume> {
    let attributes = new_attributes(new.pool.as_deref(), new.labels, new.encrypt)?;
    let (name, size) = (parsed(&new.volume)?, new.size_bytes.map(ByteSize));
    let made = mds.restore_backup(&id, new.store, &name, new.lazy, size, &attributes).await?;
    Ok((accepted(made.task.is_some()), Json(made)))
}
