//! A chunkserver starts on an old copy of its directory, or beside the original.

use crate::salvage::{Disk, start};
use anyhow::ensure;
use spline_fault::operator::{stop, wait_for_warning, wait_until_healthy};
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::Cluster;
use spline_harness::tool::Tool;
use std::fs;
use std::path::{Path, PathBuf};

/// Copies the directory of a chunkserver that runs, as a snapshot of its machine does.
fn copy_of(cluster: &Cluster, at: usize) -> anyhow::Result<PathBuf> {
    let (from, to) = (cluster.data_dir(at), cluster.dir().join("copy"));
    cluster.chunkservers[at].stop()?;
    Tool::new("cp").args(["-a".as_ref(), from.as_os_str(), to.as_os_str()]).run()?;
    cluster.chunkservers[at].cont()?;
    Ok(to)
}

/// Leaves version 2 on chunkserver 0 alone, and stops that. Chunkserver 1 has acknowledged it, and
/// starts on the copy. Chunkserver 2 has missed it, and runs.
fn put_back(cluster: &mut Cluster, disk: &mut Disk, copy: &Path) -> anyhow::Result<()> {
    stop(&mut cluster.chunkservers[2])?;
    disk.write_all(2)?;
    // By then chunkserver 1 has reported its writes.
    wait_for_warning(cluster, "down")?;
    cluster.chunkservers[0].kill9()?;
    cluster.chunkservers[1].kill9()?;
    cluster.chunkservers[2].start()?;

    fs::remove_dir_all(cluster.data_dir(1))?;
    fs::rename(copy, cluster.data_dir(1))?;
    wait_for_warning(cluster, "unavailable")?;
    cluster.chunkservers[1].start()?;
    let warning = wait_for_warning(cluster, "refused_directory")?;
    ensure!(warning["text"].to_string().contains("is an old copy"), "{warning}");
    Ok(())
}

#[test]
fn an_old_copy_does_not_vote_and_is_filled_again() -> anyhow::Result<()> {
    let mut cluster = start()?;
    let mut disk = Disk::create(&cluster, "disk")?;
    let (old_id, copy) = (cluster.chunkserver_id(1)?, copy_of(&cluster, 1)?);
    put_back(&mut cluster, &mut disk, &copy)?;

    // It remembers the refusal, which the next leader of the metadata may not.
    cluster.mds.restart()?;
    cluster.chunkservers[1].restart()?;
    wait_for_warning(&cluster, "refused_directory")?;

    cluster.chunkservers[0].start()?;
    disk.ensure_has(2)?;
    wait_until_healthy(&cluster)?;
    ensure!(cluster.chunkserver_id(1)? != old_id, "the old copy has kept its id");
    stop(&mut cluster.chunkservers[0])?;
    disk.ensure_has(2)
}

#[test]
fn an_operator_may_let_an_old_copy_serve_once() -> anyhow::Result<()> {
    let mut cluster = start()?;
    let mut disk = Disk::create(&cluster, "disk")?;
    let (id, copy) = (cluster.chunkserver_id(1)?, copy_of(&cluster, 1)?);
    put_back(&mut cluster, &mut disk, &copy)?;

    let consent = cluster.data_dir(1).join("accept-old-copy");
    fs::write(&consent, "")?;
    ensure!(cluster.chunkserver_id(1)? == id && !consent.exists());
    disk.write_all(3)?;
    cluster.chunkservers[1].restart()?;
    disk.ensure_has(3)
}

#[test]
fn a_second_process_with_the_same_id_is_refused() -> anyhow::Result<()> {
    let mut cluster = start()?;
    let mut disk = Disk::create(&cluster, "disk")?;
    let copy = copy_of(&cluster, 2)?;
    wait_until_healthy(&cluster)?;

    let twin = cluster.prepare_chunkserver(Some(copy), 3, "")?;
    cluster.chunkservers[twin].start()?;
    let warning = wait_for_warning(&cluster, "refused_directory")?;
    ensure!(warning["text"].to_string().contains("two processes"), "{warning}");
    cluster.chunkservers[twin].wait_for_log("two processes", RECOVERY_LIMIT)?;

    stop(&mut cluster.chunkservers[0])?;
    disk.write_all(2)?;
    ensure!(!cluster.chunkservers[twin].log()?.contains("chunkserver serves"));
    Ok(())
}

mod soak {
    use super::*;

    #[test]
    fn an_old_copy_at_another_address_leaves_its_id_to_the_original() -> anyhow::Result<()> {
        let mut cluster = start()?;
        let mut disk = Disk::create(&cluster, "disk")?;
        let (id, copy) = (cluster.chunkserver_id(2)?, copy_of(&cluster, 2)?);
        disk.write_all(2)?;
        wait_until_healthy(&cluster)?;
        stop(&mut cluster.chunkservers[2])?;

        let twin = cluster.prepare_chunkserver(Some(copy), 3, "")?;
        cluster.chunkservers[twin].start()?;
        cluster.chunkservers[twin].wait_for_log("start the one at", RECOVERY_LIMIT)?;

        cluster.chunkservers[2].start()?;
        ensure!(cluster.chunkserver_id(2)? == id, "the copy has given the id up");
        disk.ensure_has(2)
    }
}
