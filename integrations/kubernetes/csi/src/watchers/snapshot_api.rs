//! The objects of Kubernetes' snapshot controller, as far as the driver reads them. They are custom
//! resources, which a cluster may lack.

use crate::DRIVER;
use anyhow::{Context, ensure};
use k8s_openapi::api::core::v1::ObjectReference;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, Object};
use kube::{Api, Client, ResourceExt};
use serde::Deserialize;

pub(super) const GROUP: &str = "snapshot.storage.k8s.io";
/// An admin's consent that a snapshot of a raw device becomes a file system, or the reverse.
const MAY_CHANGE_MODE: &str = "snapshot.storage.kubernetes.io/allow-volume-mode-change";

/// A VolumeSnapshotContent or a VolumeGroupSnapshotContent.
pub(super) type Content = Object<ContentSpec, ContentStatus>;

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ContentSpec {
    pub(super) driver: String,
    pub(super) deletion_policy: String,
    pub(super) source: Source,
    source_volume_mode: Option<String>,
    /// The user's object.
    #[serde(rename = "volumeSnapshotRef", alias = "volumeGroupSnapshotRef")]
    pub(super) owner: ObjectReference,
}

/// Volumes of which a snapshot is to be made, or snapshots that exist.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Source {
    pub(super) volume_handle: Option<String>,
    pub(super) snapshot_handle: Option<String>,
    pub(super) volume_handles: Vec<String>,
    pub(super) group_snapshot_handles: Option<GroupHandles>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct GroupHandles {
    pub(super) volume_group_snapshot_handle: String,
    pub(super) volume_snapshot_handles: Vec<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct ContentStatus {
    pub(super) ready_to_use: bool,
    pub(super) snapshot_handle: Option<String>,
    pub(super) volume_group_snapshot_handle: Option<String>,
    pub(super) error: Option<serde_json::Value>,
}

pub(super) fn resource(group: &str, version: &str, kind: &str) -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind))
}

/// The id of a user's snapshot, for a claim with this volume mode.
pub(super) async fn handle(
    client: &Client,
    namespace: &str,
    name: &str,
    mode: &Option<String>,
) -> anyhow::Result<String> {
    let kind = resource(GROUP, "v1", "VolumeSnapshot");
    let snapshots = Api::<DynamicObject>::namespaced_with(client.clone(), namespace, &kind);
    let snapshot = snapshots.get(name).await?;
    let not_ready = || format!("the snapshot is not ready yet: name={name}");
    let content = snapshot.data["status"]["boundVolumeSnapshotContentName"].as_str();

    let kind = resource(GROUP, "v1", "VolumeSnapshotContent");
    let contents = Api::<Content>::all_with(client.clone(), &kind);
    let content = contents.get(content.with_context(not_ready)?).await?;
    let ContentSpec { driver, owner, source_volume_mode, .. } = &content.spec;
    ensure!(owner.uid == snapshot.uid(), "the snapshot's content belongs to another: name={name}");
    ensure!(driver == DRIVER, "the snapshot is of another driver: name={name} driver={driver}");

    let may_change = content.annotations().get(MAY_CHANGE_MODE).is_some_and(|it| it == "true");
    ensure!(
        may_change || source_volume_mode.is_none() || source_volume_mode == mode,
        "the snapshot has another volumeMode, and its content lacks {MAY_CHANGE_MODE}: name={name}"
    );
    content.status.and_then(|status| status.snapshot_handle).with_context(not_ready)
}
