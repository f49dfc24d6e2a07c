//! fio verifies its data in a pod, while the driver's pods on its node are replaced, and while its
//! volumes move.

use super::chart::Chart;
use super::objects::{bind, grow, place, pod_spec, shell, start, wait_until_unstaged};
use super::timeline::Timeline;
use anyhow::{Context, ensure};
use serde_json::json;
use spline_harness::kubernetes::NodeKind;
use spline_harness::{Kubernetes, Tool, rounds};
use std::time::{SystemTime, UNIX_EPOCH};

const NODE: &str = "node2";
const CLAIMS: [&str; 3] = ["ext4", "xfs", "raw"];
// Each pod is replaced `SPLINE_ROUNDS` times, within these bounds. Each time takes about a minute.
const REPLACEMENTS_MIN: usize = 3;
const REPLACEMENTS_MAX: usize = 10;
/// Runs until `/tmp/stop` exists. Then prints when each request has ended, in milliseconds, and how
/// many nanoseconds it took. The rate leaves the emulated processor to the others. A clone may
/// be made before the unmount, and then has only what was synced.
const FIO: &str = "
    fio --output=/tmp/report --trigger-file=/tmp/stop --thread --size=1M --rw=randwrite --direct=1 \
        --verify=crc32c --verify_backlog=8 --verify_fatal=1 --time_based --runtime=1d --rate_iops=2 \
        --write_lat_log=/tmp/log --log_unix_epoch=1 --name=raw --filename=/raw \
        --name=ext4 --filename=/ext4/file --fsync=4 --name=xfs --filename=/xfs/file --fsync=4
    sha256sum /ext4/file >/ext4/hash
    sha256sum /xfs/file >/xfs/hash
    sync
    cut -d, -f1,2 /tmp/log_lat.*";

/// The replacement of one pod. Times are seconds since 1970.
struct Replacement {
    component: &'static str,
    deleted: f64,
    /// When the new container was started, rounded down.
    started: f64,
    ended: f64,
    timeline: Timeline,
}

#[test]
fn volumes_outlive_the_pods_of_the_driver() -> anyhow::Result<()> {
    Kubernetes::run(|kubernetes| {
        let chart = Chart::external(kubernetes, (NodeKind::Emulated, 1))?;
        let kubernetes = chart.kubernetes();
        start_fio(kubernetes)?;

        let count = rounds(1).clamp(REPLACEMENTS_MIN, REPLACEMENTS_MAX);
        let mut replacements = Vec::new();
        for component in [["data"].repeat(count), ["node"].repeat(count)].concat() {
            replacements.push(replace(&chart, component)?);
        }
        // They all share the node's one processor with a pod that starts.
        let busiest = "ps -eo cputimes,etimes,args --sort=-cputimes | head -n 20 | cut -c-100";
        println!("{}", kubernetes.node(NODE)?.shell(busiest)?);
        devices_outlive_their_supervisors_and_the_release(&chart)?;
        volumes_grow(kubernetes)?;

        print_pauses(&replacements, &finish_fio(kubernetes)?);
        clones_have_the_data(kubernetes)?;
        wait_until_unstaged(kubernetes, NODE)?;
        let console = kubernetes.node(NODE)?.console()?;
        ensure!(!console.contains("I/O error"), "{console}");
        chart.delete_claims()?;
        chart.ensure_no_trouble()
    })
}

