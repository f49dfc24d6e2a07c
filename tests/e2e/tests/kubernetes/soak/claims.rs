//! The driver for a cluster outside of Kubernetes: claims, hosts, and the life of the release.

use super::chart::{Chart, NAMESPACE};
use super::objects::{bind, claim, grow, wait_for_event};
use anyhow::{Context, ensure};
use serde_json::{Value, json};
use spline_harness::kubernetes::NodeKind;
use spline_harness::{Kubernetes, ensure_error};
use std::time::Instant;

const CONTROLLER: &str = "--full '^spline-csi controller'";

#[test]
fn claims_get_volumes_and_nothing_leaks() -> anyhow::Result<()> {
    Kubernetes::run(|kubernetes| {
        let mut chart = Chart::external(kubernetes, (NodeKind::Host, 1))?;
        let kubernetes = chart.kubernetes();
        kubernetes.kubectl(&["uncordon", "node1"])?;
        kubernetes.node("node2")?.kill9()?;
        kubernetes.kubectl(&["delete", "node", "node2"])?;
        kubernetes.kubectl(&[
            "delete",
            "pods",
            "--force",
            NAMESPACE,
            "--field-selector=spec.nodeName=node2",
        ])?;
        print_memory(kubernetes, "at its start")?;

        values_shape_the_pods(&chart)?;
        a_claim_is_bound_grown_and_cloned(kubernetes)?;
        super::snapshots::are_made_restored_and_deleted(kubernetes)?;
        refusals_are_events(kubernetes)?;
        chart.delete_claims()?;

        let begun = Instant::now();
        create_many(kubernetes, "many", 100)?;
        kubernetes.wait_until("100 volumes", || {
            Ok((kubernetes.kubectl(&["get", "pv", "--output=name"])?.lines().count() == 100)
                .then_some(()))
        })?;
        println!("100 claims have volumes after {:.1?}", begun.elapsed());
        wait_until_all_are_bound(kubernetes)?;
        println!("100 claims are bound after {:.1?}", begun.elapsed());
        chart.delete_claims()?;
        print_memory(kubernetes, "after 100 claims")?;
        chart.ensure_no_trouble()?;

        the_controller_is_killed(&chart)?;
        kubernetes.wait_until("the removal of the deleted node's host", || {
            Ok((host(kubernetes, "k8s-node2")?["state"] == "removed").then_some(()))
        })?;
        the_release_changes(&mut chart)
    })
}

