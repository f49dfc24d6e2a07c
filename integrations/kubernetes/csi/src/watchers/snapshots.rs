//! Makes and deletes the snapshots for which Kubernetes' snapshot controller has made a content.

use super::snapshot_api::{Content, GROUP, Source, resource};
use super::{Context, has_finalizer, set_finalizer, watch};
use crate::{DRIVER, names};
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, Patch, PatchParams};
use kube::runtime::controller::Action;
use kube::{Api, ResourceExt};
use serde_json::{Value, json};
use spline_rpc::csi as pb;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Code, Status};

/// Time between two checks whether the cluster has got the resource definitions.
const DISCOVER_EVERY: Duration = Duration::from_secs(10);
/// The snapshot controller sets this on the contents of a group's members.
const MEMBER_OF: &str = "groupsnapshot.storage.k8s.io/volumeGroupSnapshotHandle";

/// What differs between single snapshots and groups.
struct Kind {
    group: &'static str,
    /// The newest first.
    versions: &'static [&'static str],
    name: &'static str,
    operation: &'static str,
    finalizer: &'static str,
    /// The annotation by which the snapshot controller allows the deletion.
    being_deleted: &'static str,
}

static SINGLE: Kind = Kind {
    group: GROUP,
    versions: &["v1"],
    name: "VolumeSnapshotContent",
    operation: "ReconcileSnapshot",
    finalizer: "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection",
    being_deleted: "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted",
};

static GROUPS: Kind = Kind {
    group: "groupsnapshot.storage.k8s.io",
    versions: &["v1", "v1beta2"],
    name: "VolumeGroupSnapshotContent",
    operation: "ReconcileGroupSnapshot",
    finalizer: "groupsnapshot.storage.kubernetes.io/volumegroupsnapshotcontent-bound-protection",
    being_deleted: "groupsnapshot.storage.kubernetes.io/volumegroupsnapshot-being-deleted",
};

pub(super) async fn watch_all(context: &Arc<Context>) {
    tokio::join!(watch_kind(context, &SINGLE), watch_kind(context, &GROUPS));
}

async fn watch_kind(context: &Arc<Context>, kind: &'static Kind) {
    for round in 0.. {
        for version in kind.versions {
            let resource = resource(kind.group, version, kind.name);
            let api = Api::<Content>::all_with(context.client.clone(), &resource);
            let first = ListParams::default().limit(1);
            if let Ok(Ok(_)) = tokio::time::timeout(DISCOVER_EVERY, api.list(&first)).await {
                let step = |context, content| reconcile(context, api.clone(), kind, content);
                return watch(context, api.clone(), resource, kind.operation, step).await;
            }
        }

        if round == 0u64 {
            tracing::info!(kind = kind.name, "waiting until Kubernetes has this kind of object");
        }
        tokio::time::sleep(DISCOVER_EVERY).await;
    }
}

async fn reconcile(
    context: Arc<Context>,
    api: Api<Content>,
    kind: &Kind,
    content: Arc<Content>,
) -> anyhow::Result<Action> {
    let status = content.status.clone().unwrap_or_default();
    // A member is made and deleted with its group.
    let is_member = kind.name == SINGLE.name
        && (content.annotations().contains_key(MEMBER_OF)
            || status.volume_group_snapshot_handle.is_some());
    if content.spec.driver != DRIVER {
        return Ok(Action::await_change());
    }

    let is_cut_by_its_group = is_member && content.spec.source.volume_handle.is_some();
    if content.metadata.deletion_timestamp.is_some() {
        let is_unbound = content.spec.owner.uid.is_none();
        if is_unbound || content.annotations().contains_key(kind.being_deleted) {
            if content.spec.deletion_policy == "Delete" && !is_member {
                delete(&context, &content).await?;
            }
            set_finalizer(&api, &*content, kind.finalizer, false).await?;
        }
    } else if !has_finalizer(&*content, kind.finalizer) {
        set_finalizer(&api, &*content, kind.finalizer, true).await?;
    } else if !status.ready_to_use && !is_cut_by_its_group {
        let made = make(&context, &content).await;
        let change = match &made {
            Ok(status) => Some(status.clone()),
            // Only the first error, because each change brings the content here again.
            Err(failed) => (status.error.is_none() && failed.code() != Code::Aborted)
                .then(|| json!({ "readyToUse": false, "error": { "message": failed.message() } })),
        };
        if let Some(status) = change {
            let change = Patch::Merge(json!({ "status": status }));
            api.patch_status(&content.name_any(), &PatchParams::default(), &change).await?;
        }
        made?;
    }
    Ok(Action::await_change())
}

