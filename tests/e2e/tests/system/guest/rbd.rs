//! An image of Ceph as the disk of a guest that writes and verifies, while the gateway is upgraded
//! and killed. Runs at night: the same faults are tested with NBD clients in
//! `make test-system`.

use super::scripts::script;
use anyhow::Context;
use spline_harness::guest::Machine;
use spline_harness::vhost::DeviceOptions;
use spline_harness::{Ceph, Guest, Rig, Stalls, rounds};

const BEATS: usize = 5;
const REPLICAS: usize = 3;

fn upgraded_and_killed(ceph: Ceph, count: usize) -> anyhow::Result<Stalls> {
    let mut rig = Rig::rbd(ceph, "")?;
    let volume = rig.create("disk", 128 << 20)?;
    let export = rig.export_to_guest(&volume, DeviceOptions::default())?;
    let machine = Machine::new([(&*export.socket, 4)]);
    let mut guest =
        Guest::start(rig.dir(), "rbd", &machine, &script(&[], include_str!("scripts/faults.sh")))?;

    let mut stalls = Stalls::default();
    for round in 0..count {
        for kind in ["gateway upgraded", "gateway killed"] {
            guest.wait_for_beats(BEATS).context("beats before")?;
            guest.longest_gap()?;
            match kind {
                "gateway killed" => rig.gateway_mut().restart()?,
                _ => drop(rig.upgrade(None)?),
            }
            guest
                .wait_for_beats(BEATS)
                .with_context(|| format!("beats after: round={round} {kind}"))?;
            stalls.add(kind, guest.longest_gap()?);
        }
    }

    guest.ask("stop", "verified")?;
    guest.finish()?;
    Ok(stalls)
}

mod soak {
    use super::*;

    #[test]
    fn an_image_of_ceph_is_served_while_the_gateway_changes() {
        let (ceph, count) = (Ceph::start(REPLICAS).expect("Ceph"), rounds(1));
        let stalls = upgraded_and_killed(ceph, count).expect("no error in the guest");
        stalls.print();
    }
}
