//! The environment for bad guests: a nebd with their disk, and with the disk of a neighbour that
//! must keep working. It also checks nebd's memory, threads and descriptors.
//!
//! Called by the tests of bad guests and bad messages. Must never know: what is bad about a guest.

use super::{Guest, OK, Setup, read_request};
use crate::fixture::{Bystander, memory_kib, open_files, proc_dir};
use crate::raw;
use crate::{MIB, pattern};
use anyhow::{Context, ensure};
use spline_harness::vhost::DeviceOptions;
use spline_harness::{Process, Rig, VhostExport, nbd, wait_until};
use std::path::Path;
use std::time::Duration;

/// Size of the disk in bytes.
pub const DISK: u64 = 64 * MIB;
/// Size of the disk in sectors.
pub const SECTORS: u64 = DISK / 512;
/// Number of sectors at the end of the disk that tests do not use.
const PROBE: u64 = 64;
/// How much memory nebd may use for a bad guest, KiB: buffers and fragmentation.
const GROWTH_KIB: u64 = 8 << 10;
/// Most additional threads. Some end a while after their work: those of the log after repeated
/// messages, and those of nebd and io_uring for slow operations on a disk.
const PASSING: [&str; 3] = ["repeats", "file-io", "iou-wrk"];
/// Time limit for the effects of a closed connection, which take far less.
const LIMIT: Duration = Duration::from_secs(40);

/// The disk of a bad guest.
#[derive(Debug)]
pub struct Fixture {
    /// Its gateway, which uses a file. The test is about nebd.
    pub rig: Rig,
    /// The disk.
    pub export: VhostExport,
}

/// The resources of a process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Resources {
    descriptors: usize,
    threads: usize,
}

/// Runs a test with a disk. Afterwards checks that the neighbour has worked all the time, that nebd
/// has no more resources than before, and that a good guest is served.
///
/// # Errors
/// The failed check.
pub fn play(test: impl FnOnce(&mut Fixture) -> anyhow::Result<()>) -> anyhow::Result<()> {
    play_as(DeviceOptions::default(), test)
}

/// Like [`play`], but the gateway serves the disk itself, so that a test can delay requests by
/// [suspending](Fixture::gateway) it.
///
/// # Errors
/// The failed check.
pub fn play_unlent(test: impl FnOnce(&mut Fixture) -> anyhow::Result<()>) -> anyhow::Result<()> {
    play_on(Rig::file_unlent()?, DeviceOptions::default(), test)
}

/// Like [`play`], with other options of the disk.
///
/// # Errors
/// The failed check.
pub fn play_as(
    shown: DeviceOptions,
    test: impl FnOnce(&mut Fixture) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    play_on(Rig::file()?, shown, test)
}

fn play_on(
    rig: Rig,
    shown: DeviceOptions,
    test: impl FnOnce(&mut Fixture) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let (disk, other) = (rig.create("disk", DISK)?, rig.create("other", DISK)?);
    let export = rig.export_to_guest_beside(&disk, shown, &other)?;
    let mut fixture = Fixture { rig, export };
    let other = fixture.export.neighbour.clone().context("a neighbour was asked for")?;

    let mut bystander = wait_until("the neighbour to be served", LIMIT, || {
        nbd::Connection::open(&other.socket, &other.volume, LIMIT).map(Some)
    })?;
    (0..2).try_for_each(|round| work(&mut bystander, round))?;

    // Use each queue once, so that every thread of nebd has its link.
    (0..2).try_for_each(|_| fixture.warm_up(shown))?;
    let (held, memory) = (fixture.settled()?, fixture.own_kib()?);

    let neighbour = Bystander::start(move |round| work(&mut bystander, round));

    let outcome = test(&mut fixture)
        .and_then(|()| fixture.works(shown.read_only).context("a good guest that comes afterwards"))
        .and_then(|()| fixture.wait_until_held(held));
    let worked = neighbour.stop();

    outcome.with_context(|| fixture.export.nebd.log_tail())?;
    worked.context("another export was disturbed")?;
    fixture.export.nebd.assert_running()?;
    let grown = fixture.own_kib()?.saturating_sub(memory);
    ensure!(grown <= GROWTH_KIB, "nebd grew: kib={grown} limit={GROWTH_KIB}");
    ensure!(!fixture.export.nebd.log()?.contains("panicked"), "{}", fixture.export.nebd.log_tail());
    Ok(())
}

/// One round of the neighbour: writes a block and reads it again.
fn work(bystander: &mut nbd::Connection, round: u64) -> anyhow::Result<()> {
    let offset = round % 16 * 4096;
    let data = pattern(round, offset, 4096);
    bystander.succeed(nbd::Kind::Write, offset, 4096, &data)?;
    let found = bystander.succeed(nbd::Kind::Read, offset, 4096, &[])?;
    ensure!(found == data, "read something else than was written: offset={offset}");
    Ok(())
}

impl Fixture {
    /// The socket for front-ends.
    pub fn socket(&self) -> &Path {
        &self.export.socket
    }

    /// The gateway of the disk. A test can suspend it, so that requests stay in flight. The
    /// neighbour waits then too.
    pub fn gateway(&self) -> &Process {
        self.rig.gateway()
    }

