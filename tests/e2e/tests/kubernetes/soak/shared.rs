//! Pods on two nodes write and verify one claim, while each pod of the chart is replaced.

use super::chart::{Chart, NAMESPACE, name};
use super::objects::{bind, claim, grow, place, pod_spec, shell, start, wait_for_event};
use super::snapshots;
use anyhow::ensure;
use serde_json::{Value, json};
use spline_harness::Kubernetes;
use spline_harness::kubernetes::NodeKind;

const NODES: [&str; 3] = ["node1", "node2", "node3"];
const WRITERS: [&str; 2] = ["node1", "node2"];
const REPLACEMENTS: usize = 10;
/// Each round replaces a small and a large file, checks those of all writers, and appends a line.
const WRITER: &str = r#"
    cd /shared
    exec 3>>log
    round=0
    until [ -e /tmp/stop ]; do
        round=$((round + 1))
        for size in 5000 2097152; do
            yes "$OWN $round" | head -c $size | dd of=.$OWN bs=1M iflag=fullblock status=none
            mv .$OWN $OWN-$size
        done
        for file in node*; do
            cat $file >/tmp/file
            yes "$(head -n 1 /tmp/file)" | head -c ${file#*-} | cmp - /tmp/file
        done
        echo "$OWN $round" >&3
        echo $round >/tmp/next; mv /tmp/next /tmp/round
        sleep 0.5
    done
    [ "$(grep "^$OWN" log | cut -d' ' -f2)" = "$(seq $round)" ]
    echo "rounds=$round""#;

fn copy_of(source: &Value) -> Value {
    let resources = json!({"requests": {"storage": "2Gi"}});
    json!({"accessModes": ["ReadWriteMany"], "dataSource": source, "resources": resources})
}

#[test]
fn a_shared_claim_outlives_an_upgrade_and_all_pods_of_the_chart() -> anyhow::Result<()> {
    Kubernetes::run(|kubernetes| {
        kubernetes.add_nodes(NodeKind::Host, NODES.len())?;
        let mut chart = Chart::new(kubernetes)?;
        chart.values["storage"] = json!({"nodes": NODES});
        chart.install()?;
        let volume = start_writers(kubernetes)?;

        // This replaces the data pods and the storage pods.
        chart.values["config"] = json!({"gateway": "# new", "fileserver": "# new"});
        chart.install()?;
        wait_for_rounds(kubernetes)?;
        for round in 0..REPLACEMENTS {
            replace_each_pod(&chart, round)?;
        }

        grows_and_has_statistics(kubernetes)?;
        finish_writers(kubernetes)?;
        copies_have_the_data(kubernetes, &volume)?;
        chart.shell("storage", NODES[0], &format!("spline fs check {volume}"))?;

        kubernetes.kubectl(&["delete", "pods,pvc", "--all"])?;
        kubernetes.wait_until("the end of all volumes", || {
            let left = chart.shell("storage", NODES[0], "spline volume ls --json")?;
            Ok((left.trim() == "[]").then_some(()))
        })?;
        chart.ensure_no_trouble()
    })
}

/// Returns the volume of their claim.
fn start_writers(kubernetes: &Kubernetes) -> anyhow::Result<String> {
    let raw = claim("wrong", "spline-shared", &json!({"volumeMode": "Block"}));
    kubernetes.apply(&raw.to_string())?;
    wait_for_event(kubernetes, "wrong", "leave out fstype and volumeMode Block")?;

    let volume =
        bind(kubernetes, "shared", "spline-shared", &json!({"accessModes": ["ReadWriteMany"]}))?;
    for node in WRITERS {
        let mut spec = pod_spec(&["shared"]);
        spec["restartPolicy"] = "Never".into();
        spec["containers"][0]["command"] = json!(["sh", "-ec", format!("OWN={node}{WRITER}")]);
        place(kubernetes, node, node, spec)?;
    }
    kubernetes.wait_for(&[&["pod"], &WRITERS[..]].concat(), "condition=Ready")?;
    wait_for_rounds(kubernetes).map(|()| volume)
}

/// Fails if a writer has ended.
fn wait_for_rounds(kubernetes: &Kubernetes) -> anyhow::Result<()> {
    let wait = "round() { cat /tmp/round 2>/dev/null || echo 0; }
                enough=$(($(round) + 2))
                until [ $(round) -ge $enough ]; do sleep 0.2; done";
    for pod in WRITERS {
        if let Err(error) = shell(kubernetes, pod, wait) {
            return Err(error.context(kubernetes.kubectl(&["logs", pod])?));
        }
    }
    Ok(())
}

/// Data pod and holder pod are deleted at once, and must take turns by themselves.
fn replace_each_pod(chart: &Chart<'_>, round: usize) -> anyhow::Result<()> {
    let (kubernetes, node) = (chart.kubernetes(), WRITERS[round % WRITERS.len()]);
    let mut pods = chart.pods("controller")?;
    for component in ["data", "holder", "node"] {
        pods.push(chart.pod(component, node)?);
    }
    pods.push(chart.pod("storage", NODES[round % NODES.len()])?);

    let names = pods.iter().map(name).collect::<anyhow::Result<Vec<_>>>()?;
    kubernetes.kubectl(&[&["delete", "pod", NAMESPACE], &names[..]].concat())?;
    chart.pod("holder", node)?;
    chart.wait_for_pods()?;
    println!("replaced {}", names.join(", "));
    wait_for_rounds(kubernetes)
}

fn grows_and_has_statistics(kubernetes: &Kubernetes) -> anyhow::Result<()> {
    grow(kubernetes, "shared", "2Gi")?;
    kubernetes.wait_for(&["pvc", "shared"], "jsonpath={.status.capacity.storage}=2Gi")?;

    let path = format!("--raw=/api/v1/nodes/{}/proxy/stats/summary", WRITERS[1]);
    kubernetes.wait_until("the kubelet to report the new size", || {
        let summary: Value = serde_json::from_str(&kubernetes.kubectl(&["get", &path])?)?;
        let pods = summary["pods"].as_array().into_iter().flatten();
        let mut volumes = pods.flat_map(|pod| pod["volume"].as_array().into_iter().flatten());
        let is_grown = |it: &&Value| {
            it["pvcRef"].is_object() && it["capacityBytes"].as_u64() > Some(1800 << 20)
        };
        Ok(volumes.find(is_grown).map(drop))
    })
}

fn finish_writers(kubernetes: &Kubernetes) -> anyhow::Result<()> {
    for pod in WRITERS {
        shell(kubernetes, pod, "touch /tmp/stop")?;
        kubernetes.wait_for(&["pod", pod], "condition=Ready=false")?;
        let printed = kubernetes.kubectl(&["logs", pod])?;
        ensure!(printed.starts_with("rounds="), "{printed}");
        println!("{pod}: {}", printed.trim());
    }
    Ok(())
}

fn copies_have_the_data(kubernetes: &Kubernetes, volume: &str) -> anyhow::Result<()> {
    let of_claim = json!({"kind": "PersistentVolumeClaim", "name": "shared"});
    bind(kubernetes, "clone", "spline-shared", &copy_of(&of_claim))?;
    bind(kubernetes, "restored", "spline-shared", &copy_of(&snapshots::take(kubernetes, volume)?))?;

    start(kubernetes, "reader", NODES[2], &["shared", "clone", "restored"])?;
    let check =
        "diff -r /shared /clone; diff -r /shared /restored; rm /clone/log; [ -s /shared/log ]";
    shell(kubernetes, "reader", check).map(drop)
}
