//! The metadata server fails before or during an upgrade of the gateway: the upgrade fails with a
//! reason, and clients get no errors.

use anyhow::{Context, ensure};
use spline_fault::broken::{build, go_on, reached};
use spline_fault::retry;
use spline_fault::workload::{EXPORT_BYTES, PROGRESS, RECOVERY_LIMIT, Workload};
use spline_harness::{Export, Rig, ensure_contains, wait_until};
use std::path::Path;

/// Time limit of an upgrade until its commit.
const LIMIT: &str = "upgrade_limit = \"4s\"\n";

fn refused<T: std::fmt::Debug>(outcome: anyhow::Result<T>) -> anyhow::Result<String> {
    match outcome {
        Ok(told) => anyhow::bail!("must fail: {told:?}"),
        Err(refused) => Ok(format!("{refused:#}")),
    }
}

#[test]
fn an_upgrade_without_a_metadata_server_changes_nothing() -> anyhow::Result<()> {
    let mut rig = Rig::cluster_with(LIMIT)?;
    let export = rig.serve("disk", EXPORT_BYTES)?;
    let pid = rig.gateway().id();
    let workload = Workload::start(&export, 1).paced();
    workload.wait_for_progress(PROGRESS)?;
    rig.as_cluster_mut().mds.kill9()?;
    let said = refused(rig.upgrade(None))?;
    ensure!(said.contains("phase=proof") && said.contains("metadata server"), "{said}");
    // The metadata server is still down, and the old gateway serves as before.
    workload.wait_for_progress(PROGRESS)?;
    ensure!(rig.gateway_status()?["pid"].as_u64() == pid.map(u64::from));
    rig.as_cluster_mut().mds.start()?;
    retry("the upgrade", || rig.upgrade(None))?;
    workload.finish_after(PROGRESS)
}

/// The metadata server is lost after the new process has proved that it can reach it, and before it
/// opens the sessions. Then it is unknown which of the two processes has the volume. The old one
/// keeps serving, until the metadata server tells it the next epoch.
fn in_doubt(rig: &mut Rig, export: &Export) -> anyhow::Result<Workload> {
    let pid = rig.gateway().id();
    let workload = Workload::start(export, 2).paced();
    workload.wait_for_progress(PROGRESS)?;
    // Message 5 is the first one after the proof.
    let binary = build(rig.dir(), Path::new(env!("CARGO_BIN_EXE_broken_gateway")), "waits-at-5")?;
    let upgrading = rig.begin_upgrade(Some(&binary))?;
    reached(&binary)?;
    rig.as_cluster_mut().mds.kill9()?;
    go_on(&binary)?;
    ensure_contains(&refused(rig.end_upgrade(upgrading))?, "phase=preparation")?;
    ensure!(rig.gateway_status()?["pid"].as_u64() == pid.map(u64::from), "the old one is there");
    workload.wait_for_progress(PROGRESS).context("the old one goes on")?;
    Ok(workload)
}

#[test]
fn a_metadata_server_that_is_lost_after_the_proof_is_an_upgrade_that_fails() -> anyhow::Result<()> {
    let mut rig = Rig::cluster_with(LIMIT)?;
    let export = rig.serve("disk", EXPORT_BYTES)?;
    let workload = in_doubt(&mut rig, &export)?;
    rig.as_cluster_mut().mds.start()?;
    wait_until("the upgrade", RECOVERY_LIMIT, || Ok(rig.upgrade(None).ok()))?;
    workload.wait_for_progress(PROGRESS)?;
    ensure!(workload.reconnected() == 0, "clients were disconnected");
    workload.finish().map(drop)
}

/// The metadata server returns only for the next gateway, which does not know that the session is
/// in doubt.
#[test]
fn a_stop_while_nobody_knows_who_has_the_volume_is_a_stop() -> anyhow::Result<()> {
    let mut rig = Rig::cluster_with(LIMIT)?;
    let export = rig.serve("disk", EXPORT_BYTES)?;
    let workload = in_doubt(&mut rig, &export)?;
    let status = rig
        .gateway_mut()
        .terminate(RECOVERY_LIMIT)
        .context("a stop waits for no metadata server")?;
    ensure!(status.success(), "status={status} log={}", rig.gateway().log_tail());
    rig.as_cluster_mut().mds.start()?;
    rig.gateway_mut().start()?;
    workload.wait_for_progress(PROGRESS).context("the next gateway has the volume")?;
    ensure!(workload.reconnected() == 0, "clients were disconnected");
    workload.finish().map(drop)
}
