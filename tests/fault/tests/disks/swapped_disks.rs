//! Chunkservers with disks that are not mounted, swapped or replaced, or with the address of
//! another cluster. None is mistaken for another one, and no data is given up that may return.

use anyhow::{Context, ensure};
use spline_fault::failover::{replace_disk, wait_until_refilled};
use spline_fault::workload::{RECOVERY_LIMIT, Workload, verify};
use spline_fault::{eventually, retry};
use spline_harness::{Cluster, Process};
use std::fs;
use std::path::Path;

/// Index of the chunkserver whose disk is affected.
const VICTIM: usize = 1;
/// Answers to wait for before and after each accident.
const PROGRESS: u64 = 200;
/// Heartbeats to the metadata server of another cluster.
const HEARTBEATS: f64 = 5.0;

/// Starts a chunkserver that must exit, and returns its log.
fn refuses_to_start(chunkserver: &mut Process) -> anyhow::Result<String> {
    chunkserver.start()?;
    let status = chunkserver.wait_for_end(RECOVERY_LIMIT)?;
    ensure!(!status.success(), "{status}");
    Ok(chunkserver.log_tail())
}

/// The number of replicas in a data directory.
fn replicas(dir: &Path) -> anyhow::Result<usize> {
    Ok(fs::read_dir(dir.join("copysets"))?
        .flatten()
        .filter(|entry| entry.path().join("checkpoint").exists())
        .count())
}

#[test]
fn disks_and_addresses_that_are_mixed_up_lose_nothing() -> anyhow::Result<()> {
    let mut cluster = Cluster::start()?;
    let export = cluster.serve("disk", "1G")?;
    let workload = Workload::start(&export, 1).paced();
    workload.wait_for_progress(PROGRESS)?;
    let id = cluster.status()?.server(VICTIM).context("server")?.id;
    let (dir, away) = (cluster.data_dir(VICTIM), cluster.dir().join("away"));

    // The log has its own disk, which is not mounted.
    cluster.chunkservers[VICTIM].kill9()?;
    fs::rename(dir.join("raft"), &away)?;
    fs::create_dir(dir.join("raft"))?;
    let refused = refuses_to_start(&mut cluster.chunkservers[VICTIM])?;
    ensure!(refused.contains("is its disk mounted") && refused.contains("raft"), "{refused}");
    fs::remove_dir(dir.join("raft"))?;
    fs::rename(&away, dir.join("raft"))?;

    // The whole disk is not mounted. Its mount point becomes a new store, which has to wait.
    fs::rename(&dir, &away)?;
    fs::create_dir(&dir)?;
    cluster.chunkservers[VICTIM].start()?;
    cluster.chunkservers[VICTIM]
        .wait_for_log(&format!("chunkserver {id} was at this address"), RECOVERY_LIMIT)?;
    let told = cluster.command(&["cluster", "status"])?.output()?;
    let told = String::from_utf8(told.stdout)?;
    ensure!(told.contains("\"waiting\"") && told.contains(&format!("rm {id} --lost")), "{told}");
    let status = cluster.status()?;
    let state = |id| {
        status.servers.iter().find(|server| server.id == id).map(|server| server.state.as_str())
    };
    ensure!(state(id) == Some("down"), "its data may come back: {:?}", status.servers);
    cluster.chunkservers[VICTIM].kill9()?;
    fs::remove_dir_all(&dir)?;
    fs::rename(&away, &dir)?;

    // The chunkserver has the address of another cluster.
    let (mut other, address) = cluster.stranger()?;
    let file = cluster.dir().join(format!("chunkserver{}.toml", VICTIM + 1));
    let config = fs::read_to_string(&file)?;
    fs::write(&file, config.replace(&cluster.mds_address().to_string(), &address))?;
    let before = replicas(&dir)?;
    cluster.chunkservers[VICTIM].start()?;
    eventually("heartbeats to be refused", || {
        let failures = cluster.metric(VICTIM, "spline_chunkserver_heartbeat_failures_total")?;
        Ok(failures >= HEARTBEATS)
    })?;
    cluster.chunkservers[VICTIM].wait_for_log("another cluster", RECOVERY_LIMIT)?;
    ensure!(
        before > 0 && replicas(&dir)? == before,
        "replicas={} before={before}",
        replicas(&dir)?
    );
    cluster.chunkservers[VICTIM].kill9()?;
    other.kill9()?;
    fs::write(&file, config)?;

    cluster.chunkservers[VICTIM].start()?;
    cluster.wait_until_led()?;
    ensure!(
        cluster.status()?.server(VICTIM).map(|server| server.id) == Some(id),
        "it is the same as ever"
    );
    workload.wait_for_progress(PROGRESS)?;

    // One replica is lost. No other zone is free, so it is created again on the same chunkserver,
    // with another id.
    cluster.chunkservers[VICTIM].kill9()?;
    fs::remove_dir_all(dir.join("copysets/1"))?;
    cluster.chunkservers[VICTIM].start()?;
    eventually("the replica to be made anew", || Ok(dir.join("copysets/1.1/checkpoint").exists()))?;
    retry("every copyset to be whole", || {
        cluster.spline(&["cluster", "status", "--wait", "30"]).map(drop)
    })?;
    workload.wait_for_progress(PROGRESS)?;
    let mut history = workload.finish()?;
    verify(&export.socket, "disk", &mut history)
}

