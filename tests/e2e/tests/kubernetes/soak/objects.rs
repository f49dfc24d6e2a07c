//! The claims and pods of a user.

use anyhow::Context;
use serde_json::{Value, json};
use spline_harness::Kubernetes;
use spline_harness::kubernetes::WORKLOAD_IMAGE;

pub(crate) const BOUND: &str = "jsonpath={.status.phase}=Bound";

/// A claim for a file system of 1 GiB, with `more` in its spec.
pub(crate) fn claim(name: &str, class: &str, more: &Value) -> Value {
    let mut spec = json!({
        "storageClassName": class,
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}},
    });
    for (key, value) in more.as_object().into_iter().flatten() {
        spec[key] = value.clone();
    }
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec})
}

/// Creates a [`claim`], and returns the name of its volume when it is bound.
pub(crate) fn bind(
    kubernetes: &Kubernetes,
    name: &str,
    class: &str,
    more: &Value,
) -> anyhow::Result<String> {
    kubernetes.apply(&claim(name, class, more).to_string())?;
    kubernetes.wait_for(&["pvc", name], BOUND)?;
    let volume = kubernetes.get(&["pvc", name])?["spec"]["volumeName"].take();
    Ok(format!("k8s/{}", volume.as_str().context("no volume")?))
}

pub(crate) fn grow(kubernetes: &Kubernetes, claim: &str, size: &str) -> anyhow::Result<()> {
    let change = json!({"spec": {"resources": {"requests": {"storage": size}}}});
    kubernetes.kubectl(&["patch", "pvc", claim, "--patch", &change.to_string()]).map(drop)
}

/// The spec of an idle pod that has each claim at `/NAME`. That named `raw` is a block device.
pub(crate) fn pod_spec(claims: &[&str]) -> Value {
    let (devices, mounts): (Vec<&str>, _) = claims.iter().partition(|name| **name == "raw");
    let at = |names: Vec<&str>, key: &str| {
        Vec::from_iter(names.iter().map(|name| json!({"name": name, key: format!("/{name}")})))
    };
    let volume = |name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}});

    json!({
        "automountServiceAccountToken": false,
        "containers": [{
            "name": "workload",
            "image": WORKLOAD_IMAGE,
            "volumeMounts": at(mounts, "mountPath"),
            "volumeDevices": at(devices, "devicePath"),
        }],
        "volumes": Vec::from_iter(claims.iter().map(volume)),
    })
}

/// Creates a pod on a node, and does not wait.
pub(crate) fn place(
    kubernetes: &Kubernetes,
    name: &str,
    node: &str,
    mut spec: Value,
) -> anyhow::Result<()> {
    spec["nodeSelector"] = json!({"kubernetes.io/hostname": node});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
    kubernetes.apply(&pod.to_string())
}

/// Starts an idle pod with these claims.
pub(crate) fn start(
    kubernetes: &Kubernetes,
    name: &str,
    node: &str,
    claims: &[&str],
) -> anyhow::Result<()> {
    place(kubernetes, name, node, pod_spec(claims))?;
    kubernetes.wait_for(&["pod", name], "condition=Ready")
}

pub(crate) fn shell(kubernetes: &Kubernetes, pod: &str, script: &str) -> anyhow::Result<String> {
    kubernetes.kubectl(&["exec", pod, "--", "sh", "-ec", script])
}

/// Waits until an object has an event with this text.
pub(crate) fn wait_for_event(
    kubernetes: &Kubernetes,
    name: &str,
    text: &str,
) -> anyhow::Result<()> {
    let selector = format!("--field-selector=involvedObject.name={name}");
    kubernetes.wait_until(&format!("an event of {name} with {text:?}"), || {
        Ok(kubernetes.kubectl(&["get", "events", &selector])?.contains(text).then_some(()))
    })
}

/// Waits until an emulated node has no device of a volume, and no mount or record of one.
pub(crate) fn wait_until_unstaged(kubernetes: &Kubernetes, node: &str) -> anyhow::Result<()> {
    let left =
        "cat /sys/block/nbd*/backend 2>/dev/null || true; grep nbd /proc/self/mountinfo || true
                find /run/spline-kubernetes/csi -type f -name 'k8s*'";
    kubernetes.wait_until(&format!("{node} to unstage all volumes"), || {
        let left = kubernetes.node(node)?.shell(left)?;
        anyhow::ensure!(left.is_empty(), "{left}");
        Ok(Some(()))
    })
}
