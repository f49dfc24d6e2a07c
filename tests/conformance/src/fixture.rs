//! The environment for bad inputs: a disk, and another client that must keep working. It also
//! checks nebd's memory and sockets.
//!
//! Called by the tests of bad inputs. Must never know: what is bad about an input.

use crate::raw::Raw;
use crate::{MIB, pattern};
use anyhow::{Context, bail, ensure};
use spline_harness::{Export, Process, Rig, wait_until};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

/// Size of the disk in bytes: larger than the largest request, so that a request can be too long
/// without exceeding the disk. The whole disk is a hole.
pub const DISK: u64 = 64 * MIB;
/// The part of the disk for the other client, at the end.
const BYSTANDER: u64 = 64 << 10;
/// How much memory nebd may use for a bad input, KiB: buffers and fragmentation.
const GROWTH_KIB: u64 = 8 << 10;
/// Pause between two rounds of the other client, so that the test gets processor time.
const PAUSE: Duration = Duration::from_millis(1);
/// Time limit for the effects of a closed connection, which take far less.
const LIMIT: Duration = Duration::from_secs(30);

/// The disk for bad inputs.
#[derive(Debug)]
pub struct Fixture {
    /// Its gateway, which uses a file. The test is about nebd.
    pub rig: Rig,
    /// The disk.
    pub export: Export,
}

/// Runs a test with a disk. Afterwards checks that the other client has worked all the time, that
/// all sockets of the test are closed, and that nebd has not grown.
///
/// # Errors
/// The failed check.
pub fn play(test: impl FnOnce(&Fixture) -> anyhow::Result<()>) -> anyhow::Result<()> {
    play_on(&|rig| rig.serve("disk", DISK), GROWTH_KIB, test)
}

/// Like [`play`], but the gateway serves the disk itself, so that a test can delay requests by
/// suspending it.
///
/// # Errors
/// The failed check.
pub fn play_unlent(test: impl FnOnce(&Fixture) -> anyhow::Result<()>) -> anyhow::Result<()> {
    play_with(Rig::file_unlent()?, &|rig| rig.serve("disk", DISK), GROWTH_KIB, test)
}

/// Like [`play`], with a disk from `serve`, and another limit for the growth of nebd in KiB.
///
/// # Errors
/// The failed check.
pub fn play_on(
    serve: &dyn Fn(&Rig) -> anyhow::Result<Export>,
    growth_kib: u64,
    test: impl FnOnce(&Fixture) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    play_with(Rig::file()?, serve, growth_kib, test)
}

fn play_with(
    rig: Rig,
    serve: &dyn Fn(&Rig) -> anyhow::Result<Export>,
    growth_kib: u64,
    test: impl FnOnce(&Fixture) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let export = serve(&rig)?;
    let mut fixture = Fixture { rig, export };
    let mut bystander = Raw::entered(&fixture.export)?;
    let read_only = fixture.read_only()?;

    // When the second request is answered, nebd has finished with all earlier clients.
    (0..2).try_for_each(|round| work(&mut bystander, round, read_only))?;
    let (sockets, peak) = (fixture.sockets()?, fixture.peak_kib()?);

    let bystander = Bystander::start(move |round| work(&mut bystander, round, read_only));

    let outcome = test(&fixture).and_then(|()| fixture.wait_until_quiet(sockets));
    let worked = bystander.stop();

    outcome.with_context(|| fixture.export.nebd.log_tail())?;
    worked.context("another connection was disturbed")?;
    fixture.export.nebd.assert_running()?;
    let grown = fixture.peak_kib()?.saturating_sub(peak);
    ensure!(grown <= growth_kib, "nebd grew: kib={grown} limit={growth_kib}");
    ensure!(!fixture.export.nebd.log()?.contains("panicked"), "{}", fixture.export.nebd.log_tail());
    Ok(())
}

/// The thread of a client that works during a test.
pub(crate) struct Bystander {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<anyhow::Result<()>>,
}

