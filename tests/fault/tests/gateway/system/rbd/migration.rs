//! An export waits for an image that another host has, and takes it over. These cases are here
//! because they share the Ceph cluster.

use super::{Case, FEW, ceph};
use anyhow::{Context, ensure};
use spline_fault::history::History;
use spline_fault::retry;
use spline_fault::workload::{BLOCKS, EXPORT_BYTES, RECOVERY_LIMIT, Workload, verify};
use spline_harness::nbd::errno::ESHUTDOWN;
use spline_harness::nbd::{Connection, Kind};
use spline_harness::{Export, Host, Process, Rig, Stalls, Tool, binaries, metrics, ports, rounds};
use std::path::Path;
use std::time::Instant;

pub(crate) const CASES: [(&str, Case); 3] = [
    ("there and back", there_and_back),
    ("waits, and is cancelled", cancelled),
    ("a third gateway", third_gateway),
];

/// These wait for Ceph to blocklist clients, or need more packages.
pub(crate) const SLOW_CASES: [(&str, Case); 7] = [
    ("from a released gateway", from_a_released_gateway),
    ("from QEMU's driver", from_qemu),
    ("no migration without a lock", without_a_lock),
    ("faults while waiting", faults_while_waiting),
    ("faults during a takeover", faults_during_a_takeover),
    ("silent source", silent_source),
    ("destination dies while it asks", dies_while_it_asks),
];

const MIGRATE: &[&str] = &["--migrate"];
/// A place that workloads leave alone.
const SPARE: u64 = 512 << 10;

type Fault = fn(&mut Host) -> anyhow::Result<()>;
const FAULTS: [(&str, Fault); 2] = [("killed", Host::restart), ("upgraded", Host::upgrade)];

/// A host whose images all share one connection.
fn host(rig: &mut Rig, name: &str, more: &str) -> anyhow::Result<Host> {
    let config = format!("mds = []\n{}connections = 1\n{more}", ceph(rig)?.section());
    Host::start(rig.dir(), name, &config)
}

fn write(export: &Export, byte: u8) -> anyhow::Result<()> {
    export.connect()?.write(SPARE, &[byte; 4096])
}

fn reads(export: &Export, byte: u8) -> anyhow::Result<()> {
    let found = export.connect()?.read(SPARE, 4096)?;
    ensure!(found == [byte; 4096], "wrong content: found={} written={byte}", found[0]);
    Ok(())
}

fn ensure_fenced(client: &mut Connection) -> anyhow::Result<()> {
    let (errno, _) = client.call(Kind::Write, SPARE, 4096, &[0xff; 4096])?;
    ensure!(errno == ESHUTDOWN, "is not fenced: errno={errno}");
    Ok(())
}

fn load(export: &Export, history: History) -> anyhow::Result<Workload> {
    let load = Workload::start_with(4, &export.socket, &export.volume, history, 1);
    load.wait_for_progress(FEW)?;
    Ok(load)
}

fn times_blocklisted(host: &Host) -> anyhow::Result<usize> {
    Ok(host.gateway.log()?.matches("the source does not release the image").count())
}

/// An image that is written on the source.
struct Guest {
    export: Export,
    load: Workload,
    source: Host,
    destination: Host,
}

impl Guest {
    fn start(rig: &mut Rig, name: &str) -> anyhow::Result<Self> {
        let source = host(rig, &format!("{name}-a"), "")?;
        Self::start_on(source, rig, name)
    }

    fn start_on(source: Host, rig: &mut Rig, name: &str) -> anyhow::Result<Self> {
        let destination = host(rig, &format!("{name}-b"), "")?;
        let export = source.nbd(&rig.create(name, EXPORT_BYTES)?, &[])?;
        Ok(Self { load: load(&export, History::new(BLOCKS))?, export, source, destination })
    }

    fn wait(&self) -> anyhow::Result<Export> {
        self.destination.nbd(&self.export.volume, MIGRATE)
    }

    /// Takes over by a write. Unlike a real guest, the source goes on writing until it is fenced.
    fn take_over(
        &self,
        waiting: &Export,
        kind: &'static str,
        stalls: &mut Stalls,
    ) -> anyhow::Result<()> {
        self.load.threaten();
        let begun = Instant::now();
        write(waiting, 1).with_context(|| self.destination.gateway.log_tail())?;
        stalls.add(kind, begun.elapsed());
        Ok(())
    }