    /// A guest that uses all queues.
    fn warm_up(&self, shown: DeviceOptions) -> anyhow::Result<()> {
        let mut guest = self.guest_as(Setup { queues: shown.queues, ..Setup::default() })?;
        let read = read_request(0, 512);
        for queue in 0..usize::from(shown.queues) {
            ensure!(guest.status(queue, &read)? == OK, "queue={queue}");
        }
        Ok(())
    }

    /// Checks that a good guest is served.
    ///
    /// # Errors
    /// If it is not.
    pub fn works(&self, read_only: bool) -> anyhow::Result<()> {
        let mut guest = Guest::usual(self.socket())?;
        let sector = SECTORS - PROBE;
        if !read_only {
            let data = pattern(7, sector, 4096);
            guest.write(sector, &data)?;
            ensure!(
                guest.read(sector, 4096)? == data,
                "a good guest reads something else than it wrote"
            );
        }
        guest.read(0, 512).map(drop)
    }

    /// A guest with one queue.
    ///
    /// # Errors
    /// If it is not served.
    pub fn guest(&self) -> anyhow::Result<Guest> {
        Guest::usual(self.socket())
    }

    /// A guest with one queue that has negotiated features, and done nothing else.
    ///
    /// # Errors
    /// If it is not served.
    pub fn greeted(&self) -> anyhow::Result<Guest> {
        Guest::greeted(self.socket(), Setup::default())
    }

    /// A guest with one queue and an in-flight record.
    ///
    /// # Errors
    /// If it is not served.
    pub fn recording_guest(&self) -> anyhow::Result<Guest> {
        self.guest_as(Setup { inflight: true, ..Setup::default() })
    }

    /// A guest with other options.
    ///
    /// # Errors
    /// If it is not served.
    pub fn guest_as(&self, setup: Setup) -> anyhow::Result<Guest> {
        Guest::started(self.socket(), setup)
    }

    /// Checks that a bad request breaks the queue and is counted, and that the queue can be set up
    /// again.
    ///
    /// # Errors
    /// If the queue continues, or does not work afterwards.
    pub fn breaks(
        &self,
        setup: Setup,
        wrong: impl FnOnce(&mut Guest) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let counted = self.export.metric("spline_nebd_broken_queues")?;
        let mut guest = self.guest_as(setup)?;
        wrong(&mut guest)?;
        guest.broken(0)?;
        wait_until("a broken queue to be counted", LIMIT, || {
            Ok((self.export.metric("spline_nebd_broken_queues")? > counted).then_some(()))
        })?;
        guest.repair(0)
    }

    /// Like [`Fixture::breaks`], but the device may also answer the request with an error. `wrong`
    /// returns the address of the status byte.
    ///
    /// # Errors
    /// If the request succeeds, or the guest is not served afterwards.
    pub fn fails(
        &self,
        setup: Setup,
        wrong: impl FnOnce(&mut Guest) -> anyhow::Result<u64>,
    ) -> anyhow::Result<()> {
        let mut guest = self.guest_as(setup)?;
        let status = wrong(&mut guest)?;
        guest.broken_or_refused(0, status)?;
        guest.repair(0)
    }

    fn held(&self) -> anyhow::Result<Resources> {
        let process = proc_dir(&self.export.nebd)?;
        let threads = std::fs::read_dir(process.join("task"))?.flatten().filter(|thread| {
            let name = std::fs::read_to_string(thread.path().join("comm")).unwrap_or_default();
            !PASSING.iter().any(|passing| name.starts_with(passing))
        });
        Ok(Resources {
            descriptors: std::fs::read_dir(process.join("fd"))?.count(),
            threads: threads.count(),
        })
    }

    /// The resources of nebd after it has noticed that all connections are closed.
    fn settled(&self) -> anyhow::Result<Resources> {
        let mut last = self.held()?;
        let mut same = 0;
        wait_until("nebd to let go", LIMIT, || {
            let now = self.held()?;
            same = if now == last { same + 1 } else { 0 };
            last = now;
            Ok((same >= 5).then_some(now))
        })
    }

    /// Waits until nebd has no more resources than this.
    fn wait_until_held(&self, before: Resources) -> anyhow::Result<()> {
        wait_until("nebd to close what the guest left", LIMIT, || {
            let now = self.held()?;
            ensure!(
                now.descriptors <= before.descriptors && now.threads <= before.threads,
                "now={now:?} before={before:?} descriptors={:?}",
                open_files(&self.export.nebd).unwrap_or_default()
            );
            Ok(Some(()))
        })
    }

    /// Private memory of nebd, KiB. Memory that it shares with the guest does not count.
    fn own_kib(&self) -> anyhow::Result<u64> {
        memory_kib(&self.export.nebd, "RssAnon:")
    }

    /// A connection to the neighbour's export, for single bytes.
    ///
    /// # Errors
    /// If it is refused.
    pub fn neighbour(&self) -> anyhow::Result<raw::Raw> {
        let neighbour = self.export.neighbour.as_ref().context("a neighbour was asked for")?;
        let mut raw = raw::Raw::haggling(&neighbour.socket)?;
        raw.go(neighbour.volume.as_bytes(), &[])?;
        Ok(raw)
    }
}
