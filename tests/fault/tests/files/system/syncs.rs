//! `syncfs` and `umount` wait for the commit, whether or not the kernel passes them on.

use crate::fixture::{Fixture, shell};
use anyhow::{Result, ensure};
use rustix::process::Signal;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::MountProcess::Client;
use spline_harness::{Mount, Process, wait_calmly};
use std::fs;
use std::process::{Child, Command};

/// Starts a program, and returns when it has ended, or waits for the mount in the kernel.
fn begin(mount: &Mount, script: &str) -> Result<Child> {
    let mut child = Command::new("bash").args(["-ec", script]).arg(mount.path()).spawn()?;
    let place = format!("/proc/{}/wchan", child.id());
    // An answer that needs no commit comes long before the next look.
    let mut looks = 0;
    wait_calmly("a call that waits", RECOVERY_LIMIT, || {
        let waits = fs::read_to_string(&place).is_ok_and(|it| it.contains("request"));
        looks = if waits { looks + 1 } else { 0 };
        Ok((looks > 3 || child.try_wait()?.is_some()).then_some(()))
    })?;
    Ok(child)
}

#[test]
fn what_precedes_a_sync_or_an_unmount_survives_the_mount_and_its_server() -> Result<()> {
    let mut fixture = Fixture::start()?;
    let cases = [
        ("", "mkdir $0/synced; exec sync --file-system $0"),
        ("", "mkdir $0/unmounted; exec umount --no-canonicalize $0"),
        ("no_loop_device", "exec mkdir $0/plain"),
    ];
    let mut mounts = Vec::new();
    for (number, (option, _)) in cases.iter().enumerate() {
        shell(fixture.a.path(), &format!("mkdir {number}; sync ."))?;
        let path = format!("path=/{number}");
        mounts.push(Mount::new(&fixture.cluster, "shared", "c", &[option, &path])?);
    }

    fixture.cluster.chunkservers.iter().try_for_each(Process::stop)?;
    let mut children = Vec::new();
    for (mount, (_, script)) in mounts.iter().zip(cases) {
        let mut child = begin(mount, script)?;
        ensure!(child.try_wait()?.is_none(), "it has not waited: {script}");
        children.push(child);
    }
    fixture.cluster.chunkservers.iter().try_for_each(Process::cont)?;
    for mut child in children {
        ensure!(child.wait()?.success());
    }

    fixture.server.kill9()?;
    drop(mounts);
    fixture.server.start()?;
    shell(fixture.b.path(), "ls -d 0/synced 1/unmounted 2/plain")?;
    fixture.finish()
}

#[test]
fn a_sync_and_an_unmount_that_wait_can_be_killed() -> Result<()> {
    let fixture = Fixture::start()?;
    fixture.cluster.chunkservers.iter().try_for_each(Process::stop)?;
    // Where the kernel passes neither on, this would wait instead.
    if is_block_mount(&fixture.a)? {
        fs::create_dir(fixture.a.path().join("kept"))?;
        for script in ["exec sync --file-system $0", "exec umount --no-canonicalize $0"] {
            let mut child = begin(&fixture.a, script)?;
            child.kill()?;
            ensure!(!child.wait()?.success(), "it has not waited: {script}");
        }

        fixture.cluster.chunkservers.iter().try_for_each(Process::cont)?;
        shell(fixture.b.path(), "ls -d kept")?;
    }
    Ok(())
}

fn is_block_mount(mount: &Mount) -> Result<bool> {
    let line = format!("shared {} fuseblk.spline ", mount.path().display());
    Ok(fs::read_to_string("/proc/mounts")?.contains(&line))
}

mod soak {
    use super::*;

    #[test]
    fn an_unmount_returns_although_the_client_hangs() -> Result<()> {
        let fixture = Fixture::start()?;
        fixture.a.signal(Client, Signal::STOP)?;
        let mut unmount = begin(&fixture.a, "exec umount --no-canonicalize $0")?;
        ensure!(unmount.wait()?.success());
        Ok(())
    }
}