    /// Checks that the source is fenced and that its writes are there. The hosts change roles.
    fn arrive(mut self, export: Export) -> anyhow::Result<Self> {
        let mut history =
            self.load.end_of_ownership().with_context(|| self.source.gateway.log_tail())?;
        self.export.nebd.terminate(RECOVERY_LIMIT)?;
        verify(&export.socket, &export.volume, &mut history)?;
        Ok(Self {
            load: load(&export, history)?,
            export,
            source: self.destination,
            destination: self.source,
        })
    }

    fn finish(self) -> anyhow::Result<()> {
        self.load.finish().map(drop)
    }
}

fn there_and_back(rig: &mut Rig, stalls: &mut Stalls) -> anyhow::Result<()> {
    let mut guest = Guest::start(rig, "back")?;
    let neighbour = guest.source.nbd(&rig.create("near", EXPORT_BYTES)?, &[])?;
    for _ in 0..2 * rounds(1) {
        let waiting = guest.wait()?;
        guest.load.wait_for_progress(FEW)?;
        guest.take_over(&waiting, "takeover", stalls)?;
        guest = guest.arrive(waiting)?;
        write(&neighbour, 1)?;
    }
    for host in [&guest.source, &guest.destination] {
        let log = host.gateway.log()?;
        ensure!(log.contains("image is handed over"), "{log}");
        ensure!(times_blocklisted(host)? == 0 && !log.contains("shut this client out"), "{log}");
    }
    guest.finish()
}

/// The waiting export sees each write of the source, also in a new object, and with librbd's cache.
fn cancelled(rig: &mut Rig, _: &mut Stalls) -> anyhow::Result<()> {
    let destination = host(rig, "cancel", "options = { rbd_cache_policy = \"writeback\" }\n")?;
    for name in ["plain", "cached"] {
        let source = rig.serve(name, EXPORT_BYTES)?;
        if name == "cached" {
            ceph(rig)?.rbd(&["config", "image", "set", name, "rbd_cache", "True"]).run()?;
        }
        let mut waiting = destination.nbd(&source.volume, MIGRATE)?;
        for byte in 0..3 {
            reads(&waiting, byte).context(name)?;
            let map = Tool::new("nbdinfo").args(["--map", "--json", &waiting.uri()]).json()?;
            ensure!((map[0]["type"] == 0) == (byte > 0), "only what was written is data: {map}");
            write(&source, byte + 1)?;
        }
        waiting.nebd.terminate(RECOVERY_LIMIT)?;
        let said = Export::refused(&destination.dir, &destination.socket, &source.volume)?;
        ensure!(said.contains("another Ceph client has the image"), "{said}");
        write(&source, 9)?;
    }
    Ok(())
}

/// Of two destinations only the first gets the image, also after it has given it back.
fn third_gateway(rig: &mut Rig, _: &mut Stalls) -> anyhow::Result<()> {
    let source = rig.serve("third", EXPORT_BYTES)?;
    let (b, c) = (host(rig, "third-b", "")?, host(rig, "third-c", "")?);
    let (late, mut first) = (b.nbd(&source.volume, MIGRATE)?, c.nbd(&source.volume, MIGRATE)?);
    let mut losers = [source.connect()?, late.connect()?];
    write(&first, 1)?;
    first.nebd.terminate(RECOVERY_LIMIT)?;
    losers.iter_mut().try_for_each(ensure_fenced)?;
    reads(&c.nbd(&source.volume, &[])?, 1)
}

fn faults_while_waiting(rig: &mut Rig, stalls: &mut Stalls) -> anyhow::Result<()> {
    let mut guest = Guest::start(rig, "wait")?;
    for (name, fault) in FAULTS {
        let waiting = guest.wait()?;
        for (byte, host) in [(2, &mut guest.source), (3, &mut guest.destination)] {
            fault(host).context(name)?;
            write(&guest.export, byte).context(name)?;
            reads(&waiting, byte).context(name)?;
        }
        guest.destination.gateway.stop()?;
        guest.load.wait_for_progress(FEW)?;
        guest.destination.gateway.cont()?;
        guest.take_over(&waiting, "takeover after faults", stalls)?;
        ensure!(
            times_blocklisted(&guest.destination)? == 0,
            "the next process answers too: {name}"
        );
        guest = guest.arrive(waiting).context(name)?;
    }
    guest.finish()
}

