//! The whole of Spline on the nodes' disks.

use super::chart::{Chart, NAMESPACE, is_ready, name};
use super::objects::bind;
use anyhow::{Context, ensure};
use serde_json::{Value, json};
use spline_harness::kubernetes::{NodeKind, STEP_LIMIT};
use spline_harness::{Kubernetes, ensure_error};
use std::time::Duration;

/// A guard pod that returned to a cordoned node would be ready again within this time.
const REFUSED_FOR: Duration = Duration::from_secs(20);

#[test]
fn the_data_outlives_upgrades_the_release_and_the_first_node() -> anyhow::Result<()> {
    Kubernetes::run(|kubernetes| {
        kubernetes.add_nodes(NodeKind::Host, 4)?;
        let mut chart = Chart::new(kubernetes)?;
        ensure_error(chart.install(), "set either external.mds")?;

        chart.values["storage"] = json!({"nodes": ["node1", "node2", "node3"]});
        chart.values["config"] = json!({"mds": "copysets = 3"});
        chart.install()?;
        bind(kubernetes, "first", "spline", &json!({}))?;
        let load = "head -c 8M /dev/urandom >/tmp/image; spline volume load /tmp/image data >&2
                    sha256sum </tmp/image";
        let hash = chart.shell("storage", "node2", load)?;
        let is_intact = |chart: &Chart<'_>| {
            let read = chart.shell("storage", "node1", "spline volume save data - | sha256sum")?;
            ensure!(read == hash, "the data has changed");
            chart.ensure_no_trouble()
        };

        let link = chart.shell("storage", "node1", "spline console")?;
        let url = link.split('#').next().context("no link")?;
        let page = kubernetes.node("node1")?.shell(&format!("busybox wget -qO- {url}"))?;
        ensure!(page.contains("<title>"), "{page}");

        one_node_at_a_time_is_drained(&chart)?;
        upgrades_and_drains_wait_for_health(&chart)?;
        an_upgrade_replaces_one_at_a_time(&mut chart)?;
        is_intact(&chart)?;

        chart.uninstall()?;
        chart.install()?;
        bind(kubernetes, "second", "spline", &json!({}))?;
        is_intact(&chart)?;

        the_first_node_comes_back_empty(&chart)?;
        bind(kubernetes, "third", "spline", &json!({}))?;
        is_intact(&chart)
    })
}

/// Nothing but the other nodes tells it that there is a cluster.
fn the_first_node_comes_back_empty(chart: &Chart<'_>) -> anyhow::Result<()> {
    let kubernetes = chart.kubernetes();
    chart.uninstall()?;
    kubernetes.kubectl(&["delete", "secret", "spline-token", NAMESPACE])?;
    kubernetes.node("node1")?.shell("rm -r /var/lib/spline-kubernetes")?;
    chart.begin_install()?;

    // No pod is ready before an operator has given up what was lost.
    let pod = kubernetes.wait_until("a storage pod", || {
        Ok(chart.pods("storage")?.into_iter().find(|pod| pod["spec"]["nodeName"] == "node2"))
    })?;
    for command in ["spline cluster rm 192.0.2.11:6800 --lost", "spline mds rm 1"] {
        let exec = ["exec", NAMESPACE, name(&pod)?, "--", "sh", "-c", command];
        kubernetes.wait_until(command, || kubernetes.kubectl(&exec).map(Some))?;
    }
    chart.wait_for_pods()
}

fn one_node_at_a_time_is_drained(chart: &Chart<'_>) -> anyhow::Result<()> {
    let kubernetes = chart.kubernetes();
    drain(kubernetes, "node1", STEP_LIMIT)?;
    ensure_drain_is_refused(kubernetes, "node2")?;
    // It stores nothing.
    drain(kubernetes, "node4", STEP_LIMIT)?;

    kubernetes.kubectl(&["uncordon", "node1", "node4"])?;
    drain(kubernetes, "node2", STEP_LIMIT)?;
    kubernetes.kubectl(&["uncordon", "node2"])?;
    chart.wait_for_pods()
}

fn drain(kubernetes: &Kubernetes, node: &str, limit: Duration) -> anyhow::Result<()> {
    let limit = format!("--timeout={}s", limit.as_secs());
    kubernetes.kubectl(&["drain", node, "--ignore-daemonsets", &limit]).map(drop)
}

/// Leaves the node cordoned.
fn ensure_drain_is_refused(kubernetes: &Kubernetes, node: &str) -> anyhow::Result<()> {
    ensure_error(drain(kubernetes, node, REFUSED_FOR), "violate the pod's disruption budget")
}

fn upgrades_and_drains_wait_for_health(chart: &Chart<'_>) -> anyhow::Result<()> {
    let (kubernetes, node) = (chart.kubernetes(), chart.kubernetes().node("node3")?);
    let status = |flags| chart.shell("storage", "node1", &format!("spline cluster status {flags}"));
    node.shell("pkill -STOP --full ^spline-chunkserver")?;
    kubernetes.wait_until("a chunkserver to be down", || Ok(status("--wait 1s").err()))?;

    let budget = ["poddisruptionbudget", "spline-guard", NAMESPACE];
    kubernetes.wait_for(&budget, "jsonpath={.status.currentHealthy}=0")?;
    ensure_drain_is_refused(kubernetes, "node2")?;
    kubernetes.kubectl(&["uncordon", "node2"])?;

    ensure!(chart.begin_install().is_err(), "the upgrade has begun");
    let log = kubernetes.kubectl(&["logs", "job/spline-upgrade-check", NAMESPACE])?;
    ensure!(log.contains("copysets are not healthy"), "{log}");

    node.shell("pkill -CONT --full ^spline-chunkserver")?;
    status("--wait 5min").map(drop)
}

/// It also adds a node.
fn an_upgrade_replaces_one_at_a_time(chart: &mut Chart<'_>) -> anyhow::Result<()> {
    let old = chart.pods("storage")?;
    let is_new = |pod: &Value| old.iter().all(|it| it["metadata"]["uid"] != pod["metadata"]["uid"]);
    chart.values["metrics"] = true.into();
    chart.values["storage"]["nodes"] = json!(["node1", "node2", "node3", "node4"]);
    chart.begin_install()?;

    let mut fewest = old.len();
    chart.kubernetes().wait_until("new storage pods", || {
        let ready = Vec::from_iter(chart.pods("storage")?.into_iter().filter(is_ready));
        fewest = fewest.min(ready.iter().filter(|pod| pod["spec"]["nodeName"] != "node4").count());
        Ok((ready.len() == old.len() + 1 && ready.iter().all(is_new)).then_some(()))
    })?;
    assert_eq!(fewest, old.len() - 1);
    chart.install()
}