/// In raft, a voter accepts every candidate whose log is not older than its own, and an empty log
/// is older than any other. So an empty disk at the address of a chunkserver with the newest writes
/// must not help to elect one that lacks them.
#[test]
fn an_empty_disk_does_not_vote_in_place_of_the_one_before_it() -> anyhow::Result<()> {
    let mut cluster = Cluster::start()?;
    let export = cluster.serve("disk", "1G")?;
    let workload = Workload::start(&export, 1).paced();
    workload.wait_for_progress(PROGRESS)?;
    let (bystander, behind) = (0, 2);
    cluster.chunkservers[behind].kill9()?;
    workload.wait_for_progress(PROGRESS)?;
    // Replaces the disk of one of the two chunkservers that have acknowledged these writes.
    let before = cluster.status()?.server(VICTIM).context("server")?.id;
    cluster.chunkservers[VICTIM].kill9()?;
    let (dir, away) = (cluster.data_dir(VICTIM), cluster.dir().join("away"));
    fs::rename(&dir, &away)?;
    fs::create_dir(&dir)?;
    replace_disk(&mut cluster, VICTIM, before)?;
    eventually("the new disk to have replicas", || {
        Ok(cluster.metric(VICTIM, "spline_chunkserver_copysets")? > 0.0)
    })?;

    cluster.mds.kill9()?;
    cluster.chunkservers[bystander].kill9()?;
    cluster.chunkservers[behind].start()?;
    eventually("the one that is behind to have asked for votes", || {
        let refused =
            cluster.metric(VICTIM, "spline_chunkserver_refused_connections_total").unwrap_or(0.0);
        let elections = cluster.metric(behind, "spline_raft_elections_total")?;
        // Each heartbeat updates the number of copysets that it leads.
        let heartbeats = cluster.metric(behind, "spline_chunkserver_heartbeat_failures_total")?;
        Ok((refused >= 5.0 || elections >= 5.0) && heartbeats >= 8.0)
    })?;
    let leads = cluster.metric(behind, "spline_chunkserver_leaders")?;
    ensure!(leads == 0.0, "it leads without writes that were acknowledged: copysets={leads}");

    cluster.chunkservers[bystander].start()?;
    cluster.mds.start()?;
    wait_until_refilled(&cluster, VICTIM, before)?;
    workload.wait_for_progress(PROGRESS)?;

    // The old disk was not lost after all.
    cluster.chunkservers[VICTIM].kill9()?;
    fs::rename(&dir, cluster.dir().join("new"))?;
    fs::rename(&away, &dir)?;
    cluster.chunkservers[VICTIM].start()?;
    retry("the old disk to be taken back", || {
        let status = cluster.status()?;
        let state =
            status.servers.iter().find(|server| server.id == before).map(|server| &*server.state);
        ensure!(state == Some("up"), "{:?}", status.servers);
        Ok(())
    })?;
    workload.wait_for_progress(PROGRESS)?;
    let mut history = workload.finish()?;
    verify(&export.socket, "disk", &mut history)
}
