//! Measures how long clients wait for an answer when the gateway is upgraded, or killed.
//!
//! Called by `main`. Knows: `spline gateway upgrade`, kill -9, the metrics of nebd. Must not know:
//! how an upgrade works.

use crate::exports::{self, Disk, Engine};
use crate::probe_guest::{Pattern, ProbeGuest};
use crate::report::{median, percentile};
use anyhow::{Context, ensure};
use spline_harness::vhost::DeviceOptions;
use spline_harness::{Process, Rig, binaries, wait_until};
use std::fmt::Write;
use std::time::Duration;

/// Requests in flight of the guest that writes.
const DEPTH: usize = 32;
/// Bytes of their disks that the two guests use.
const SPAN: u64 = 32 << 20;
/// Number of answers that shows that a guest is served.
const PROGRESS: u64 = 100;
/// Time after an event that still belongs to it: chunkservers hear of the new session, and the old
/// process ends.
const SETTLE: Duration = Duration::from_millis(300);
/// How long guests are observed without an event in each round: about as long as an upgrade takes.
const QUIET: Duration = Duration::from_millis(500);
/// How long systemd waits before it restarts a gateway (`RestartSec` of the unit).
const RESTART: Duration = Duration::from_millis(20);
/// Time limit for all nebds to reconnect. They need far less.
const BACK_LIMIT: Duration = Duration::from_secs(60);

/// Longest waits in many rounds, milliseconds.
#[derive(Default)]
struct Gaps {
    prober: Vec<f64>,
    writer: Vec<f64>,
    /// The longest pause of a link, as the gateways report it.
    counted: Vec<f64>,
    /// Duration of the upgrade command.
    took: Vec<f64>,
    errors: u64,
    reconnects: f64,
    replays: f64,
}

/// A gateway and its guests. Two of them send requests.
struct Host {
    rig: Rig,
    disks: Vec<Disk>,
    prober: ProbeGuest,
    writer: ProbeGuest,
}

/// Measures `volumes` volumes in `rounds` of each kind, with the engines whose name contains
/// `only`. Returns tables.
///
/// # Errors
/// If a process does not start, or does not recover.
pub fn table(volumes: usize, rounds: u32, only: &str) -> anyhow::Result<String> {
    let mut text = format!(
        "\n\
         ## Upgrade and crash of the gateway\n\n\
         {volumes} guests' disks (vhost-user-blk), a nebd each; one guest keeps {DEPTH} writes of \
         4 KiB in flight, one reads 4 KiB each millisecond,\n\
         the others are connected and idle. A gap is the longest time between two answers of a \
         guest in one round; {rounds} rounds\n\
         of each kind: nothing happens, `spline gateway upgrade` to a second copy of the binary \
         and back, kill -9 with a new start after {} ms.\n\
         p99 of fewer than 100 rounds is the longest of all.\n\n\
         | engine | event | prober's gap p50, ms | p99 | writer's gap p50 | p99 | errors | \
         reconnects | replays | pause that the gateway counts p50 | p99 | command p50 |\n\
         |---|---|---:|---:|---:|---:|---:|---:|---:|---:|---:|---:|\n",
        RESTART.as_millis()
    );
    for engine in Engine::ALL.into_iter().filter(|engine| engine.name().contains(only)) {
        let mut host = Host::start(engine, volumes)?;
        let quiet = host.rounds(rounds, |host, _, _| {
            std::thread::sleep(QUIET);
            host.settled()
        })?;
        text += &quiet.row(engine, "none");
        text += &host.upgrades(rounds)?.row(engine, "upgrade");
        text += &host.kills(rounds)?.row(engine, "kill -9");
        host.finish()?;
    }
    Ok(text)
}

impl Host {
    fn start(engine: Engine, volumes: usize) -> anyhow::Result<Self> {
        ensure!(volumes >= 2, "two of the volumes are asked: volumes={volumes}");
        let rig = engine.start()?;
        let mut disks =
            exports::disks(&rig, volumes, DeviceOptions { read_only: false, queues: 1 })?;
        let mut ask = |number: usize, pattern| {
            let disk = &mut disks[number];
            // A device accepts one front-end at a time.
            drop(disk.guest.take());
            ProbeGuest::start(&disk.export.socket, SPAN, pattern)
        };
        let (writer, prober) = (ask(0, Pattern::Write { depth: DEPTH })?, ask(1, Pattern::Probe)?);
        Ok(Self { rig, disks, prober, writer })
    }

