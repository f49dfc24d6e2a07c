//! Locks across two mounts.

use crate::fixture::{Fixture, ensure_fails, open, spline};
use anyhow::{Result, ensure};
use libc::{F_GETLK, F_OFD_SETLK, F_OFD_SETLKW, F_RDLCK, F_SETLK, F_UNLCK, F_WRLCK, c_int};
use rustix::io::Errno;
use rustix::process::Signal;
use spline_fault::operator::list;
use spline_fault::retry;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::{MountProcess, Process};
use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;

#[test]
fn locks_hold_across_mounts() -> Result<()> {
    let mut fixture = Fixture::start()?;
    ranges(&fixture)?;
    counters(&fixture)?;
    a_wait_outlives_client_and_server(&mut fixture)?;
    a_signal_ends_a_wait(&fixture)?;
    fixture.finish()
}

fn ranges(fixture: &Fixture) -> Result<()> {
    let dir = fixture.directory("ranges")?;
    let (a, b) = (open(&dir.a.join("file"))?, open(&dir.b.join("file"))?);
    fcntl(&a, F_SETLK, F_WRLCK, 10..40)?;
    ensure_fails(fcntl(&b, F_SETLK, F_RDLCK, 39..41), Errno::AGAIN)?;
    ensure!(fcntl(&b, F_GETLK, F_WRLCK, 0..100)? == (10..40));
    b.try_lock()?;

    fcntl(&a, F_SETLK, F_RDLCK, 20..30)?;
    fcntl(&b, F_SETLK, F_RDLCK, 20..30)?;
    ensure_fails(fcntl(&b, F_SETLK, F_WRLCK, 20..30), Errno::AGAIN)?;

    // Any close drops the locks of the process, but not those of an open file.
    fcntl(&a, F_OFD_SETLK, F_WRLCK, 50..60)?;
    drop(open(&dir.a.join("file"))?);
    fcntl(&b, F_SETLK, F_WRLCK, 0..50)?;
    ensure_fails(fcntl(&b, F_SETLK, F_WRLCK, 50..60), Errno::AGAIN)?;
    drop(a);
    fcntl(&b, F_OFD_SETLKW, F_WRLCK, 50..60)?;
    Ok(())
}

/// The counters share a page. Each has its own lock, and a thread on each mount.
fn counters(fixture: &Fixture) -> Result<()> {
    const COUNTERS: u8 = 3;
    const INCREMENTS: u8 = 40;
    let dir = fixture.directory("counters")?;
    open(&dir.a.join("file"))?.set_len(COUNTERS.into())?;

    let count = |dir: &Path, at: u8| {
        let (file, range) = (open(&dir.join("file"))?, i64::from(at)..i64::from(at + 1));
        for _ in 0..INCREMENTS {
            let mut value = [0];
            fcntl(&file, F_OFD_SETLKW, F_WRLCK, range.clone())?;
            file.read_exact_at(&mut value, at.into())?;
            file.write_all_at(&[value[0] + 1], at.into())?;
            fcntl(&file, F_OFD_SETLK, F_UNLCK, range.clone())?;
        }
        anyhow::Ok(())
    };
    std::thread::scope(|scope| {
        let pair = |at| [&dir.a, &dir.b].map(|dir| scope.spawn(move || count(dir, at)));
        let threads = Vec::from_iter((0..COUNTERS).flat_map(pair));
        threads.into_iter().try_for_each(|thread| thread.join().expect("no panic"))
    })?;

    let values = std::fs::read(dir.b.join("file"))?;
    ensure!(values == [2 * INCREMENTS; COUNTERS as usize], "{values:?}");
    Ok(())
}

fn a_wait_outlives_client_and_server(fixture: &mut Fixture) -> Result<()> {
    let dir = fixture.directory("wait")?;
    let (mut a, b) = (open(&dir.a.join("file"))?, open(&dir.b.join("file"))?);
    fcntl(&a, F_OFD_SETLK, F_WRLCK, 0..1)?;
    let waiter = std::thread::spawn(move || {
        fcntl(&b, F_OFD_SETLKW, F_WRLCK, 0..1)?;
        io::read_to_string(b)
    });
    wait_for_waiters(fixture, 1)?;

    fixture.b.replace(MountProcess::Client, Signal::TERM)?;
    fixture.b.replace(MountProcess::Client, Signal::KILL)?;
    fixture.server.restart()?;
    wait_for_waiters(fixture, 1)?;

    a.write_all(b"under the lock")?;
    fcntl(&a, F_OFD_SETLK, F_UNLCK, 0..1)?;
    ensure!(waiter.join().expect("no panic")? == "under the lock");
    wait_for_waiters(fixture, 0)
}

fn a_signal_ends_a_wait(fixture: &Fixture) -> Result<()> {
    let dir = fixture.directory("signal")?;
    let a = open(&dir.a.join("file"))?;
    a.lock_shared()?;
    // A timer's signal ends the second call.
    dir.shell("flock -sn $B/file true; fails timeout flock --verbose -w 0.1 $B/file true")?;

    let arguments = vec![dir.b.join("file").into(), "true".into()];
    let mut waiter = Process::new("flock", "flock".into(), arguments, &dir.local);
    waiter.start()?;
    wait_for_waiters(fixture, 1)?;
    ensure!(!waiter.terminate(RECOVERY_LIMIT)?.success());

    drop(a);
    dir.shell("flock -w 60 $B/file true; flock -w 60 $A/file true")
}

fn wait_for_waiters(fixture: &Fixture, count: u64) -> Result<()> {
    retry("waiting locks", || {
        let info = spline(&fixture.cluster, "fs info shared")?;
        let waiting =
            list(&info["details"]["mounts"]).iter().filter_map(|it| it["waiting_locks"].as_u64());
        ensure!(waiting.sum::<u64>() == count, "expected {count}: {info}");
        Ok(())
    })
}

/// Returns the range, which `F_GETLK` changes.
fn fcntl(file: &File, command: c_int, kind: c_int, range: Range<i64>) -> io::Result<Range<i64>> {
    let mut lock = libc::flock {
        l_type: kind as _,
        l_whence: libc::SEEK_SET as _,
        l_start: range.start,
        l_len: range.end - range.start,
        l_pid: 0,
    };
    // SAFETY: the commands of locks take a pointer to this struct, which outlives the call.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) } {
        0 => Ok(lock.l_start..lock.l_start + lock.l_len),
        _ => Err(io::Error::last_os_error()),
    }
}
