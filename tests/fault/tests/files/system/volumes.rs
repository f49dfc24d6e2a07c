//! The commands of volumes, for a file system.

use crate::fixture::{Fixture, check, ensure_fails, shell, spline, start_cluster};
use anyhow::{Context, Result, ensure};
use rustix::io::Errno;
use rustix::process::Signal;
use spline_fault::eventually;
use spline_fault::operator::ensure_refused;
use spline_harness::{Cluster, Export, Mount, MountProcess, ensure_error};
use std::fs;

/// Mounts a file system for a script, and checks it afterwards.
fn run_on(cluster: &Cluster, name: &str, script: &str) -> Result<()> {
    let mount = Mount::new(cluster, name, "c", &[])?;
    shell(mount.path(), script)?;
    mount.unmount()?;
    check(cluster, name)
}

#[test]
fn clones_and_backups_have_each_closed_file_and_no_lock() -> Result<()> {
    const HAS_OLD: &str = "seq 100000 | cmp file; flock -n file true; echo own >file";
    let fixture = Fixture::start()?;
    let (cluster, root) = (&fixture.cluster, fixture.a.path());
    let _worker = cluster.start_worker("")?;
    cluster.add_store("local")?;

    let locked = fs::File::create(root.join("file"))?;
    locked.lock()?;
    shell(root, "seq 100000 >file")?;
    spline(cluster, "snapshot create shared@old")?;
    let backup = spline(cluster, "backup create shared")?;
    shell(root, "echo new >file")?;
    drop(locked);

    spline(cluster, "clone shared@old clone")?;
    run_on(cluster, "clone", HAS_OLD)?;
    let id = backup["backup"]["id"].as_str().or(backup["id"].as_str()).context("no id")?;
    spline(cluster, &format!("backup restore {id} restored"))?;
    run_on(cluster, "restored", HAS_OLD)?;

    shell(fixture.b.path(), "prints new cat file")?;
    fixture.finish()
}

#[test]
fn a_mount_from_before_a_rollback_is_stale() -> Result<()> {
    let fixture = Fixture::start()?;
    let (cluster, old) = (&fixture.cluster, &fixture.a);
    shell(old.path(), "echo old >file")?;
    spline(cluster, "snapshot create shared@old")?;
    shell(old.path(), "echo new >file; mkdir later; sync .")?;
    ensure_refused(cluster, &["snapshot", "rollback", "shared@old", "--yes"], "mount")?;

    fixture.b.unmount()?;
    old.signal(MountProcess::Client, Signal::STOP)?;
    spline(cluster, "fs evict shared a --force")?;
    spline(cluster, "snapshot rollback shared@old --yes")?;
    old.signal(MountProcess::Client, Signal::CONT)?;

    ensure_fails(fs::create_dir(old.path().join("stale")), Errno::STALE)?;
    run_on(cluster, "shared", "prints old cat file; prints file ls")?;
    fixture.a.unmount()
}

#[test]
fn an_encrypted_file_system_leaves_no_plain_text_on_disks() -> Result<()> {
    let cluster = start_cluster()?;
    spline(&cluster, "fs create plain 1G")?;
    let mut fixture = Fixture::on(cluster.encrypted()?)?;
    run_on(&fixture.cluster, "plain", "echo public-data >public-name")?;
    shell(fixture.a.path(), "echo secret-data >secret-name; sync secret-name")?;

    fixture.server.restart()?;
    shell(fixture.b.path(), "prints secret-data cat secret-name")?;
    shell(
        &fixture.cluster.data_dir(0),
        "grep -rq public-name; grep -rq public-data; prints '' sh -c '! grep -rlF secret-'",
    )?;
    fixture.finish()
}

#[test]
fn a_file_system_grows_returns_from_the_trash_and_is_no_disk() -> Result<()> {
    let fixture = Fixture::start()?;
    let cluster = &fixture.cluster;
    let size = || rustix::fs::statvfs(fixture.b.path()).map(|it| it.f_blocks * it.f_frsize);
    ensure!(size()? <= 1 << 30);
    spline(cluster, "volume resize shared +2G")?;
    eventually("the new size", || Ok(size()? > 2 << 30))?;

    shell(fixture.a.path(), "echo kept >file")?;
    ensure_refused(cluster, &["volume", "rm", "shared", "--yes"], "mount")?;
    fixture.a.unmount()?;
    fixture.b.unmount()?;

    ensure_refused(cluster, &["volume", "move", "shared", "moved"], "file system")?;
    let refusal = Export::refused(cluster.dir(), &cluster.gateway_socket(), "shared")?;
    ensure!(refusal.contains("file system"), refusal);
    cluster.create_volume("disk", "1G")?;
    ensure_error(Mount::new(cluster, "disk", "a", &[]), "file system")?;

    spline(cluster, "volume rm shared --yes")?;
    spline(cluster, "trash restore shared --as back")?;
    run_on(cluster, "back", "prints kept cat file")
}