impl Bystander {
    /// Calls `work` for each round, from the third one on.
    pub(crate) fn start(mut work: impl FnMut(u64) -> anyhow::Result<()> + Send + 'static) -> Self {
        let (stop, stopped) = mpsc::channel::<()>();
        let thread = std::thread::spawn(move || -> anyhow::Result<()> {
            let mut round = 1;
            loop {
                let last = stopped.recv_timeout(PAUSE) != Err(RecvTimeoutError::Timeout);
                round += 1;
                work(round).with_context(|| format!("round={round}"))?;
                if last {
                    return Ok(());
                }
            }
        });
        Self { stop, thread }
    }

    /// Waits for one last round. Fails if any round has failed.
    pub(crate) fn stop(self) -> anyhow::Result<()> {
        drop(self.stop);
        let Ok(worked) = self.thread.join() else { bail!("the bystander panicked") };
        worked
    }
}

/// The directory of nebd in /proc.
pub(crate) fn proc_dir(nebd: &Process) -> anyhow::Result<PathBuf> {
    Ok(format!("/proc/{}", nebd.id().context("nebd does not run")?).into())
}

/// What each descriptor of nebd refers to.
pub(crate) fn open_files(nebd: &Process) -> anyhow::Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(proc_dir(nebd)?.join("fd"))?;
    Ok(entries.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok()).collect())
}

/// A figure of nebd's memory, KiB. `label` starts its line in the status file.
pub(crate) fn memory_kib(nebd: &Process, label: &str) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(proc_dir(nebd)?.join("status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(label));
    Ok(line.with_context(|| format!("no {label}"))?.trim().trim_end_matches(" kB").parse()?)
}

/// One round of the other client: writes a block of its part and reads it again.
fn work(bystander: &mut Raw, round: u64, read_only: bool) -> anyhow::Result<()> {
    let offset = DISK - BYSTANDER + round % (BYSTANDER / 4096) * 4096;
    if read_only {
        return bystander.read(offset, 4096).map(drop);
    }
    let data = pattern(round, offset, 4096);
    bystander.write(offset, &data)?;
    ensure!(
        bystander.read(offset, 4096)? == data,
        "read something else than was written: offset={offset}"
    );
    Ok(())
}

impl Fixture {
    /// The socket for clients.
    pub fn socket(&self) -> &Path {
        &self.export.socket
    }

    /// The name of the export.
    pub fn name(&self) -> &[u8] {
        self.export.volume.as_bytes()
    }

    /// The gateway of the disk. A test can suspend it, so that requests stay in flight.
    pub fn gateway(&self) -> &Process {
        self.rig.gateway()
    }

    /// Checks that a new connection works, so that the bad input has not damaged the export.
    ///
    /// # Errors
    /// If it does not work.
    pub fn works(&self) -> anyhow::Result<()> {
        Raw::entered(&self.export)?.read(0, 512).map(drop)
    }

    fn read_only(&self) -> anyhow::Result<bool> {
        let (_, flags) = Raw::haggling(self.socket())?.go(self.name(), &[])?;
        Ok(flags & 2 != 0)
    }

    /// Number of nebd's open sockets.
    fn sockets(&self) -> anyhow::Result<usize> {
        let files = open_files(&self.export.nebd)?;
        Ok(files.iter().filter(|to| to.to_string_lossy().starts_with("socket:")).count())
    }

    /// Waits until nebd has closed all sockets of the test.
    fn wait_until_quiet(&self, sockets: usize) -> anyhow::Result<()> {
        wait_until("nebd to close the sockets", LIMIT, || {
            let open = self.sockets()?;
            ensure!(open <= sockets, "open={open} before={sockets}");
            Ok(Some(()))
        })
    }

    /// The highest memory use of nebd so far, KiB (VmHWM).
    fn peak_kib(&self) -> anyhow::Result<u64> {
        memory_kib(&self.export.nebd, "VmHWM:")
    }
}