fn values_shape_the_pods(chart: &Chart<'_>) -> anyhow::Result<()> {
    for template in ["controller", "guard", "storage", "upgrade-check"] {
        assert!(chart.render(template, "metrics=false")?.contains("spc_t"), "{template}");
        assert!(!chart.render(template, "seLinuxType=")?.contains("seLinux"), "{template}");
    }

    // Helm finds no template that gives nothing.
    for (template, setting) in [
        ("upgrade-check", "storage.upgradeCheck=false"),
        ("guard", "storage.drainGuard=false"),
        ("guard", "storage.replicas=1,storage.metadataServers=1"),
    ] {
        ensure_error(chart.render(template, setting), "could not find template")?;
    }

    let own_taint = "storage.tolerations[0].key=disks,storage.tolerations[1].operator=Exists";
    let guard = chart.render("guard", own_taint)?;
    assert!(guard.contains(r#"{"key":"disks"}"#) && !guard.contains(r#""Exists""#), "{guard}");
    Ok(())
}

fn a_claim_is_bound_grown_and_cloned(kubernetes: &Kubernetes) -> anyhow::Result<()> {
    let begun = Instant::now();
    let name = bind(kubernetes, "first", "spline", &json!({}))?;
    println!("a claim is bound after {:.1?}", begun.elapsed());
    let labels = kubernetes.spline(&["volume", "info", &name])?["labels"].take();
    assert_eq!(labels, json!({"claim": "first", "namespace": "default"}));

    grow(kubernetes, "first", "2Gi")?;
    let object = name.trim_start_matches("k8s/");
    kubernetes.wait_for(&["pv", object], "jsonpath={.spec.capacity.storage}=2Gi")?;
    assert_eq!(kubernetes.spline(&["volume", "info", &name])?["size_bytes"], 2u64 << 30);
    kubernetes.wait_for(&["pvc", "first"], "condition=FileSystemResizePending")?;

    let source = json!({"kind": "PersistentVolumeClaim", "name": "first"});
    kubernetes.apply(&claim("small", "spline", &json!({"dataSource": source})).to_string())?;
    wait_for_event(kubernetes, "small", "smaller than its source")?;

    let more = json!({"dataSource": source, "resources": {"requests": {"storage": "3Gi"}}});
    let clone =
        kubernetes.spline(&["volume", "info", &bind(kubernetes, "clone", "spline", &more)?])?;
    assert_eq!(clone["labels"]["csi-source"], name);
    assert_eq!(clone["size_bytes"], 3u64 << 30);

    let capacity = kubernetes.get(&["csistoragecapacity", NAMESPACE, "spline-xfs"])?;
    ensure!(capacity["capacity"].as_str().is_some_and(|free| free != "0"), "{capacity}");
    Ok(())
}

fn refusals_are_events(kubernetes: &Kubernetes) -> anyhow::Result<()> {
    for (name, class, mode) in [("files", "migratable", "Filesystem"), ("plain", "spline", "Block")]
    {
        let more = json!({"accessModes": ["ReadWriteMany"], "volumeMode": mode});
        kubernetes.apply(&claim(name, class, &more).to_string())?;
        wait_for_event(kubernetes, name, "ReadWriteMany is refused")?;
        assert_eq!(kubernetes.get(&["pvc", name])?["status"]["phase"], "Pending");
    }
    Ok(())
}

/// It dies when the first of many volumes is made, or deleted. In each other round the claims are
/// deleted before the next controller starts.
fn the_controller_is_killed(chart: &Chart<'_>) -> anyhow::Result<()> {
    let kubernetes = chart.kubernetes();
    let volumes =
        || Ok::<_, anyhow::Error>(kubernetes.spline(&["volume", "ls"])?.as_array().map(Vec::len));
    let kill = || kubernetes.node("node1")?.shell(&format!("pkill -9 {CONTROLLER}"));

    for round in 0..4 {
        create_many(kubernetes, &format!("round{round}"), 30)?;
        kubernetes.wait_until("a volume", || Ok(volumes()?.filter(|count| *count > 0)))?;
        kill()?;
        if round % 2 == 0 {
            restart_controller(chart)?;
            wait_until_all_are_bound(kubernetes)?;
            assert_eq!(volumes()?, Some(30));
        }

        kubernetes.kubectl(&["delete", "pvc", "--all", "--wait=false"])?;
        if round % 2 == 0 {
            kubernetes.wait_until("a deletion", || Ok(volumes()?.filter(|count| *count < 30)))?;
            kill()?;
        }
        restart_controller(chart)?;
        chart.delete_claims()?;
    }
    Ok(())
}

/// The kubelet would pause longer and longer.
fn restart_controller(chart: &Chart<'_>) -> anyhow::Result<()> {
    let selector = "--selector=app.kubernetes.io/component=controller";
    chart.kubernetes().kubectl(&["delete", "pod", NAMESPACE, selector])?;
    chart.pod("controller", "node1").map(drop)
}

fn the_release_changes(chart: &mut Chart<'_>) -> anyhow::Result<()> {
    let kubernetes = chart.kubernetes();
    let kept = bind(kubernetes, "kept", "spline", &json!({}))?;
    let generation = host(kubernetes, "k8s-node1")?["generation"].take();

    chart.values["metrics"] = true.into();
    chart.install()?;
    bind(kubernetes, "upgraded", "spline", &json!({}))?;
    let address = chart.pod("controller", "node1")?["status"]["podIP"].take();
    let url = format!("http://{}:9760/metrics", address.as_str().context("no address")?);
    let page = kubernetes.node("node1")?.shell(&format!("busybox wget -qO- {url}"))?;
    ensure!(page.contains(r#"spline_csi_operation_seconds_count{operation="ReconcileClaim"}"#));

    chart.uninstall()?;
    kubernetes.spline(&["volume", "info", &kept])?;

    // The join token is used up by now.
    chart.install()?;
    assert_eq!(host(kubernetes, "k8s-node1")?["generation"], generation);
    chart.delete_claims()?;
    chart.ensure_no_trouble()
}

fn create_many(kubernetes: &Kubernetes, prefix: &str, count: usize) -> anyhow::Result<()> {
    let claims = (0..count).map(|at| claim(&format!("{prefix}-{at}"), "spline", &json!({})));
    let list = json!({"apiVersion": "v1", "kind": "List", "items": Vec::from_iter(claims)});
    kubernetes.apply(&list.to_string())
}

fn wait_until_all_are_bound(kubernetes: &Kubernetes) -> anyhow::Result<()> {
    // `kubectl wait` would take them one by one, at its own pace.
    kubernetes.wait_until("all claims to be bound", || {
        Ok((!kubernetes.kubectl(&["get", "pvc"])?.contains("Pending")).then_some(()))
    })
}

fn host(kubernetes: &Kubernetes, name: &str) -> anyhow::Result<Value> {
    let hosts = kubernetes.spline(&["host", "ls"])?;
    let mut all = hosts["hosts"].as_array().into_iter().flatten();
    all.find(|host| host["name"] == name).cloned().with_context(|| format!("no {name}: {hosts}"))
}

fn print_memory(kubernetes: &Kubernetes, when: &str) -> anyhow::Result<()> {
    let script = format!("grep 'VmRSS\\|RssAnon' /proc/$(pgrep {CONTROLLER})/status | xargs");
    print!("the controller {when}: {}", kubernetes.node("node1")?.shell(&script)?);
    Ok(())
}
