//! A replica whose data is lost or damaged is filled again from the others, and then serves the
//! right data.

use anyhow::Context;
use spline_fault::eventually;
use spline_fault::failover::{lead_alone, replace_disk, wait_until_refilled};
use spline_fault::history::History;
use spline_fault::workload::{RECOVERY_LIMIT, Workload, verify};
use spline_harness::{Cluster, Export, Shape, wait_until};
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Index of the chunkserver whose data is lost.
const VICTIM: usize = 2;
/// Answers to wait for before and after the loss.
const PROGRESS: u64 = 600;

/// Kills a chunkserver under load, applies `harm` to its data directory, and starts it. Waits until
/// it has its data again, makes it serve all reads and checks every block.
fn refill(harm: impl FnOnce(&Path) -> anyhow::Result<()>) -> anyhow::Result<Cluster> {
    // Frequent checkpoints: what the others have purged from their logs must come from a snapshot.
    // Three copysets, the number that holds a segment, so that every one gets writes.
    let shape = Shape { checkpoint_log: "64K", copysets: Some(3), ..Shape::default() };
    let mut cluster = Cluster::start_as(&shape)?;
    let export = cluster.serve("disk", "1G")?;
    let workload = Workload::start(&export, 1).paced();
    workload.wait_for_progress(PROGRESS)?;

    let before = cluster.status()?.server(VICTIM).context("server")?.id;
    wait_until("logs to be purged", RECOVERY_LIMIT, || {
        // Wait for each chunkserver that may lead when the killed one returns.
        let wanted = 2.0 * cluster.status()?.leaders.len() as f64;
        for server in (0..3).filter(|server| *server != VICTIM) {
            if cluster.metric(server, "spline_raft_checkpoints_total")? < wanted {
                return Ok(None);
            }
        }
        Ok(Some(()))
    })?;

    cluster.chunkservers[VICTIM].kill9()?;
    harm(&cluster.data_dir(VICTIM))?;
    replace_disk(&mut cluster, VICTIM, before)?;
    wait_until_refilled(&cluster, VICTIM, before)?;

    // A member may lack the last few log entries, so some of its data may still be on the way.
    eventually("a snapshot, since the log is purged", || {
        let items = cluster.metric(VICTIM, "spline_raft_snapshot_items_received_total")?;
        Ok(items > 0.0)
    })?;
    workload.wait_for_progress(PROGRESS)?;

    let history = workload.finish()?;
    check_alone(&mut cluster, &export, history)?;
    eventually("nobody to be missed, the member that was replaced included", || {
        Ok(cluster.metric(0, "spline_raft_peers_lost")? == 0.0)
    })?;
    Ok(cluster)
}

fn check_alone(cluster: &mut Cluster, export: &Export, history: History) -> anyhow::Result<()> {
    let (mut history, away) = lead_alone(cluster, VICTIM, export, history)?;
    verify(&export.socket, "disk", &mut history).context("served by the refilled replica")?;
    cluster.chunkservers[away].start()?;
    cluster.wait_until_led()
}

/// For each change, the simulation loses disks.
mod soak {
    use super::*;

    #[test]
    fn an_emptied_directory_is_filled_again() {
        refill(|dir| {
            fs::remove_dir_all(dir)?;
            Ok(fs::create_dir(dir)?)
        })
        .expect("is filled again");
    }
}

#[test]
fn a_replica_with_a_damaged_log_is_filled_again() {
    let cluster = refill(damage_log).expect("is filled again");
    let said = cluster.chunkservers[VICTIM].log().expect("log");
    let line = said.lines().find(|line| line.contains("log is damaged: data was set aside"));
    assert!(line.is_some_and(|line| line.contains("ERROR")), "{said}");
    let page = cluster.metrics_page(VICTIM).expect("metrics");
    for name in ["spline_wal_sync_seconds", "spline_raft_proposals"] {
        let told = page.lines().filter(|line| {
            *line == format!("# TYPE {name} histogram") || *line == format!("# TYPE {name} counter")
        });
        assert_eq!(told.count(), 1, "{name} is registered once");
    }
}

/// The log only names the data of the last large writes. If that is gone, so are promises of the
/// replica.
#[test]
fn replicas_whose_logs_name_lost_data_are_filled_again() {
    let mut cluster = Cluster::start().expect("cluster");
    let export = cluster.serve("disk", "1G").expect("export");
    let mut client = export.connect().expect("connects");

    let data = vec![7; 1 << 20];
    let offsets = || (0..8).map(|chunk| chunk * (16 << 20));
    for offset in offsets() {
        client.write(offset, &data).expect("writes");
    }

    cluster.chunkservers[VICTIM].kill9().expect("killed");
    for slab in fs::read_dir(cluster.data_dir(VICTIM).join("pool")).expect("slabs") {
        let slab = slab.expect("slab");
        if slab.file_name().to_string_lossy().starts_with("slab-") {
            fs::remove_file(slab.path()).expect("removed");
        }
    }
    cluster.chunkservers[VICTIM].start().expect("starts");

    eventually("all replicas to be there and the same", || {
        let is_same = cluster.spline(&["cluster", "scrub"]).is_ok();
        cluster.spline(&["cluster", "status", "--wait", "1min"])?;
        Ok(is_same)
    })
    .expect("filled again");
    let said = cluster.chunkservers[VICTIM].log().expect("log");
    assert!(said.contains("its log is damaged, it will be replaced"), "{said}");
    for offset in offsets() {
        let read = client.read(offset, data.len() as u32).expect("reads");
        assert!(read == data, "offset={offset}");
    }
}

/// Flips a bit in the middle of the log's data.
fn damage_log(dir: &Path) -> anyhow::Result<()> {
    let mut segments: Vec<PathBuf> = fs::read_dir(dir.join("raft"))?
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<Result<_, _>>()?;
    segments.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
    segments.sort();
    let first = segments.first().context("a segment")?;
    let bytes = fs::read(first)?;
    let end = bytes.iter().rposition(|byte| *byte != 0).context("an empty log")?;
    let at = (end / 2..end).find(|at| bytes[*at] != 0).context("nothing to damage")?;
    let file = fs::File::options().write(true).open(first)?;
    file.write_all_at(&[bytes[at] ^ 0x10], at as u64)?;
    Ok(())
}
