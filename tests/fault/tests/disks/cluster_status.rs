//! What the status and the metrics say of real chunkservers: their usage, a member that awaits its
//! snapshot, a last replica.

use anyhow::{Context, ensure};
use serde_json::Value;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_fault::{eventually, retry};
use spline_harness::cluster::{Cluster, Shape};
use spline_harness::nbd::Connection;
use spline_harness::wait::wait_until;
use spline_harness::{metrics, ports};

const MIB: u32 = 1 << 20;

fn write(client: &mut Connection, mib: u64) -> anyhow::Result<()> {
    client.write(mib << 20, &vec![7; MIB as usize])
}

/// Waits for a status that contains these words.
fn status_with(cluster: &Cluster, words: &str) -> anyhow::Result<Value> {
    retry(words, || {
        let text = String::from_utf8(cluster.command(&["cluster", "status"])?.output()?.stdout)?;
        ensure!(text.contains(words), "{text}");
        Ok(serde_json::from_str(&text)?)
    })
}

#[test]
fn a_copyset_is_not_healthy_while_a_member_awaits_its_snapshot() -> anyhow::Result<()> {
    let chunkserver_config = "checkpoint_log = \"64K\"\nsnapshot_rate = \"2M\"\n";
    let mut cluster =
        Cluster::start_as(&Shape { copysets: Some(1), chunkserver_config, ..Shape::default() })?;
    let export = cluster.serve("disk", "1G")?;
    let mut client = export.connect()?;
    cluster.spline(&["cluster", "status", "--wait", "60"])?;
    let victim = cluster.by_leadership()?[2];
    cluster.chunkservers[victim].kill9()?;
    (0..12).try_for_each(|mib| write(&mut client, mib))?;
    let checkpoints = || cluster.metric_of_all("spline_raft_checkpoints_total");
    let enough = checkpoints() + 8.0;
    wait_until("the log to be purged", RECOVERY_LIMIT, || {
        write(&mut client, 0).map(|()| (checkpoints() >= enough).then_some(()))
    })?;
    status_with(&cluster, "is down, silent for")?;
    cluster.chunkservers[victim].start()?;
    let status = status_with(&cluster, "have 2 of 3 replicas: being rebuilt")?;
    assert_eq!(status["copysets"][0]["state"], "degraded");
    assert!(status["rebuild"]["bytes_left"].as_u64().context("bytes")? <= 12 << 20);
    cluster.spline(&["cluster", "status", "--wait", "60"])?;
    assert!(cluster.metric_of_all("spline_raft_snapshot_bytes_sent_total") >= f64::from(12 * MIB));
    Ok(())
}

#[test]
fn usage_is_sent_once_and_the_volumes_on_a_last_replica_are_named() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_as(&Shape { copysets: Some(1), ..Shape::default() })?;
    cluster.create_volume("disk", "1G")?;
    cluster.create_volume("empty", "1G")?;
    let export = cluster.export("disk", false)?;
    let mut client = export.connect()?;
    let stores = |cluster: &Cluster, bytes: u32| {
        eventually("the usage to be known", || {
            Ok(cluster.spline(&["volume", "info", "disk"])?["bytes_stored"] == bytes)
        })
    };

    write(&mut client, 0)?;
    stores(&cluster, MIB)?;

    let address = ports::free(1)?[0];
    cluster.mds.add_arguments(&["--metrics-listen", &address.to_string()]);
    cluster.mds.restart()?;
    stores(&cluster, MIB)?;

    let count = |name| metrics::sum(address, name);
    let sent = || {
        anyhow::Ok(
            count("spline_mds_usage_pairs_total")? + count("spline_mds_heartbeat_listed_total")?,
        )
    };
    eventually("heartbeats without usage and lists", || {
        let (before, rows) = (sent()?, count("spline_mds_heartbeat_rows_total")?);
        eventually("heartbeats", || Ok(count("spline_mds_heartbeat_rows_total")? > rows + 9.0))?;
        Ok(sent()? == before)
    })?;

    write(&mut client, 1)?;
    stores(&cluster, 2 * MIB)?;

    cluster.chunkservers[..2].iter_mut().try_for_each(|server| server.kill9())?;
    assert_eq!(status_with(&cluster, "; volumes: disk\"")?["writes"], "wait");
    for name in
        [r#"spline_warning{kind="last_replica"}"#, r#"spline_mds_warnings{kind="last_replica"}"#]
    {
        eventually(name, || Ok(count(name)? == 1.0))?;
    }
    Ok(())
}
