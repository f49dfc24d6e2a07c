//! The gateway is upgraded under a guest, with a file and with a cluster.

use anyhow::{Context, ensure};
use spline_fault::guest::GuestLoad;
use spline_fault::history::History;
use spline_fault::workload::{BLOCKS, EXPORT_BYTES, PROGRESS};
use spline_harness::vhost::DeviceOptions;
use spline_harness::{Rig, Stalls, rounds};
use std::time::Duration;

/// A guest's ring is kept: its nebd does not reconnect, and no answer is lost.
fn upgrade_under_a_guest(rig: &mut Rig) -> anyhow::Result<()> {
    let volume = rig.create("disk", EXPORT_BYTES)?;
    let export = rig.export_to_guest(&volume, DeviceOptions::default())?;
    let load = GuestLoad::start(&export.socket, History::new(BLOCKS), 1);
    let mut stalls = Stalls::default();
    for _ in 0..rounds(6) {
        load.wait_for_progress(PROGRESS)?;
        let told = rig.upgrade(None)?;
        ensure!(told["links"].as_u64().is_some_and(|links| links > 0), "links are kept: {told}");
        stalls.add(
            "a ring's pause",
            Duration::from_micros(told["pause_us"].as_u64().context("pause")?),
        );
    }
    load.wait_for_progress(PROGRESS)?;
    stalls.add("a guest's gap", load.longest_gap());
    load.finish()?;
    let said = export.nebd.log()?;
    ensure!(!said.contains("link to the gateway lost"), "nebd has reconnected:\n{said}");
    stalls.print();
    Ok(())
}

#[test]
fn a_guests_ring_is_handed_over() {
    upgrade_under_a_guest(&mut Rig::file_unlent().expect("gateway"))
        .expect("file: no guest notices");
    upgrade_under_a_guest(&mut Rig::cluster().expect("cluster"))
        .expect("cluster: no guest notices");
}
