//! What a pod's `fsGroup` does to a block volume and to a shared claim.

use super::chart::Chart;
use super::objects::{bind, place, pod_spec, shell, start};
use anyhow::ensure;
use serde_json::json;
use spline_harness::Kubernetes;
use spline_harness::kubernetes::NodeKind;

const HOST_NODE: &str = "node1";
/// Only an emulated node has `/dev/nbdX`.
const EMULATED_NODE: &str = "node2";

const MAKE_PRIVATE_FILES: &str =
    "mkdir -m 700 dir; touch dir/file; chmod 600 dir/file; chown -R 7:8 dir";
const LIST: &str = "touch new; sync new; stat -c '%u:%g %a' . dir; stat -c %u:%g new";
/// Deletes files that a listing has just shown.
const REPLACE_FILES: &str = "
    mkdir busy; cd busy
    round=1
    while touch $(seq ${round}00 ${round}99); do
        rm -f $(seq $((round - 1))00 $((round - 1))99)
        round=$((round + 1))
    done";

#[test]
fn a_block_volume_gets_the_group_but_of_a_shared_claim_only_the_root() -> anyhow::Result<()> {
    Kubernetes::run(|kubernetes| {
        let chart = Chart::external(kubernetes, (NodeKind::Emulated, 1))?;
        let kubernetes = chart.kubernetes();
        let _server = kubernetes.within(|| kubernetes.cluster()?.start_file_server())?;
        kubernetes.kubectl(&["uncordon", HOST_NODE])?;

        all_files_of_a_block_volume_change(kubernetes)?;
        files_of_a_busy_shared_claim_stay(kubernetes)?;
        a_failed_mount_leaves_the_kubelets_directory(kubernetes)?;
        chart.ensure_no_trouble()
    })
}

fn all_files_of_a_block_volume_change(kubernetes: &Kubernetes) -> anyhow::Result<()> {
    bind(kubernetes, "block", "spline", &json!({}))?;
    start(kubernetes, "block-owner", EMULATED_NODE, &["block"])?;
    shell(kubernetes, "block-owner", &format!("cd /block; {MAKE_PRIVATE_FILES}"))?;

    start_with_group(kubernetes, "block-member", EMULATED_NODE, "block")?;
    let script = format!("cd /block; {LIST}; stat -c '%u:%g %a' dir/file");
    let listed = shell(kubernetes, "block-member", &script)?;
    assert_eq!(listed.trim(), "0:2000 2775\n7:2000 2770\n1000:2000\n7:2000 660");
    Ok(())
}

fn files_of_a_busy_shared_claim_stay(kubernetes: &Kubernetes) -> anyhow::Result<()> {
    bind(kubernetes, "shared", "spline-shared", &json!({"accessModes": ["ReadWriteMany"]}))?;
    let mut spec = pod_spec(&["shared"]);
    let script = format!("cd /shared; {MAKE_PRIVATE_FILES}{REPLACE_FILES}");
    spec["restartPolicy"] = "Never".into();
    spec["containers"][0]["command"] = json!(["sh", "-ec", script]);
    place(kubernetes, "shared-owner", HOST_NODE, spec)?;
    kubernetes.wait_for(&["pod", "shared-owner"], "condition=Ready")?;
    kubernetes.wait_until("files to be replaced", || {
        shell(kubernetes, "shared-owner", "[ -d /shared/busy ]").map(Some)
    })?;

    start_with_group(kubernetes, "shared-member", HOST_NODE, "shared")?;
    let listed = shell(kubernetes, "shared-member", &format!("cd /shared; {LIST}"))?;
    assert_eq!(listed.trim(), "0:2000 2775\n7:8 700\n1000:2000");
    let private = shell(kubernetes, "shared-owner", "stat -c '%u:%g %a' /shared/dir/file")?;
    assert_eq!(private.trim(), "7:8 600");

    let selector = "--field-selector=involvedObject.name=shared-member";
    let events = kubernetes.kubectl(&["get", "events", selector])?;
    ensure!(!events.contains("MountVolume.SetUp failed"), "{events}");
    Ok(())
}

/// After a restart, the kubelet would fail at that mount before it calls the driver.
fn a_failed_mount_leaves_the_kubelets_directory(kubernetes: &Kubernetes) -> anyhow::Result<()> {
    let node = kubernetes.node(HOST_NODE)?;
    let is_staged = "grep -q 'globalmount .* fuse[a-z]*.spline ' /proc/self/mountinfo";
    let pair = "--full '^[^ ]*spline-mount (serve|hold) '";
    node.shell(&format!("{is_staged}; pkill -STOP {pair}; pkill -KILL {pair}"))?;
    kubernetes.wait_until("the end of the failed mount", || {
        node.shell(&format!("! {is_staged}")).map(Some)
    })?;

    start_with_group(kubernetes, "replacement", HOST_NODE, "shared")?;
    shell(kubernetes, "replacement", "echo more >>/shared/new").map(drop)
}

fn start_with_group(
    kubernetes: &Kubernetes,
    pod: &str,
    node: &str,
    claim: &str,
) -> anyhow::Result<()> {
    let mut spec = pod_spec(&[claim]);
    spec["securityContext"] = json!({"runAsUser": 1000, "runAsGroup": 1000, "fsGroup": 2000});
    place(kubernetes, pod, node, spec)?;
    kubernetes.wait_for(&["pod", pod], "condition=Ready")
}
