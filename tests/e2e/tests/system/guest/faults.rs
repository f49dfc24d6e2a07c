//! All kinds of faults on the host while a guest writes and verifies data: the guest sees pauses,
//! never an error. Reports the longest pause for each kind of fault.

use super::scripts::script;
use anyhow::{Context, ensure};
use serde_json::json;
use spline_harness::guest::Machine;
use spline_harness::vhost::{DeviceOptions, VhostExport};
use spline_harness::{Cluster, Guest, Stalls, rounds};
use std::io::Write;

/// Answers of the disk to wait for before and after a fault.
const BEATS: usize = 5;
/// Rounds of each fault in `make test-system`.
const USUAL_ROUNDS: usize = 1;
const SIZE: u64 = 128 << 20;
/// Name of the added disk in the guest: it comes after the first one and the one with the programs.
const PLUGGED: &str = "vdc";

/// A guest that writes, and the processes behind its disk.
struct Fixture {
    guest: Guest,
    /// The guest's first disk.
    export: VhostExport,
    /// The disk that is added and removed.
    second: VhostExport,
    // Last, because the other processes print logs from its directory when they are dropped.
    cluster: Cluster,
    stalls: Stalls,
    size: u64,
}

type Fault = fn(&mut Fixture) -> anyhow::Result<()>;

const FAULTS: [(&str, Fault); 7] = [
    ("none", none),
    ("nebd", |fixture| fixture.export.nebd.restart()),
    ("gateway", |fixture| fixture.cluster.gateway.restart()),
    ("leader chunkserver", leader_chunkserver),
    ("guest stopped and continued", stop_and_continue),
    ("volume resized", resize),
    ("another disk plugged and unplugged", plug_and_unplug),
];

fn none(fixture: &mut Fixture) -> anyhow::Result<()> {
    fixture.guest.wait_for_beats(BEATS)
}

fn leader_chunkserver(fixture: &mut Fixture) -> anyhow::Result<()> {
    let leader = fixture.cluster.by_leadership()?[0];
    fixture.cluster.chunkservers[leader].restart()
}

fn stop_and_continue(fixture: &mut Fixture) -> anyhow::Result<()> {
    let mut qmp = fixture.guest.qmp()?;
    qmp.execute("stop", json!({}))?;
    let status = qmp.execute("query-status", json!({}))?;
    ensure!(status["running"] == false, "{status}");
    // Also stop the gateway while no requests are in flight.
    fixture.cluster.gateway.restart()?;
    qmp.execute("cont", json!({})).map(drop)
}

fn resize(fixture: &mut Fixture) -> anyhow::Result<()> {
    fixture.size += SIZE;
    let size = fixture.size.to_string();
    fixture.cluster.spline(&["volume", "resize", "disk", &size])?;
    fixture.guest.ask(&format!("size {size}"), &format!("sized {size}")).map(drop)
}

fn plug_and_unplug(fixture: &mut Fixture) -> anyhow::Result<()> {
    let mut qmp = fixture.guest.qmp()?;
    for (order, answer) in [("fill", "filled"), ("compare", "same")] {
        qmp.plug_disk(&fixture.second.socket)?;
        fixture.guest.ask(&format!("{order} {PLUGGED}"), answer)?;
        qmp.unplug_disk()?;
        fixture.guest.ask(&format!("gone {PLUGGED}"), &format!("gone {PLUGGED}"))?;
    }
    Ok(())
}

impl Fixture {
    fn new() -> anyhow::Result<Self> {
        let cluster = Cluster::start()?;
        cluster.create_volume("disk", &SIZE.to_string())?;
        cluster.create_volume("second", "64M")?;
        let export = |volume| cluster.export_to_guest(volume, DeviceOptions::default());
        let (export, second) = (export("disk")?, export("second")?);
        let machine = Machine::new([(&*export.socket, 4)]);
        let text = script(&[], include_str!("scripts/faults.sh"));
        let guest = Guest::start(cluster.dir(), "faults", &machine, &text)?;
        Ok(Self { cluster, export, second, guest, stalls: Stalls::default(), size: SIZE })
    }

    fn survive(&mut self, kind: &'static str, fault: Fault) -> anyhow::Result<()> {
        // Wait until the cluster has recovered, because two faults at once may leave no majority.
        self.cluster.wait_until_led()?;
        self.guest.wait_for_beats(BEATS).context("beats before the fault")?;
        self.guest.longest_gap()?;
        fault(self).context("fault")?;
        self.guest.wait_for_beats(BEATS).context("beats after the fault")?;
        let gap = self.guest.longest_gap()?;
        self.stalls.add(kind, gap);
        Ok(())
    }
}

#[test]
fn are_latency_to_a_guest_that_writes_and_verifies() {
    let mut fixture = Fixture::new().expect("a guest at work");
    for round in 1..=rounds(USUAL_ROUNDS) {
        for (kind, fault) in FAULTS {
            let survived = fixture.survive(kind, fault);
            survived.unwrap_or_else(|error| panic!("round={round} fault={kind}: {error:#}"));
        }
    }
    fixture.guest.tell("stop").expect("still there");
    let passes = fixture.guest.wait_for("passes ").expect("verified");
    assert_ne!(passes, "0");
    fixture.guest.finish().expect("no error in the guest");
    // Not with a macro, because the test harness would hide the table of a successful test.
    let _ =
        write!(std::io::stderr(), "\n{}passes written and verified: {passes}\n", fixture.stalls);
}
