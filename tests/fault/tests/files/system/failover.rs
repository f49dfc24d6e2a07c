//! Processes die or hang, and a mount is evicted.

use crate::faults;
use crate::fixture::{Fixture, ensure_fails, open, spline};
use crate::loads::{FIO, GIT, LARGE, Load, ONCE, SQLITE};
use anyhow::{Result, ensure};
use rustix::io::Errno;
use spline_harness::rounds;
use std::fs;
use std::io::Write;

#[test]
fn no_call_fails_while_processes_are_killed_and_restarted() -> Result<()> {
    faults::run(&[GIT, FIO, LARGE, SQLITE, ONCE], rounds(3))
}

#[test]
fn another_server_takes_over_from_a_suspended_one() -> Result<()> {
    let fixture = Fixture::start()?;
    let _second = fixture.cluster.start_file_server()?;
    let dir = fixture.directory("dir")?;
    let loads = vec![Load::start(&fixture, SQLITE)?, Load::start(&fixture, ONCE)?];
    dir.shell("echo 1 >$A/file; prints 1 cat $B/file")?;

    fs::write(dir.a.join("unsynced"), "kept")?;
    fixture.server.stop()?;
    dir.shell("echo 2 >$A/file; prints 2 cat $B/file; prints kept cat $B/unsynced")?;

    fixture.server.cont()?;
    dir.shell("echo 3 >$B/file; prints 3 cat $A/file")?;
    Load::finish_all(loads)?;
    fixture.finish()
}

#[test]
fn an_evicted_mount_loses_its_locks_and_goes_on() -> Result<()> {
    let fixture = Fixture::start()?;
    let dir = fixture.directory("dir")?;
    let mut writer = open(&dir.a.join("file"))?;
    writer.lock()?;
    writer.write_all(b"before")?;
    writer.sync_all()?;
    let reader = fs::File::open(dir.a.join("file"))?;

    spline(&fixture.cluster, "fs evict shared a --force")?;
    open(&dir.b.join("file"))?.try_lock()?;
    ensure_fails(writer.write_all(b"late").and_then(|()| writer.sync_all()), Errno::IO)?;
    drop(writer);

    dir.shell("prints before cat $B/file; echo new >$A/new; prints new cat $B/new")?;
    ensure!(std::io::read_to_string(reader)? == "before");
    fixture.finish()
}
