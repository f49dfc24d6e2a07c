//! An operator stops, starts and restarts the gateway while clients work.

use super::host::{self, GATEWAY, LIMIT, NEBD};
use super::load::Load;
use anyhow::ensure;
use spline_harness::Machine;

const SOCKET: &str = "spline-gateway.socket";
/// Rounds of the load to wait for before and after.
const BEATS: u64 = 5;

fn beat(loads: &mut [Load; 2]) -> anyhow::Result<()> {
    loads.iter_mut().try_for_each(|load| load.wait_for_beats(BEATS))
}

/// Checks that the gateway has exited by itself `times` times, and was not killed.
fn drained(machine: &Machine, times: usize) -> anyhow::Result<()> {
    let journal = machine.journal(GATEWAY)?;
    ensure!(journal.matches("gateway has left").count() == times, "times={times}\n{journal}");
    ensure!(!journal.contains("SIGKILL"), "{journal}");
    Ok(())
}

#[test]
fn clients_wait_while_the_gateway_is_stopped_and_go_on() -> anyhow::Result<()> {
    // Clients of a lent file do not wait, because they do not need the gateway.
    let machine = host::with_a_guest_and("lend_files = false\n")?;
    let nebd = host::main_pid(&machine, NEBD)?;
    let mut loads = host::loads(&machine)?;
    beat(&mut loads)?;

    machine.systemctl(&["stop", SOCKET])?;
    ensure!(machine.property(GATEWAY, "ActiveState")? == "inactive", "it goes with its socket");
    drained(&machine, 1)?;

    // The answers of a round in progress may be on their way, so only the next round can not be
    // finished.
    let stopped = loads.each_ref().map(Load::beats);
    machine.wait_for(NEBD, "ActiveState", "active", LIMIT)?;
    let waiting = loads.each_ref().map(Load::beats);
    ensure!(
        stopped.iter().zip(waiting).all(|(before, now)| now <= before + 1),
        "{stopped:?} {waiting:?}"
    );

    machine.systemctl(&["start", GATEWAY])?;
    beat(&mut loads)?;

    loads.into_iter().try_for_each(Load::finish)?;
    ensure!(host::main_pid(&machine, NEBD)? == nebd, "nebd lives on");
    machine.finish();
    Ok(())
}

#[test]
fn a_restart_drains_and_clients_go_on() -> anyhow::Result<()> {
    let machine = host::with_a_guest()?;
    let nebd = host::main_pid(&machine, NEBD)?;
    let mut loads = host::loads(&machine)?;
    beat(&mut loads)?;
    machine.systemctl(&["restart", GATEWAY])?;
    beat(&mut loads)?;
    drained(&machine, 1)?;

    // While the socket exists, a waiting client starts the gateway again, so a guest is never
    // without one by accident.
    let before = host::main_pid(&machine, GATEWAY)?;
    machine.systemctl(&["stop", GATEWAY])?;
    host::wait_for_another(&machine, GATEWAY, &before)?;
    beat(&mut loads)?;
    drained(&machine, 2)?;

    machine.systemctl(&["restart", "spline.target"])?;
    beat(&mut loads)?;
    loads.into_iter().try_for_each(Load::finish)?;
    drained(&machine, 2)?;
    ensure!(host::main_pid(&machine, NEBD)? == nebd, "nebd lives on");
    machine.finish();
    Ok(())
}
