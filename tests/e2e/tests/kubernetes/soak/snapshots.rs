//! Snapshots. The test plays Kubernetes' snapshot controller, of which there is no package: it
//! defines the resources, and makes a content for each snapshot.

use super::objects::bind;
use serde_json::{Value, json};
use spline_harness::Kubernetes;

const SINGLE: &str = "snapshot.storage.k8s.io";
const GROUPS: &str = "groupsnapshot.storage.k8s.io";
const READY: &str = "jsonpath={.status.readyToUse}=true";

pub(crate) fn are_made_restored_and_deleted(kubernetes: &Kubernetes) -> anyhow::Result<()> {
    define(kubernetes, GROUPS, "VolumeGroupSnapshotContent")?;
    let volumes = [
        bind(kubernetes, "a", "spline", &json!({}))?,
        bind(kubernetes, "b", "spline", &json!({}))?,
    ];
    let count = |volume: &str| {
        anyhow::Ok(kubernetes.spline(&["snapshot", "ls", volume])?.as_array().map(Vec::len))
    };

    let source = take(kubernetes, &volumes[0])?;
    let restored = bind(kubernetes, "restored", "spline", &json!({"dataSource": source}))?;
    assert_eq!(
        kubernetes.spline(&["volume", "info", &restored])?["labels"]["csi-source"],
        kubernetes.get(&["volumesnapshotcontent", "one"])?["status"]["snapshotHandle"]
    );

    let mut group =
        content(GROUPS, "VolumeGroupSnapshotContent", &json!({"volumeHandles": volumes}));
    group["spec"]["volumeGroupSnapshotRef"] = json!({"uid": "1"});
    kubernetes.apply(&group.to_string())?;
    kubernetes.wait_for(&["volumegroupsnapshotcontent", "one"], READY)?;
    assert_eq!((count(&volumes[0])?, count(&volumes[1])?), (Some(2), Some(1)));

    for (group, kind) in [(SINGLE, "volumesnapshot"), (GROUPS, "volumegroupsnapshot")] {
        let object = format!("{kind}content/one");
        let consent = format!("{}/{kind}-being-deleted=yes", group.replace("k8s", "kubernetes"));
        kubernetes.kubectl(&["annotate", &object, &consent])?;
        kubernetes.kubectl(&["delete", "--wait=false", &object])?;
        kubernetes.wait_for(&[&object], "delete")?;
    }
    assert_eq!((count(&volumes[0])?, count(&volumes[1])?), (Some(0), Some(0)));
    Ok(())
}

/// Takes the snapshot `one`, and returns it as the data source of a claim.
pub(crate) fn take(kubernetes: &Kubernetes, volume: &str) -> anyhow::Result<Value> {
    define(kubernetes, SINGLE, "VolumeSnapshot")?;
    define(kubernetes, SINGLE, "VolumeSnapshotContent")?;

    let mut snapshot = object(SINGLE, "VolumeSnapshot", "one");
    snapshot["status"] = json!({"boundVolumeSnapshotContentName": "one"});
    kubernetes.apply(&snapshot.to_string())?;
    let uid = kubernetes.get(&["volumesnapshot", "one"])?["metadata"]["uid"].take();
    let mut one = content(SINGLE, "VolumeSnapshotContent", &json!({"volumeHandle": volume}));
    one["spec"]["volumeSnapshotRef"] = json!({"uid": uid});
    kubernetes.apply(&one.to_string())?;
    kubernetes.wait_for(&["volumesnapshotcontent", "one"], READY)?;

    Ok(json!({"apiGroup": SINGLE, "kind": "VolumeSnapshot", "name": "one"}))
}

fn object(group: &str, kind: &str, name: &str) -> Value {
    json!({"apiVersion": format!("{group}/v1"), "kind": kind, "metadata": {"name": name}})
}

fn content(group: &str, kind: &str, source: &Value) -> Value {
    let mut content = object(group, kind, "one");
    content["spec"] =
        json!({"driver": "csi.spline.io", "deletionPolicy": "Delete", "source": source});
    content
}

fn define(kubernetes: &Kubernetes, group: &str, kind: &str) -> anyhow::Result<()> {
    let plural = format!("{}s", kind.to_lowercase());
    let (name, is_content) = (format!("{plural}.{group}"), kind.ends_with("Content"));
    let mut definition = object("apiextensions.k8s.io", "CustomResourceDefinition", &name);
    definition["metadata"]["annotations"] = json!({"api-approved.kubernetes.io": "unapproved"});
    definition["spec"] = json!({
        "group": group,
        "names": {"kind": kind, "plural": plural},
        "scope": if is_content { "Cluster" } else { "Namespaced" },
        "versions": [{
            "name": "v1",
            "served": true,
            "storage": true,
            "subresources": {"status": is_content.then(|| json!({}))},
            "schema": {
                "openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
            },
        }],
    });
    kubernetes.apply(&definition.to_string())?;
    kubernetes.wait_for(&["crd", &name], "condition=Established")
}
