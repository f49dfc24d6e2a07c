//! Volumes change their node: by a live migration, and when a node is cut off, dies or shuts down.

use super::chart::Chart;
use super::objects::{bind, place, pod_spec, shell, start, wait_for_event, wait_until_unstaged};
use anyhow::{Context, ensure};
use serde_json::json;
use spline_harness::Kubernetes;
use spline_harness::kubernetes::NodeKind;
use std::time::Instant;

#[test]
fn a_volume_has_one_writer_and_follows_its_pod() -> anyhow::Result<()> {
    Kubernetes::run(|kubernetes| {
        let chart = Chart::external(kubernetes, (NodeKind::Emulated, 2))?;
        let kubernetes = chart.kubernetes();
        a_volume_migrates(kubernetes)?;

        let volume = bind(kubernetes, "files", "spline", &json!({}))?;
        a_node_that_is_cut_off_is_fenced(kubernetes)?;
        let survivor = the_pod_of_a_dead_node_moves(kubernetes)?;

        // The text is only in the node's page cache.
        shell(kubernetes, "db-0", "echo written before the shutdown >/files/last")?;
        let begun = Instant::now();
        kubernetes.node(survivor)?.shut_down()?;
        println!("the node is off after {:.0?}", begun.elapsed());

        let image = kubernetes.dir().join("files.raw").display().to_string();
        // The data pod closes no session.
        let snapshot = format!("{volume}@off");
        kubernetes.wait_until("a snapshot", || {
            kubernetes.spline(&["snapshot", "create", &snapshot, "--force"]).map(Some)
        })?;
        kubernetes.spline(&["volume", "save", &snapshot, &image])?;
        let check = r#"e2fsck -p -f "$0" >&2 || [ $? = 1 ]; debugfs -R 'cat last' "$0""#;
        let last = spline_harness::Tool::new("sh").args(["-ec", check, &image]).run()?;
        assert_eq!(last, "written before the shutdown\n");
        Ok(())
    })
}

/// As KubeVirt does it: both pods have the device open, and the second writes once the first has
/// stopped.
fn a_volume_migrates(kubernetes: &Kubernetes) -> anyhow::Result<()> {
    let more = json!({"accessModes": ["ReadWriteMany"], "volumeMode": "Block"});
    let volume = bind(kubernetes, "raw", "migratable", &more)?;
    let fio = |pod, round: u8, flag| {
        let job =
            "--name=raw --filename=/raw --size=256k --rw=randwrite --direct=1 --verify=pattern";
        shell(kubernetes, pod, &format!("fio {job} --verify_pattern=0x{round}a {flag}"))
    };

    start(kubernetes, "source", "node2", &["raw"])?;
    fio("source", 1, "")?;
    start(kubernetes, "target", "node3", &["raw"])?;
    fio("source", 2, "")?;
    fio("target", 2, "--verify_only")?;

    fio("target", 3, "")?;
    ensure!(fio("source", 4, "").is_err(), "the source still writes");
    kubernetes.kubectl(&["delete", "pod", "source"])?;
    wait_until_unstaged(kubernetes, "node2")?;
    fio("target", 3, "--verify_only")?;

    // The way back, of a guest that does not write.
    start(kubernetes, "source", "node2", &["raw"])?;
    kubernetes.kubectl(&["delete", "pod", "target"])?;
    kubernetes.wait_until("the takeover", || {
        let session = kubernetes.spline(&["volume", "info", &volume])?["session"].take();
        Ok((session["gateway"] == "node2").then_some(()))
    })?;
    fio("source", 3, "--verify_only")?;
    kubernetes.kubectl(&["delete", "pod", "source"])?;
    println!("a volume has migrated, and back");
    Ok(())
}

fn a_node_that_is_cut_off_is_fenced(kubernetes: &Kubernetes) -> anyhow::Result<()> {
    start(kubernetes, "old", "node2", &["files"])?;
    shell(kubernetes, "old", "echo old >/files/text; sync")?;
    place(kubernetes, "new", "node3", pod_spec(&["files"]))?;
    wait_for_event(kubernetes, "new", "another node is alive and has the volume")?;
    shell(kubernetes, "old", "echo still >>/files/text; sync")?;

    let node = kubernetes.node("node2")?;
    node.shell("ip route add blackhole 192.0.2.1")?;
    kubernetes.wait_for(&["pod", "new"], "condition=Ready")?;
    shell(kubernetes, "new", "echo new >>/files/text; sync")?;
    node.shell("ip route del blackhole 192.0.2.1")?;

    let late = shell(
        kubernetes,
        "old",
        "echo late | dd of=/files/text conv=notrunc,fsync || echo failed",
    )?;
    assert_eq!(late, "failed\n");
    kubernetes.kubectl(&["delete", "pod", "old", "new"])?;
    wait_until_unstaged(kubernetes, "node2")?;
    println!("a node was fenced");
    wait_until_unstaged(kubernetes, "node3")
}

/// Returns the node that is left.
fn the_pod_of_a_dead_node_moves(kubernetes: &Kubernetes) -> anyhow::Result<&'static str> {
    let labels = json!({"app": "db"});
    let set = json!({
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": {"name": "db"},
        "spec": {
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod_spec(&["files"])},
        },
    });
    kubernetes.apply(&set.to_string())?;
    kubernetes.wait_for(&["pod", "db-0"], "condition=Ready")?;
    shell(kubernetes, "db-0", "echo db >>/files/text; sync")?;

    let node = kubernetes.get(&["pod", "db-0"])?["spec"]["nodeName"].take();
    let dead = node.as_str().context("no node")?;
    let survivor = if dead == "node2" { "node3" } else { "node2" };
    kubernetes.node(dead)?.kill9()?;

    // Sooner than Kubernetes would, so that the lease has not ended yet.
    kubernetes.kubectl(&["cordon", dead])?;
    kubernetes.kubectl(&["delete", "pod", "db-0", "--force"])?;
    kubernetes.wait_for(&["pod", "db-0"], &format!("jsonpath={{.spec.nodeName}}={survivor}"))?;
    let placed = Instant::now();
    kubernetes.wait_for(&["pod", "db-0"], "condition=Ready")?;
    println!("the pod of a dead node runs {:.1?} after its placement", placed.elapsed());

    let text = shell(kubernetes, "db-0", "echo moved >>/files/text; sync; cat /files/text")?;
    assert_eq!(text, "old\nstill\nnew\ndb\nmoved\n");
    Ok(survivor)
}
