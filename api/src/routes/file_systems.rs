//! Shared file systems. They are grown, snapshotted, cloned and deleted as volumes.

use super::volumes::create_unless_there;
use super::{Mds, Outcome, Page, Paging, Reply, created, new_attributes};
use crate::extractors::{Json, Query, Target};
use axum::Extension;
use serde::{Deserialize, Serialize};
use spline_admin::file_systems::{DirectoryQuota, FileSystem, FileSystemDetails};
use spline_admin::volumes::{Volume, VolumeSpec};
use spline_types::{ByteSize, VolumeKind, VolumeName};
use std::collections::BTreeMap;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(list_file_systems))
        .routes(routes!(get_file_system, create_file_system))
        .routes(routes!(inspect_file_system))
        .routes(routes!(list_directory_quotas))
        .routes(routes!(evict_mounts))
}

/// List shared file systems
#[utoipa::path(get, path = "/file-systems", params(Paging),
    responses((status = 200, description = "OK", body = Page<FileSystem>)))]
async fn list_file_systems(
    Extension(mds): Mds,
    Query(paging): Query<Paging>,
) -> Reply<Page<FileSystem>> {
    paging.of_all(mds.file_systems().await?.file_systems, |it| it.name.clone())
}

/// Show a shared file system. Its volume has the same name
#[utoipa::path(get, path = "/file-systems/{volume}",
    responses((status = 200, description = "OK", body = FileSystem)))]
async fn get_file_system(
    Extension(mds): Mds,
    Target(name): Target<VolumeName>,
) -> Reply<FileSystem> {
    Ok(Json(mds.file_system(&name).await?))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewFileSystem {
    /// 1 GiB or more.
    #[schema(example = 1073741824)]
    size_bytes: u64,
    /// By default `default`.
    pool: Option<String>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    /// Encrypt it, whatever its pool says.
    #[serde(default)]
    encrypt: bool,
}

/// Create a shared file system. Grow, snapshot, clone and delete it by the routes of volumes
#[utoipa::path(put, path = "/file-systems/{volume}", request_body = NewFileSystem, responses(
    (status = 201, description = "Created", body = Volume),
    (status = 200, description = "It exists as asked for", body = Volume),
))]
async fn create_file_system(
    Extension(mds): Mds,
    Target(name): Target<VolumeName>,
    Json(new): Json<NewFileSystem>,
) -> Outcome<Volume> {
    let attributes = new_attributes(new.pool.as_deref(), new.labels, new.encrypt)?;
    let spec = VolumeSpec {
        kind: Some(VolumeKind::FileSystem),
        attributes,
        ..VolumeSpec::of_size(ByteSize(new.size_bytes))
    };

    let (volume, is_new) = create_unless_there(&mds, &name, spec).await?;

    // Its first server formats it. If there is none, the first mount does, and `formatted` tells.
    let _ = mds.inspect_file_system(&name).await;
    Ok((created(is_new), Json(volume)))
}

/// Show the mounts and locks of a file system. A file server opens it for that
#[utoipa::path(get, path = "/file-systems/{volume}/mounts",
    responses((status = 200, description = "OK", body = FileSystemDetails)))]
async fn inspect_file_system(
    Extension(mds): Mds,
    Target(name): Target<VolumeName>,
) -> Reply<FileSystemDetails> {
    Ok(Json(mds.inspect_file_system(&name).await?))
}

/// List the directory quotas of a file system, by path. A file server opens it for that
#[utoipa::path(get, path = "/file-systems/{volume}/quotas", params(Paging),
    responses((status = 200, description = "OK", body = Page<DirectoryQuota>)))]
async fn list_directory_quotas(
    Extension(mds): Mds,
    Target(name): Target<VolumeName>,
    Query(paging): Query<Paging>,
) -> Reply<Page<DirectoryQuota>> {
    // Two quotas have one path if a directory was renamed.
    paging.of_all(mds.directory_quotas(&name).await?, |it| format!("{} {}", it.path, it.inode))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Eviction {
    /// The host, as its mounts name it.
    host: String,
    /// Also mounts that are connected.
    #[serde(default)]
    force: bool,
}

#[derive(Serialize, ToSchema)]
struct Evicted {
    /// How many mounts.
    evicted: u32,
}

/// Evict the mounts of a host. They lose their locks, and what they have not synced
#[utoipa::path(post, path = "/file-systems/{volume}/evict", request_body = Eviction,
    responses((status = 200, description = "OK", body = Evicted)))]
async fn evict_mounts(
    Extension(mds): Mds,
    Target(name): Target<VolumeName>,
    Json(Eviction { host, force }): Json<Eviction>,
) -> Reply<Evicted> {
    Ok(Json(Evicted { evicted: mds.evict_mounts(&name, &host, force).await? }))
}
