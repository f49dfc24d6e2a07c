//! nebd is killed with requests of a guest in flight, and started again. With the in-flight record
//! that the front-end returns, it executes exactly the unanswered requests, in order, and
//! answers each once.

use anyhow::{Context, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use spline_conformance::guest::ring::{Desc, NEXT, WRITE};
use spline_conformance::guest::{
    Chain, Guest, OK, PATIENCE, Setup, UNANSWERED, read_request, write_request,
};
use spline_conformance::{MIB, pattern};
use spline_harness::vhost::DeviceOptions;
use spline_harness::{Cluster, Host, Rig, VhostExport, wait_until};
use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use vhost::VhostBackend;

const DISK: u64 = 64 * MIB;

fn setup() -> Setup {
    Setup { inflight: true, ..Setup::default() }
}

fn write(guest: &mut Guest, sector: u64, byte: u8) -> anyhow::Result<Chain> {
    guest.ask(0, &write_request(sector, vec![byte; 512]))
}

/// Reads the answers to these requests in any order. There must be no others.
fn answered_once(guest: &mut Guest, chains: &[Chain]) -> anyhow::Result<()> {
    let mut waiting: BTreeSet<u32> = chains.iter().map(|chain| u32::from(chain.head)).collect();
    while !waiting.is_empty() {
        let (head, _) = guest.used(0).with_context(|| format!("unanswered={waiting:?}"))?;
        ensure!(
            waiting.remove(&head),
            "answered twice, or never asked: head={head} waiting={waiting:?}"
        );
    }
    for chain in chains {
        let status = guest.memory.read(chain.status(), 1)?[0];
        ensure!(status == OK, "head={} status={status}", chain.head);
    }
    ensure!(guest.recorded(0)?.is_empty(), "recorded as unanswered: {:?}", guest.recorded(0)?);
    // The next answer in the ring must belong to the next request.
    guest.read(0, 512)?;
    ensure!(guest.rings[0].unseen(&guest.memory)? == 0, "answers that nobody waits for");
    Ok(())
}

#[test]
fn exactly_what_was_unanswered_is_done_again() -> anyhow::Result<()> {
    let rig = Rig::file_unlent()?;
    let mut export = rig.export_to_guest(&rig.create("disk", DISK)?, DeviceOptions::default())?;
    let file = File::options().write(true).open(rig.dir().join("disk.img"))?;
    let mut guest = Guest::started(&export.socket, setup())?;

    for sector in 0..8 {
        guest.write(sector, &[1; 512])?;
    }
    // If an answered write were repeated, it would overwrite this.
    file.write_all_at(&[0xee; 8 * 512], 0)?;

    rig.gateway().stop()?;
    let mut chains = Vec::new();
    for sector in 100..110 {
        chains.push(write(&mut guest, sector, sector as u8)?);
    }
    // Several writes to the same place: the last one counts.
    for byte in 1..=5 {
        chains.push(write(&mut guest, 200, byte)?);
    }
    let read = guest.ask(0, &read_request(0, 4096))?;
    chains.push(read.clone());
    guest.wait_until_fetched(chains.len())?;

    export.nebd.kill9()?;
    rig.gateway().cont()?;
    export.restart()?;
    // A request that was offered while nebd was down.
    chains.push(write(&mut guest, 300, 7)?);

    guest.reconnect(&export.socket).with_context(|| export.nebd.log_tail())?;
    answered_once(&mut guest, &chains).with_context(|| export.nebd.log_tail())?;
    ensure!(
        guest.memory.read(read.pieces[1].0, 4096)? == [0xee; 4096],
        "an answered write was done again"
    );
    for sector in 100..110 {
        ensure!(guest.read(sector, 512)? == vec![sector as u8; 512], "sector={sector}");
    }
    ensure!(guest.read(200, 512)? == [5; 512], "writes over one another were not done in order");
    ensure!(guest.read(300, 512)? == [7; 512]);
    Ok(())
}

#[test]
fn a_write_in_flight_does_not_land_after_that_of_another_host() -> anyhow::Result<()> {
    let cluster = Cluster::start()?;
    cluster.create_volume("disk", "64M")?;
    let (mut a, b) = (Host::of(&cluster, "a", "")?, Host::of(&cluster, "b", "")?);
    let mut export = a.vhost("disk", &[])?;
    let mut guest = Guest::started(&export.socket, Setup { queues: 2, ..setup() })?;
    guest.write(0, &[1; 512])?;
    a.gateway.kill9()?;
    let late = write(&mut guest, 0, 2)?;
    guest.wait_until_fetched(1)?;
    export.nebd.kill9()?;

    let mut other = b.nbd("disk", &["--force"])?;
    other.connect()?.write(0, &[3; 512])?;
    other.nebd.terminate(PATIENCE)?;
    a.gateway.start()?;
    export.restart()?;
    guest.reconnect(&export.socket).with_context(|| export.nebd.log_tail())?;
    ensure!(guest.used(0)?.0 == u32::from(late.head));
    ensure!(guest.memory.read(late.status(), 1)? != [OK], "the late write has succeeded");
    for queue in 0..2 {
        ensure!(guest.status(queue, &write_request(0, vec![4; 512]))? != OK, "queue={queue}");
    }
    ensure!(b.nbd("disk", &[])?.connect()?.read(0, 512)? == [3; 512]);
    Ok(())
}

#[test]
fn a_front_end_that_comes_back_finds_its_requests() -> anyhow::Result<()> {
    let rig = Rig::file_unlent()?;
    let export = rig.export_to_guest(&rig.create("disk", DISK)?, DeviceOptions::default())?;
    let mut guest = Guest::started(&export.socket, setup())?;
    for round in 0..5u8 {
        rig.gateway().stop()?;
        let chains = (0..16)
            .map(|sector| write(&mut guest, sector, 10 + round))
            .collect::<anyhow::Result<Vec<_>>>()?;
        guest.wait_until_fetched(16)?;
        guest.raw.stream()?.shutdown(std::net::Shutdown::Both)?;
        rig.gateway().cont()?;
        guest.reconnect(&export.socket).with_context(|| export.nebd.log_tail())?;
        answered_once(&mut guest, &chains).with_context(|| export.nebd.log_tail())?;
        ensure!(guest.read(0, 8192)? == [10 + round; 8192]);
    }
    Ok(())
}

/// Requests in flight. Each needs three descriptors, so all fit in the queue.
const SLOTS: u16 = 32;
/// Size of each write in sectors.
const SECTORS: usize = 4;

/// A guest that writes its slots repeatedly, each time with a new version.
struct Writer {
    guest: Guest,
    /// Addresses of header, data and status of each slot.
    buffers: Vec<[u64; 3]>,
    versions: Vec<u64>,
    waiting: BTreeSet<u16>,
}

impl Writer {
    fn new(mut guest: Guest) -> anyhow::Result<Self> {
        let mut buffers = Vec::new();
        for slot in 0..SLOTS {
            let pieces = write_request(u64::from(slot) * 64, vec![0; SECTORS * 512]);
            let found: Vec<u64> =
                guest.allocate(&pieces)?.into_iter().map(|(address, _)| address).collect();
            let [head, data, status] = found[..] else { anyhow::bail!("three pieces") };
            let parts = [(head, 16, NEXT), (data, SECTORS as u32 * 512, NEXT), (status, 1, WRITE)];
            for (at, (address, length, flags)) in (slot * 3..).zip(parts) {
                guest.rings[0].set(
                    &guest.memory,
                    at,
                    Desc { address, length, flags, next: at + 1 },
                )?;
            }
            buffers.push([head, data, status]);
        }
        Ok(Self { guest, buffers, versions: vec![0; usize::from(SLOTS)], waiting: BTreeSet::new() })
    }

    fn data(slot: u16, version: u64) -> Vec<u8> {
        pattern(version << 16 | u64::from(slot), 0, SECTORS * 512)
    }

    /// Offers every free slot, and notifies the device once.
    fn offer(&mut self) -> anyhow::Result<()> {
        for slot in (0..SLOTS).filter(|slot| !self.waiting.contains(slot)).collect::<Vec<_>>() {
            let at = usize::from(slot);
            self.versions[at] += 1;
            let memory = &self.guest.memory;
            memory.write(self.buffers[at][1], &Self::data(slot, self.versions[at]))?;
            memory.write(self.buffers[at][2], &[UNANSWERED])?;
            self.guest.rings[0].offer(&self.guest.memory, slot * 3)?;
            self.waiting.insert(slot);
        }
        self.guest.rings[0].kick.ring()
    }

    /// Reads all available answers, and waits until there are at least this many.
    fn take(&mut self, least: usize) -> anyhow::Result<()> {
        let mut taken = 0;
        while taken < least || self.guest.rings[0].unseen(&self.guest.memory)? > 0 {
            let (head, _) =
                self.guest.used(0).with_context(|| format!("waiting={:?}", self.waiting))?;
            let slot = u16::try_from(head)? / 3;
            ensure!(
                head % 3 == 0 && self.waiting.remove(&slot),
                "answered twice, or never asked: head={head}"
            );
            let status = self.guest.memory.read(self.buffers[usize::from(slot)][2], 1)?[0];
            ensure!(status == OK, "slot={slot} status={status}");
            taken += 1;
        }
        Ok(())
    }
}

#[test]
fn killed_at_random_moments() -> anyhow::Result<()> {
    let rounds = if std::env::var_os("SPLINE_ROUNDS").is_some() { 100 } else { 8 };
    let rig = Rig::file()?;
    let mut export = rig.export_to_guest(&rig.create("disk", DISK)?, DeviceOptions::default())?;
    let mut random = StdRng::seed_from_u64(0x5eed);
    let mut writer = Writer::new(Guest::started(&export.socket, setup())?)?;

    for round in 0..rounds {
        for _ in 0..random.random_range(1..20) {
            writer.offer()?;
            let least = random.random_range(0..=writer.waiting.len());
            writer
                .take(least)
                .with_context(|| format!("round={round}\n{}", export.nebd.log_tail()))?;
        }
        writer.offer()?;
        export.nebd.kill9()?;
        export.restart()?;
        writer.guest.reconnect(&export.socket).with_context(|| export.nebd.log_tail())?;
        let left =
            writer.waiting.len() - usize::from(writer.guest.rings[0].unseen(&writer.guest.memory)?);
        writer
            .take(writer.waiting.len())
            .with_context(|| format!("round={round} left={left}\n{}", export.nebd.log_tail()))?;
        ensure!(
            writer.guest.recorded(0)?.is_empty(),
            "recorded as unanswered: {:?}",
            writer.guest.recorded(0)?
        );
    }

    drop(writer.guest.raw.stream()?.shutdown(std::net::Shutdown::Both));
    let mut reader = Guest::usual(&export.socket)?;
    for slot in 0..SLOTS {
        let found = reader.read(u64::from(slot) * 64, (SECTORS * 512) as u32)?;
        ensure!(
            found == Writer::data(slot, writer.versions[usize::from(slot)]),
            "slot={slot}: not the last version"
        );
    }
    Ok(())
}

fn has_turn(export: &VhostExport, turn: &str) -> anyhow::Result<()> {
    let name =
        format!("spline_nebd_turn{{volume={:?},thread=\"vhost\",turn={turn:?}}}", export.volume);
    wait_until(&name, PATIENCE, || Ok((export.metric(&name)? > 0.0).then_some(())))
}

#[test]
fn the_destination_of_a_migration_keeps_its_turn() -> anyhow::Result<()> {
    keeps_its_turn(&Rig::file()?).context("engine=file")?;
    keeps_its_turn(&Rig::Cluster(Box::new(Cluster::start()?.upgraded()?))).context("engine=cluster")
}

fn keeps_its_turn(rig: &Rig) -> anyhow::Result<()> {
    let volume = rig.create("disk", DISK)?;
    let host = |name| match rig {
        Rig::Cluster(cluster) => Host::of(cluster, name, ""),
        Rig::File { .. } => Host::with_shared_files(rig.dir(), name),
    };
    let (a, b) = (host("a")?, host("b")?);
    let mut source = a.vhost(&volume, &[])?;
    let mut destination = b.vhost(&volume, &["--migrate"])?;
    let restart =
        |export: &mut VhostExport| export.nebd.restart().and_then(|()| export.wait_until_serving());
    restart(&mut destination)?;
    has_turn(&destination, "waiting")?;
    let mut guest = Guest::started(&source.socket, Setup { queues: 2, ..setup() })?;
    guest.write(0, &[1; 512])?;
    (0..2).try_for_each(|queue| guest.frontend.get_vring_base(queue).map(drop))?;
    guest.inflight = None;
    guest.reconnect(&destination.socket)?;
    ensure!(guest.read(0, 512)? == [1; 512]);
    for queue in [1, 0] {
        let pieces = write_request(0, vec![2; 512]);
        ensure!(guest.status(queue, &pieces)? == OK, "queue={queue}");
    }
    has_turn(&destination, "serving")?;
    has_turn(&source, "lost")?;
    ensure!(source.nebd.terminate(PATIENCE)?.success());
    let said = source.nebd.log()? + &destination.nebd.log()?;
    ensure!(
        !said
            .lines()
            .any(|line| line.contains("ERROR") || (line.contains("WARN") && line.contains("link"))),
        "{said}"
    );

    restart(&mut destination)?;
    has_turn(&destination, "serving")?;
    guest.reconnect(&destination.socket)?;
    guest.write(0, &[3; 512])?;

    let later = a.vhost(&volume, &["--migrate"])?;
    let mut moved = Guest::usual(&later.socket)?;
    moved.write(0, &[4; 512])?;
    // A gateway that has not heard of the loss yet would accept the next nebd, and fence it a
    // moment later.
    has_turn(&destination, "lost")?;
    restart(&mut destination)?;
    has_turn(&destination, "lost")?;
    guest.reconnect(&destination.socket)?;
    ensure!(guest.status(0, &write_request(0, vec![9; 512]))? != OK, "two writers");
    ensure!(moved.read(0, 512)? == [4; 512]);
    moved.write(0, &[5; 512])
}
