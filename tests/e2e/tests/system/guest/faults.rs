//! All kinds of faults on the host while a guest writes and verifies data: the guest sees pauses,
//! never an error. Reports the longest pause for each kind of fault. The guest has huge pages, and
//! its queues change between nebd and the gateway all the time.

use super::huge_pages::HugePages;
use super::scripts::script;
use anyhow::{Context, ensure};
use serde_json::json;
use spline_harness::guest::Machine;
use spline_harness::vhost::{DeviceOptions, VhostExport};
use spline_harness::{Guest, Rig, Stalls, rounds};
use std::io::Write;
use std::time::Duration;

/// Answers of the disk to wait for before and after a fault.
const BEATS: usize = 5;
/// Rounds of each fault in `make test-system`.
const USUAL_ROUNDS: usize = 1;
/// Long enough for nebd to notice that the gateway is silent.
const SUSPENSION: Duration = Duration::from_millis(1500);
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
    rig: Rig,
    stalls: Stalls,
    size: u64,
    _pages: HugePages,
}

type Fault = fn(&mut Fixture) -> anyhow::Result<()>;

const FAULTS: [(&str, Fault); 9] = [
    ("none", none),
    ("nebd", |fixture| fixture.export.nebd.restart()),
    ("gateway", |fixture| fixture.rig.gateway_mut().restart()),
    ("gateway upgraded", |fixture| fixture.rig.upgrade(None).map(drop)),
    ("gateway suspended", suspend_gateway),
    ("leader chunkserver", leader_chunkserver),
    ("guest stopped and continued", stop_and_continue),
    ("volume resized", resize),
    ("another disk plugged and unplugged", plug_and_unplug),
];

fn none(fixture: &mut Fixture) -> anyhow::Result<()> {
    fixture.guest.wait_for_beats(BEATS)
}

fn leader_chunkserver(fixture: &mut Fixture) -> anyhow::Result<()> {
    let cluster = fixture.rig.as_cluster_mut();
    let leader = cluster.by_leadership()?[0];
    cluster.chunkservers[leader].restart()
}

fn suspend_gateway(fixture: &mut Fixture) -> anyhow::Result<()> {
    fixture.rig.gateway().stop()?;
    std::thread::sleep(SUSPENSION);
    fixture.rig.gateway().cont()
}

fn plug_memory(fixture: &mut Fixture) -> anyhow::Result<()> {
    let mut qmp = fixture.guest.qmp()?;
    let backend = json!({ "qom-type": "memory-backend-memfd", "id": "more", "size": 128 << 20, "share": true });
    qmp.execute("object-add", backend)?;
    qmp.execute("device_add", json!({ "driver": "pc-dimm", "memdev": "more" })).map(drop)
}

fn stop_and_continue(fixture: &mut Fixture) -> anyhow::Result<()> {
    let mut qmp = fixture.guest.qmp()?;
    qmp.execute("stop", json!({}))?;
    let status = qmp.execute("query-status", json!({}))?;
    ensure!(status["running"] == false, "{status}");
    // Also stop the gateway while no requests are in flight.
    fixture.rig.gateway_mut().restart()?;
    qmp.execute("cont", json!({})).map(drop)
}

fn resize(fixture: &mut Fixture) -> anyhow::Result<()> {
    fixture.size += SIZE;
    let size = fixture.size.to_string();
    fixture.rig.as_cluster().spline(&["volume", "resize", "disk", &size])?;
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
        let (_pages, rig) = (HugePages::allow()?, Rig::cluster()?);
        let cluster = rig.as_cluster();
        cluster.create_volume("disk", &SIZE.to_string())?;
        cluster.create_volume("second", "64M")?;
        let export = |volume| cluster.export_to_guest(volume, DeviceOptions::default());
        let (export, second) = (export("disk")?.recalling()?, export("second")?);

        let machine = Machine {
            has_huge_pages: true,
            more: vec!["-m".into(), "size=512M,slots=1,maxmem=1G".into()],
            ..Machine::new([(&*export.socket, 4)])
        };
        let text = script(&[], include_str!("scripts/faults.sh"));
        let guest = Guest::start(cluster.dir(), "faults", &machine, &text)?;
        Ok(Self { rig, export, second, guest, stalls: Stalls::default(), size: SIZE, _pages })
    }

    fn survive(&mut self, kind: &'static str, fault: Fault) -> anyhow::Result<()> {
        // Wait until the cluster has recovered, because two faults at once may leave no majority.
        self.rig.as_cluster_mut().wait_until_led()?;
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
    fixture.survive("memory plugged", plug_memory).expect("more memory");
    for round in 1..=rounds(USUAL_ROUNDS) {
        for (kind, fault) in FAULTS {
            let survived = fixture.survive(kind, fault);
            survived.unwrap_or_else(|error| panic!("round={round} fault={kind}: {error:#}"));
        }
    }
    assert!(fixture.export.metric("spline_nebd_queue_loans_total").expect("a metric") > 0.0);
    fixture.guest.tell("stop").expect("still there");
    let passes = fixture.guest.wait_for("passes ").expect("verified");
    assert_ne!(passes, "0");
    fixture.guest.finish().expect("no error in the guest");
    // Not with a macro, because the test harness would hide the table of a successful test.
    let _ =
        write!(std::io::stderr(), "\n{}passes written and verified: {passes}\n", fixture.stalls);
}
