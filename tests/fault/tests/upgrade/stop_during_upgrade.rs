//! The gateway is stopped during its upgrade. Before the commit, the stop cancels the upgrade.
//! Afterwards it applies to the new process.

use anyhow::ensure;
use spline_fault::broken::{build, go_on, reached};
use spline_fault::eventually;
use spline_fault::workload::{EXPORT_BYTES, PROGRESS, RECOVERY_LIMIT, Workload};
use spline_harness::{Rig, wait_until};
use std::path::Path;

/// Stops the old gateway when it reaches the message of this kind. `heard` is what it must log
/// then. Afterwards no gateway runs until the test starts one.
fn stopped_at(kind: u16, heard: &str) -> anyhow::Result<()> {
    let mut rig = Rig::file()?;
    let export = rig.serve("disk", EXPORT_BYTES)?;
    let workload = Workload::start(&export, kind.into());
    workload.wait_for_progress(PROGRESS)?;

    let broken = Path::new(env!("CARGO_BIN_EXE_broken_gateway"));
    let binary = build(rig.dir(), broken, &format!("waits-at-{kind}"))?;
    let upgrading = rig.begin_upgrade(Some(&binary))?;
    reached(&binary)?;

    rig.gateway().ask_to_end()?;
    rig.gateway().wait_for_log(heard, RECOVERY_LIMIT)?;

    go_on(&binary)?;
    eventually("the old gateway to end", || Ok(!rig.gateway_mut().is_running()?))?;
    // It does not matter whether the command gets an answer.
    drop(upgrading);

    // While a gateway still serves, another one can not use its socket.
    wait_until("another gateway to start", RECOVERY_LIMIT, || Ok(rig.gateway_mut().start().ok()))?;
    workload.wait_for_progress(PROGRESS)?;
    ensure!(workload.reconnected() == 0, "clients were disconnected");
    workload.finish().map(drop)
}

#[test]
fn a_stop_before_the_commit_gives_the_upgrade_up() {
    // The new process has prepared everything.
    stopped_at(9, "gateway leaves").expect("nobody serves");
}

#[test]
fn a_stop_after_the_commit_is_the_new_ones() {
    // The new process serves, but the old one has not been told yet.
    stopped_at(14, "the new process is stopped").expect("nobody serves");
}