/// The name that Kubernetes' own snapshotter would choose.
fn name(content: &Content) -> String {
    let kind = if content.spec.source.volume_handles.is_empty() { "" } else { "group" };
    format!("{kind}snapshot-{}", content.spec.owner.uid.as_deref().unwrap_or_default())
}

/// Makes or finds the snapshots, and returns the content's status.
async fn make(context: &Context, content: &Content) -> Result<Value, Status> {
    let (snapshots, name) = (&context.controller.snapshots, name(content));
    if content.spec.owner.uid.is_none() && ids(content).is_none() {
        return Err(Status::failed_precondition("the content names no snapshot object by its uid"));
    }

    let mut status = match &content.spec.source {
        Source { volume_handle: Some(volume), .. } => {
            single(&snapshots.create(&name, volume).await?)
        }
        Source { snapshot_handle: Some(id), .. } => single(&snapshots.get(id).await?),
        Source { volume_handles, .. } => group(&match ids(content) {
            Some(existing) => snapshots.get_group(&existing).await?,
            None => snapshots.create_group(&name, volume_handles).await?,
        }),
    };
    status["error"] = Value::Null;
    Ok(status)
}

/// The snapshots that existed before their content.
fn ids(content: &Content) -> Option<pb::GroupRequest> {
    let source = &content.spec.source;
    if let Some(id) = &source.snapshot_handle {
        let group_snapshot_id = id.rsplit('@').next().unwrap_or_default().to_owned();
        return Some(pb::GroupRequest { group_snapshot_id, snapshot_ids: vec![id.clone()] });
    }
    source.group_snapshot_handles.clone().map(|handles| pb::GroupRequest {
        group_snapshot_id: handles.volume_group_snapshot_handle,
        snapshot_ids: handles.volume_snapshot_handles,
    })
}

/// Goes by the names, not by the status: a process that was killed may not have written that.
async fn delete(context: &Context, content: &Content) -> Result<(), Status> {
    let source = &content.spec.source;
    let volumes = source.volume_handle.iter().chain(&source.volume_handles);
    let made = volumes.map(|volume| names::snapshot_id(volume, &name(content)));

    for id in
        made.chain(ids(content).into_iter().flat_map(|ids| ids.snapshot_ids)).collect::<Vec<_>>()
    {
        context.controller.snapshots.delete(&id).await?;
        tracing::info!(snapshot = id, "deleted");
    }
    Ok(())
}

fn single(snapshot: &pb::Snapshot) -> Value {
    let time = snapshot.creation_time.unwrap_or_default();
    json!({
        "snapshotHandle": snapshot.snapshot_id,
        "creationTime": time.seconds * 1_000_000_000 + i64::from(time.nanos),
        "restoreSize": snapshot.size_bytes,
        "readyToUse": true,
    })
}

fn group(group: &pb::GroupSnapshot) -> Value {
    let member = |snapshot: &pb::Snapshot| {
        let mut described = single(snapshot);
        described["volumeHandle"] = snapshot.source_volume_id.clone().into();
        described
    };
    let time = group.creation_time.and_then(|time| Timestamp::from_second(time.seconds).ok());
    json!({
        "volumeGroupSnapshotHandle": group.group_snapshot_id,
        "creationTime": time.map(|time| time.to_string()),
        "volumeSnapshotInfoList": Vec::from_iter(group.snapshots.iter().map(member)),
        "readyToUse": true,
    })
}