/// Each round strikes a few answers of the source later.
fn faults_during_a_takeover(rig: &mut Rig, _: &mut Stalls) -> anyhow::Result<()> {
    let mut guest = Guest::start(rig, "during")?;
    for round in 0..rounds(1).min(8) as u64 {
        for ((name, fault), at_source) in
            FAULTS.into_iter().flat_map(|fault| [(fault, true), (fault, false)])
        {
            let case = format!("{name} at_source={at_source} round={round}");
            let waiting = guest.wait()?;
            guest.load.threaten();
            let (mut sender, mut receiver) = waiting.connect()?.split()?;
            sender.send(Kind::Write, 1, SPARE, 4096, &[1; 4096])?;
            // Fails if the source is fenced before.
            let _ = guest.load.wait_for_progress(8 * round);
            let host = if at_source { &mut guest.source } else { &mut guest.destination };
            // An upgrade that meets a takeover may be refused.
            retry(&case, || fault(host))?;
            let reply = receiver.reply().with_context(|| guest.destination.gateway.log_tail())?;
            ensure!(
                reply.is_some_and(|reply| reply.errno == 0),
                "{case}: {}",
                guest.destination.gateway.log_tail()
            );
            guest = guest.arrive(waiting).context(case)?;
        }
    }
    guest.finish()
}

