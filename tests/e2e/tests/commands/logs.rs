//! A server outlives its log.

use anyhow::ensure;
use rustix::process::{Pid, Signal, kill_process};
use spline_harness::cluster::START_LIMIT;
use spline_harness::{Rig, wait_until};
use std::fs::File;

#[test]
fn a_server_serves_and_stops_although_its_log_can_not_be_written() -> anyhow::Result<()> {
    let mut rig = Rig::file()?;
    rig.gateway_mut().terminate(START_LIMIT)?;

    let mut gateway = rig.gateway().command().stderr(File::create("/dev/full")?).spawn()?;
    let served = wait_until("the gateway to answer", START_LIMIT, || {
        Ok(Some(gateway.try_wait()?.is_none() && rig.gateway_status()?.is_object()))
    });
    let _ = kill_process(Pid::from_child(&gateway), Signal::TERM);
    let status = gateway.wait()?;

    ensure!(served? && status.success(), "{status}");
    Ok(())
}
