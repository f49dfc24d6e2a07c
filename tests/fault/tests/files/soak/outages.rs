//! Mounts go on while the metadata server or another mount is away.

use crate::fixture::{Fixture, shell, spline};
use crate::loads::{GIT, Load, ONCE, SQLITE};
use anyhow::Result;
use rustix::process::Signal;
use spline_fault::operator::restore_metadata;
use spline_harness::{Mount, MountProcess};

#[test]
fn mounts_go_on_without_a_metadata_server() -> Result<()> {
    let mut fixture = Fixture::start()?;
    let dir = fixture.directory("dir")?;
    let loads = vec![Load::start(&fixture, GIT)?, Load::start(&fixture, SQLITE)?];

    fixture.cluster.mds.kill9()?;
    // For longer than any lease.
    dir.shell("for n in {1..40}; do echo $n >$A/file; prints $n cat $B/file; sleep 1; done")?;
    fixture.a.replace(MountProcess::Client, Signal::KILL)?;
    dir.shell("echo last >$A/file; prints last cat $B/file")?;
    Load::finish_all(loads)?;

    fixture.cluster.mds.start()?;
    fixture.cluster.wait_until_led()?;
    fixture.finish()
}

#[test]
fn mounts_go_on_when_old_metadata_is_restored() -> Result<()> {
    let mut fixture = Fixture::start()?;
    let backup = fixture.cluster.dir().join("backup");
    spline(&fixture.cluster, &format!("mds backup {}", backup.display()))?;
    // The backup has neither this server's session nor the second file system.
    fixture.server.restart()?;
    spline(&fixture.cluster, "fs create newer 4G")?;
    let newer = Mount::new(&fixture.cluster, "newer", "a", &[])?;
    shell(newer.path(), "seq 100000 >file; sync file")?;
    let loads = vec![Load::start(&fixture, ONCE)?, Load::start(&fixture, SQLITE)?];

    restore_metadata(&mut fixture.cluster, &backup)?;
    fixture.server.restart()?;
    shell(newer.path(), "cp file copy")?;
    let second = Mount::new(&fixture.cluster, "newer", "b", &[])?;
    shell(second.path(), "seq 100000 | cmp file; cmp file copy")?;

    Load::finish_all(loads)?;
    [newer, second].into_iter().try_for_each(Mount::unmount)?;
    fixture.finish()
}

#[test]
fn a_silent_mount_is_evicted_when_another_needs_its_lock() -> Result<()> {
    let fixture = Fixture::start()?;
    let client = fixture.a.pid(MountProcess::Client)?;
    // Closing the locked file would wait for the client, so the subshell must not inherit it.
    fixture.directory("dir")?.shell(&format!(
        r#"
        mkfifo suspended
        (
            trap 'kill -CONT {client}' EXIT
            read -r <suspended
            flock -w 120 $B/file sh -c "echo taken >$B/file"
        ) &
        exec 3>$A/file
        flock 3
        kill -STOP {client}
        echo >suspended
        wait $!

        fails 'Input/output error' sh -c 'echo late | dd conv=fsync >&3'
        prints taken cat $A/file"#
    ))?;
    fixture.finish()
}
