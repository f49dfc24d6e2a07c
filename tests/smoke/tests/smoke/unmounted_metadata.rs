//! A metadata server starts on an empty directory, because its disk was not mounted: it has the old
//! address, but knows no volumes. Guests keep working, operators are told, and everything works
//! again once the disk is mounted.

use anyhow::{Context, ensure};
use spline_fault::retry;
use spline_fault::workload::{EXPORT_BYTES, PROGRESS, Workload};
use spline_harness::nbd::Connection;
use spline_harness::{Cluster, Process};
use std::time::Duration;

/// Time limit for a read that must not wait.
const READ_LIMIT: Duration = Duration::from_secs(10);
/// What the gateway and the chunkservers log about it.
const OTHER: &str = "belongs to another cluster";

/// Starts the metadata server with its own directory, or with an empty one.
fn restart_mds(cluster: &mut Cluster, is_mounted: bool) -> anyhow::Result<()> {
    let (dir, away) = (cluster.dir().join("mds"), cluster.dir().join("unmounted"));
    cluster.mds.kill9()?;
    if is_mounted {
        std::fs::remove_dir_all(&dir)?;
        std::fs::rename(&away, &dir)?;
    } else {
        std::fs::rename(&dir, &away)?;
        std::fs::create_dir(&dir)?;
    }
    cluster.mds.start()
}

/// Waits until a process has logged this text more than `times` times.
fn wait_until_said(process: &Process, what: &str, times: usize) -> anyhow::Result<()> {
    retry("a line in a log", || {
        let log = process.log()?;
        ensure!(log.matches(what).count() > times, "{}", process.log_tail());
        Ok(())
    })
}

#[test]
fn guests_go_on_while_the_metadata_server_has_lost_its_disk() -> anyhow::Result<()> {
    let mut cluster = Cluster::start()?;
    let export = cluster.serve("disk", &EXPORT_BYTES.to_string())?;
    let workload = Workload::start(&export, 1).paced();
    workload.wait_for_progress(PROGRESS)?;
    let new = cluster.serve("new", "1G")?;
    let mut guest = Connection::open(&new.socket, "new", READ_LIMIT)?;
    wait_until_said(&cluster.gateway, "new volume has its first segment volume=new", 0)?;

    restart_mds(&mut cluster, false)?;
    let found = guest.read(0, 4096).context("nothing was ever written there")?;
    ensure!(found == [0; 4096], "{found:?}");
    guest.close()?;
    wait_until_said(&cluster.gateway, OTHER, 0).context("the gateway says why")?;
    wait_until_said(&cluster.chunkservers[0], OTHER, 0).context("a chunkserver says why")?;
    workload.wait_for_progress(PROGRESS).context("guests go on")?;

    let status = cluster.command(&["cluster", "status"])?.output()?;
    let (said, told) = (String::from_utf8(status.stderr)?, String::from_utf8(status.stdout)?);
    ensure!(said.contains(OTHER) && said.contains("data directory is mounted"), "{said}");
    ensure!(
        status.status.code() == Some(3) && told.contains("no copysets"),
        "{} {told}",
        status.status
    );
    let refused =
        cluster.create_volume("other", "1G").expect_err("not in this cluster").to_string();
    ensure!(refused.contains(OTHER), "{refused}");

    // A gateway that is killed now still knows its cluster. It waits for that one, and so do its
    // guests.
    cluster.gateway.kill9()?;
    let unwarned = cluster.command(&["volume", "ls"])?.output()?;
    ensure!(
        unwarned.status.success() && unwarned.stderr.is_empty(),
        "nothing to compare with: {unwarned:?}"
    );
    let said = cluster.gateway.log()?.matches(OTHER).count();
    cluster.gateway.start()?;
    wait_until_said(&cluster.gateway, OTHER, said).context("the next gateway says why")?;
    restart_mds(&mut cluster, true)?;
    workload.wait_for_progress(PROGRESS).context("the volume is there again")?;
    ensure!(workload.reconnected() == 0, "clients were disconnected");
    workload.finish().context("nothing is lost")?;
    cluster.create_volume("other", "1G")
}