#[test]
fn claims_change_their_pool_and_get_encrypted() -> anyhow::Result<()> {
    Kubernetes::run(|kubernetes| {
        let start = Kubernetes::start_spline_with_pools;
        let chart = Chart::external_by(kubernetes, (NodeKind::Emulated, 1), start)?;
        let kubernetes = chart.kubernetes();
        let key =
            format!("--from-file={}", kubernetes.cluster()?.key_dir().join("main.key").display());
        kubernetes.kubectl(&[
            "create",
            "secret",
            "generic",
            "spline-keys",
            "--namespace=spline",
            &key,
        ])?;
        // The kubelet would bring the new Secret only within a minute.
        chart.replace("data", NODE)?;

        let volumes = start_fio(kubernetes)?;
        let start_moves = |pace: &[&str]| {
            volumes.iter().try_for_each(|volume| {
                let line = ["volume", "move", volume, "--pool", "cold", "--encrypt"];
                kubernetes.spline(&[&line, pace].concat()).map(drop)
            })
        };
        start_moves(&["--rate", "1K", "--no-wait"])?;
        kubernetes.wait_until("the copy", || {
            let moving = kubernetes.spline(&["volume", "info", &volumes[0]])?["moving"].take();
            Ok((moving["state"] == "copying").then_some(()))
        })?;
        replace(&chart, "data")?;
        start_moves(&["--rate", "none"])?;
        wait_for_writes(kubernetes)?;
        replace(&chart, "data")?;

        for volume in &volumes {
            let row = kubernetes.spline(&["volume", "info", volume])?;
            ensure!(row["pool"] == "cold" && row["key"] == "main", "{row}");
        }
        volumes_grow(kubernetes)?;
        finish_fio(kubernetes)?;
        clones_have_the_data(kubernetes)?;
        wait_until_unstaged(kubernetes, NODE)?;
        let console = kubernetes.node(NODE)?.console()?;
        ensure!(!console.contains("I/O error"), "{console}");
        chart.delete_claims()?;
        chart.ensure_no_trouble()
    })
}

/// Returns the volumes of its claims.
fn start_fio(kubernetes: &Kubernetes) -> anyhow::Result<[String; 3]> {
    let volumes = [
        bind(kubernetes, "ext4", "spline", &json!({}))?,
        bind(kubernetes, "xfs", "xfs", &json!({}))?,
        bind(kubernetes, "raw", "spline", &json!({"volumeMode": "Block"}))?,
    ];

    let mut spec = pod_spec(&CLAIMS);
    spec["restartPolicy"] = "Never".into();
    spec["containers"][0]["command"] = json!(["sh", "-ec", FIO]);
    place(kubernetes, "fio", NODE, spec)?;
    kubernetes.wait_for(&["pod", "fio"], "condition=Ready")?;
    wait_for_writes(kubernetes).map(|()| volumes)
}

/// Returns what it has printed.
fn finish_fio(kubernetes: &Kubernetes) -> anyhow::Result<String> {
    shell(kubernetes, "fio", "touch /tmp/stop")?;
    kubernetes.wait_for(&["pod", "fio"], "condition=Ready=false")?;
    kubernetes.wait_for(&["pod", "fio"], "jsonpath={.status.phase}=Succeeded")?;
    let printed = kubernetes.kubectl(&["logs", "fio"])?;
    kubernetes.kubectl(&["delete", "pod", "fio"]).map(|_| printed)
}

fn replace(chart: &Chart<'_>, component: &'static str) -> anyhow::Result<Replacement> {
    let now = || SystemTime::now().duration_since(UNIX_EPOCH).map(|time| time.as_secs_f64());
    let deleted = now()?;
    let pod = chart.replace(component, NODE)?;
    wait_for_writes(chart.kubernetes())?;

    let started = &pod["status"]["containerStatuses"][0]["state"]["running"]["startedAt"];
    let started = started.as_str().context("the pod does not run")?;
    let started = Tool::new("date").args(["--date", started, "+%s"]).run()?.trim().parse()?;
    println!("the {component} pod is replaced");
    let timeline = Timeline::of(chart.kubernetes(), &pod)?;
    Ok(Replacement { component, deleted, started, ended: now()?, timeline })
}

fn devices_outlive_their_supervisors_and_the_release(chart: &Chart<'_>) -> anyhow::Result<()> {
    // So does `spline nbd map` when the cluster is slow. They can not see who uses a raw device.
    let (kubernetes, node) = (chart.kubernetes(), chart.kubernetes().node(NODE)?);
    let old = node.shell("old=$(pgrep -d, spline-nebd); pkill spline-nebd; printf $old")?;
    kubernetes.wait_until("the nebds to end", || Ok(node.shell(&format!("ps -p {old}")).err()))?;
    wait_for_writes(kubernetes)?;

    chart.uninstall()?;
    kubernetes.kubectl(&["uncordon", "node1"])?;
    kubernetes.kubectl(&["cordon", NODE])?;
    chart.install()?;
    kubernetes.kubectl(&["uncordon", NODE])?;
    wait_for_writes(kubernetes)
}

