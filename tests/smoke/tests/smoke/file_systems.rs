//! Shared file systems and their tiers. The client of a mount runs in the test, without FUSE.

use anyhow::ensure;
use spline_conformance::pattern;
use spline_fault::operator::insist;
use spline_fault::shared_file::SharedFile;
use spline_fault::volume_io;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::{Cluster, Process, wait_calmly};

const BYTES: usize = 64 << 10;

/// A cluster with the file system `shared`, its file server, and a mount.
fn start() -> anyhow::Result<(Cluster, Process, SharedFile)> {
    let cluster = volume_io::start()?;
    let server = cluster.start_file_server()?.process;
    insist(&cluster, &["fs", "create", "shared", "1G"])?;
    let file = SharedFile::mount(cluster.mds_address(), "shared")?;
    Ok((cluster, server, file))
}

fn write(file: &mut SharedFile, version: u64) -> anyhow::Result<()> {
    file.write(0, &pattern(version, 0, BYTES))
}

fn ensure_version(file: &mut SharedFile, version: u64) -> anyhow::Result<()> {
    let mut found = vec![0; BYTES];
    file.read(0, &mut found)?;
    ensure!(found == pattern(version, 0, BYTES), "other data: version={version}");
    Ok(())
}

#[test]
fn two_mounts_see_each_others_writes_and_outlive_their_server() -> anyhow::Result<()> {
    let (cluster, mut server, mut a) = start()?;
    let mut b = SharedFile::mount(cluster.mds_address(), "shared")?;
    write(&mut a, 1)?;
    ensure_version(&mut b, 1)?;
    write(&mut b, 2)?;
    ensure_version(&mut a, 2)?;

    write(&mut a, 3)?;
    server.restart()?;
    ensure_version(&mut a, 3)?;
    ensure_version(&mut b, 3)?;

    [a, b].into_iter().try_for_each(SharedFile::unmount)?;
    cluster.run("fs check shared").map(drop)
}

#[test]
fn cold_data_moves_to_a_store_and_is_read_from_there() -> anyhow::Result<()> {
    let (cluster, mut server, mut file) = start()?;
    let _worker = cluster.start_worker("")?;
    cluster.add_store("cold")?;
    write(&mut file, 1)?;

    cluster.run("fs tier shared --store cold --after 0 --keep 1s")?;
    wait_calmly("all data to be cold", RECOVERY_LIMIT, || {
        let usage = cluster.run("fs info shared")?["tier"]["usage"].take();
        ensure!(usage["hot_bytes"] == 0 && usage["cold_bytes"].as_u64() > Some(0), "{usage}");
        Ok(Some(()))
    })?;

    // The next server has nothing in its cache.
    server.restart()?;
    ensure_version(&mut file, 1)?;
    file.unmount()
}