    /// Waits until both guests are served, and the effects of the last event have ended.
    fn settled(&self) -> anyhow::Result<()> {
        self.prober.wait_for(PROGRESS)?;
        self.writer.wait_for(PROGRESS)?;
        std::thread::sleep(SETTLE);
        Ok(())
    }

    /// Causes an event this many times, and records what guests and nebds experience.
    fn rounds(
        &mut self,
        rounds: u32,
        mut event: impl FnMut(&mut Self, u32, &mut Gaps) -> anyhow::Result<()>,
    ) -> anyhow::Result<Gaps> {
        let mut gaps = Gaps::default();
        let errors = self.prober.errors() + self.writer.errors();
        let connects = exports::sum(&self.disks, "spline_nebd_link_connects_total")?;
        let replays = exports::sum(&self.disks, "spline_nebd_replays_total")?;
        self.settled()?;
        for round in 0..rounds {
            for guest in [&self.prober, &self.writer] {
                guest.take_longest();
            }
            event(self, round, &mut gaps).with_context(|| format!("round={round}"))?;
            self.settled()?;
            gaps.prober.push(milliseconds(self.prober.take_longest()));
            gaps.writer.push(milliseconds(self.writer.take_longest()));
            self.wait_for_all()?;
        }
        gaps.errors = self.prober.errors() + self.writer.errors() - errors;
        gaps.errors += exports::sum(&self.disks, "spline_nebd_faults_total")? as u64;
        gaps.reconnects = exports::sum(&self.disks, "spline_nebd_link_connects_total")? - connects;
        gaps.replays = exports::sum(&self.disks, "spline_nebd_replays_total")? - replays;
        Ok(gaps)
    }

    /// Waits until every volume has its session.
    fn wait_for_all(&self) -> anyhow::Result<()> {
        wait_until("all sessions", BACK_LIMIT, || {
            let status = self.rig.gateway_status()?;
            let open = status["sessions"].as_array().context("sessions")?.iter();
            let served = open
                .filter(|session| session["state"] == "serving" && session["links"] != 0)
                .count();
            Ok((served == self.disks.len()).then_some(()))
        })
    }

    fn upgrades(&mut self, rounds: u32) -> anyhow::Result<Gaps> {
        let copy = || binaries::trusted_copy(&binaries::find("spline-gateway")?, self.rig.dir());
        let binaries = [copy()?, copy()?];
        self.rounds(rounds, |host, round, gaps| {
            let told = host.rig.upgrade(Some(&binaries[round as usize % binaries.len()]))?;
            let number =
                |name: &str| told[name].as_f64().with_context(|| format!("no {name} in {told}"));
            gaps.counted.push(number("pause_us")? / 1e3);
            gaps.took.push(number("took_ms")?);
            Ok(())
        })
    }

    fn kills(&mut self, rounds: u32) -> anyhow::Result<Gaps> {
        self.rounds(rounds, |host, _, _| {
            let gateway: &mut Process = host.rig.gateway_mut();
            gateway.kill9()?;
            std::thread::sleep(RESTART);
            gateway.start()
        })
    }

    fn finish(self) -> anyhow::Result<()> {
        self.prober.finish()?;
        self.writer.finish()
    }
}

impl Gaps {
    fn row(&self, engine: Engine, event: &str) -> String {
        let both = |values: &[f64]| match values {
            [] => "| | ".to_owned(),
            _ => format!("| {:.1} | {:.1} ", median(values), percentile(values, 0.99)),
        };
        let took =
            if self.took.is_empty() { String::new() } else { format!("{:.0}", median(&self.took)) };
        let mut text = String::new();
        // Writing to a String can not fail.
        let _ = writeln!(
            text,
            "| {} | {event} {}{}| {} | {} | {} {}| {took} |",
            engine.name(),
            both(&self.prober),
            both(&self.writer),
            self.errors,
            self.reconnects,
            self.replays,
            both(&self.counted),
        );
        text
    }
}

fn milliseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}