/// Moves a guest whose source does not release the image. A busy and an idle neighbour on the
/// source get no errors.
fn by_force(
    mut guest: Guest,
    rig: &Rig,
    stalls: &mut Stalls,
    round: usize,
    (name, before, after): (&'static str, Fault, Fault),
) -> anyhow::Result<Guest> {
    let neighbour =
        |kind| guest.source.nbd(&rig.create(&format!("{name}{round}-{kind}"), EXPORT_BYTES)?, &[]);
    let (busy, idle) = (neighbour("busy")?, neighbour("idle")?);
    let neighbours_load = load(&busy, History::new(BLOCKS))?;
    let waiting = guest.wait()?;
    before(&mut guest.source)?;
    guest.take_over(&waiting, name, stalls)?;
    after(&mut guest.source)?;
    guest = guest.arrive(waiting)?;
    neighbours_load.wait_for_progress(FEW).with_context(|| guest.destination.gateway.log_tail())?;
    neighbours_load.finish()?;
    write(&idle, 1)?;
    Ok(guest)
}

fn silent_source(rig: &mut Rig, stalls: &mut Stalls) -> anyhow::Result<()> {
    let silences: [(&str, Fault, Fault); 2] = [
        ("suspended", |host| host.gateway.stop(), |host| host.gateway.cont()),
        ("dead", |host| host.gateway.kill9(), Host::restart),
    ];
    let mut guest = Guest::start(rig, "silent")?;
    for (round, silence) in silences.into_iter().cycle().take(2 * rounds(1).min(4)).enumerate() {
        guest = by_force(guest, rig, stalls, round, silence).context(silence.0)?;
        ensure!(times_blocklisted(&guest.source)? > 0, "{}", guest.source.gateway.log_tail());
    }
    guest.finish()
}

/// The source returns only when the destination has ended, and finds the lock free.
fn dies_while_it_asks(rig: &mut Rig, _: &mut Stalls) -> anyhow::Result<()> {
    let mut guest = Guest::start(rig, "asks")?;
    let address = ports::free(1)?[0];
    let config = format!("mds = []\nmetrics_listen = \"{address}\"\n{}", ceph(rig)?.section());
    guest.destination = Host::start(rig.dir(), "asks-c", &config)?;
    let mut waiting = guest.wait()?;

    guest.load.threaten();
    guest.source.gateway.kill9()?;
    let (mut sender, mut receiver) = waiting.connect()?.split()?;
    sender.send(Kind::Write, 1, SPARE, 4096, &[1; 4096])?;
    guest.destination.gateway.wait_for_log("asks the source", RECOVERY_LIMIT)?;

    guest.destination.restart()?;
    ensure!(
        receiver.reply()?.is_some_and(|reply| reply.errno == 0),
        "{}",
        guest.destination.gateway.log_tail()
    );
    waiting.nebd.terminate(RECOVERY_LIMIT)?;
    ensure!(
        metrics::page(address)?.contains("spline_gateway_ceph_sources_shut_out_total 1\n"),
        "is counted"
    );

    guest.source.restart()?;
    let mut history = guest.load.end_of_ownership()?;
    let export = guest.destination.nbd(&waiting.volume, &[])?;
    reads(&export, 1)?;
    verify(&export.socket, &export.volume, &mut history)
}

fn from_a_released_gateway(rig: &mut Rig, stalls: &mut Stalls) -> anyhow::Result<()> {
    let build = std::env::var_os("SPLINE_RELEASED_DIR").context(
        "set SPLINE_RELEASED_DIR to the binaries of the last release, see make released",
    )?;
    let mut source = host(rig, "released-a", "")?;
    source.gateway.install(build.as_ref());
    source.restart()?;
    let mut guest = Guest::start_on(source, rig, "released")?;

    // The last release may know migration by now.
    if !Tool::new(&Path::new(&build).join("spline-nebd").to_string_lossy())
        .args(["--help"])
        .run()?
        .contains("--migrate")
    {
        ensure_refused(&guest.destination, &guest.export.volume, "too old to hand the image over")?;
        Process::adopt_orphans()?;
        let binary = binaries::trusted_copy(&binaries::find("spline-gateway")?, rig.dir())?;
        let told =
            guest.source.spline(&["gateway", "upgrade", "--binary", &binary.to_string_lossy()])?;
        guest
            .source
            .gateway
            .follow(told["pid"].as_u64().context("no process id")?.try_into()?, RECOVERY_LIMIT)?;
    }

    let waiting = guest.wait()?;
    guest.take_over(&waiting, "takeover", stalls)?;
    ensure!(
        times_blocklisted(&guest.destination)? == 0,
        "{}",
        guest.destination.gateway.log_tail()
    );
    guest.arrive(waiting)?.finish()
}

/// qemu-nbd has the driver that a guest's QEMU has. It runs with librbd's cache, which nobody
/// flushes.
fn from_qemu(rig: &mut Rig, stalls: &mut Stalls) -> anyhow::Result<()> {
    spline_harness::ceph::install(&["qemu-block-extra"])?;
    let (volume, socket) = (rig.create("qemu", EXPORT_BYTES)?, rig.dir().join("qemu.sock"));
    let image = format!(
        "{volume}:conf={}:rbd_cache_policy=writeback:rbd_cache_writethrough_until_flush=false",
        ceph(rig)?.config().display()
    );

    let path = socket.display().to_string();
    let arguments =
        ["-t", "-e", "4", "-f", "raw", "--cache=writeback", "-x", &volume, "-k", &path, &image];
    let nebd =
        Process::new("qemu-nbd", "qemu-nbd".into(), arguments.map(Into::into).into(), rig.dir());
    let mut qemu = Export { nebd, socket, volume };
    qemu.nebd.start()?;
    qemu.wait_until_serving()?;

    let running = load(&qemu, History::new(BLOCKS))?;
    let destination = host(rig, "qemu-b", "")?;
    let waiting = destination.nbd(&qemu.volume, MIGRATE)?;
    reads(&waiting, 0)?;
    running.wait_for_progress(FEW)?;

    let mut history = running.finish()?;
    let begun = Instant::now();
    write(&waiting, 1)?;
    stalls.add("takeover from QEMU", begun.elapsed());

    ensure!(times_blocklisted(&destination)? == 0, "{}", destination.gateway.log_tail());
    ensure!(
        qemu.connect()?.call(Kind::Write, SPARE, 4096, &[2; 4096])?.0 != 0,
        "QEMU still writes"
    );
    reads(&waiting, 1)?;
    verify(&waiting.socket, &waiting.volume, &mut history)
}

fn without_a_lock(rig: &mut Rig, _: &mut Stalls) -> anyhow::Result<()> {
    ceph(rig)?.rbd(&["create", "--size", "4M", "--image-feature", "layering", "bare"]).run()?;
    let destination = host(rig, "bare", "without_lock = [\"rbd/bare\"]\n")?;
    ensure_refused(&destination, "rbd:rbd/bare", "which a migration needs")
}

fn ensure_refused(destination: &Host, volume: &str, why: &str) -> anyhow::Result<()> {
    let mut export = destination.prepare_nbd(volume, MIGRATE)?;
    export.nebd.start()?;
    export.nebd.wait_for_end(RECOVERY_LIMIT)?;
    ensure!(export.nebd.log()?.contains(why), "{}", export.nebd.log_tail());
    Ok(())
}