/// Waits until each device has completed some more writes.
fn wait_for_writes(kubernetes: &Kubernetes) -> anyhow::Result<()> {
    let writes = || {
        let stats = kubernetes.node(NODE)?.shell("cat /sys/block/nbd[012]/stat")?;
        let count = |line: &str| line.split_whitespace().nth(4)?.parse::<u64>().ok();
        anyhow::Ok(Vec::from_iter(stats.lines().filter_map(count)))
    };
    let before = writes()?;
    assert_eq!(before.len(), CLAIMS.len());

    kubernetes.wait_until("fio to write", || {
        Ok(writes()?.iter().zip(&before).all(|(now, before)| *now > before + 2).then_some(()))
    })
}

fn volumes_grow(kubernetes: &Kubernetes) -> anyhow::Result<()> {
    CLAIMS.iter().try_for_each(|claim| grow(kubernetes, claim, "2Gi"))?;
    kubernetes
        .wait_for(&[&["pvc"], &CLAIMS[..]].concat(), "jsonpath={.status.capacity.storage}=2Gi")?;
    assert_eq!(shell(kubernetes, "fio", "blockdev --getsize64 /raw")?.trim(), "2147483648");

    let path = format!("--raw=/api/v1/nodes/{NODE}/proxy/stats/summary");
    kubernetes.wait_until("the kubelet to report the new sizes", || {
        let summary: serde_json::Value =
            serde_json::from_str(&kubernetes.kubectl(&["get", &path])?)?;
        let pods = summary["pods"].as_array().into_iter().flatten();
        let volumes = pods.flat_map(|pod| pod["volume"].as_array().into_iter().flatten());
        let grown = volumes.filter(|it| {
            it["pvcRef"].is_object() && it["capacityBytes"].as_u64() > Some(1800 << 20)
        });
        Ok((grown.count() == CLAIMS.len()).then_some(()))
    })
}

/// Each is mounted beside its source, whose UUID it has.
fn clones_have_the_data(kubernetes: &Kubernetes) -> anyhow::Result<()> {
    for (source, class) in [("ext4", "spline"), ("xfs", "xfs")] {
        let more = json!({
            "dataSource": {"kind": "PersistentVolumeClaim", "name": source},
            "resources": {"requests": {"storage": "3Gi"}},
        });
        bind(kubernetes, &format!("{source}-clone"), class, &more)?;
    }

    start(kubernetes, "reader", NODE, &["ext4", "xfs", "ext4-clone", "xfs-clone"])?;
    let check = "for fs in ext4 xfs; do sha256sum -c /$fs/hash; cmp /$fs/file /$fs-clone/file
                 [ $(df -m /$fs-clone | awk 'END { print $2 }') -gt 2800 ]; done";
    shell(kubernetes, "reader", check)?;
    kubernetes.kubectl(&["delete", "pod", "reader"]).map(drop)
}

fn print_pauses(replacements: &[Replacement], log: &str) {
    let request = |line: &str| {
        let (end, latency) = line.split_once(", ")?;
        Some((end.parse::<f64>().ok()? / 1e3, latency.parse::<f64>().ok()? / 1e9))
    };
    let requests = Vec::from_iter(log.lines().filter_map(request));

    for Replacement { component, deleted, started, ended, timeline } in replacements {
        let during = requests.iter().filter(|(end, _)| (deleted..ended).contains(&end));
        let (end, pause) = during.max_by(|a, b| a.1.total_cmp(&b.1)).expect("fio has written");
        let late = pause.min(end - started).max(0.0);
        println!("{component} pod: longest request {pause:.1} s, {late:.1} s of it in the new pod");
        if *component == "data" {
            let begin = end - pause;
            println!("  deleted {:+.1} s, {}", deleted - begin, timeline.since(begin));
        }
    }
}
