//! nebd's porter as a process: it is confined, it is replaced when it dies, and it ends with its
//! nebd. Tests in nebd show what it refuses.

use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, kill_process};
use spline_fault::eventually;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::nbd::Connection;
use spline_harness::{Export, Rig, wait_until};

const SIZE: u64 = 16 << 20;
const BLOCK: [u8; 4096] = [7; 4096];

fn status(process: u32) -> String {
    std::fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default()
}

fn lives(process: u32) -> bool {
    status(process).lines().any(|line| line.starts_with("State:") && !line.contains(['Z', 'X']))
}

fn child_of(process: u32) -> anyhow::Result<u32> {
    wait_until("a child", RECOVERY_LIMIT, || {
        let children = std::fs::read_to_string(format!("/proc/{process}/task/{process}/children"))?;
        Ok(children.split_whitespace().flat_map(str::parse).find(|child| lives(*child)))
    })
}

/// The first porter of an export, and its standby.
fn porters(export: &Export) -> anyhow::Result<[u32; 2]> {
    let porter = child_of(export.nebd.id().context("runs")?)?;
    Ok([porter, child_of(porter)?])
}

fn send(process: u32, signal: Signal) -> anyhow::Result<()> {
    Ok(kill_process(Pid::from_raw(process.try_into()?).context("a process")?, signal)?)
}

fn ends(process: u32) -> anyhow::Result<()> {
    eventually("a porter to end", || Ok(!lives(process)))
}

fn kill(process: u32) -> anyhow::Result<()> {
    send(process, Signal::KILL).and_then(|()| ends(process))
}

#[test]
fn a_client_keeps_its_disk_when_porters_die_and_none_outlives_a_killed_nebd() -> anyhow::Result<()>
{
    let mut rig = Rig::file_unlent()?;
    let mut export = rig.serve("disk", SIZE)?;
    let mut client = Connection::open(&export.socket, "", RECOVERY_LIMIT)?;
    client.write(0, &BLOCK)?;
    let [mut porter, standby] = porters(&export)?;
    kill(standby)?;
    for _ in 0..2 {
        let standby = child_of(porter)?;
        kill(std::mem::replace(&mut porter, standby))?;
        rig.gateway_mut().restart()?;
        ensure!(client.read(0, 4096)? == BLOCK);
    }
    ensure!(export.nebd.log()?.contains("its standby continues"));
    ensure!(status(porter).contains("Seccomp:\t2"), "{}", status(porter));
    let standby = child_of(porter)?;
    export.nebd.kill9()?;
    ends(porter).and_then(|()| ends(standby))
}

#[test]
fn a_stop_of_all_its_processes_leaves_nothing() -> anyhow::Result<()> {
    let rig = Rig::file()?;
    let mut export = rig.serve("disk", SIZE)?;
    let porters = porters(&export)?;
    for signal in [Signal::TERM, Signal::INT, Signal::HUP] {
        porters.iter().try_for_each(|porter| send(*porter, signal))?;
    }
    ensure!(export.nebd.terminate(RECOVERY_LIMIT)?.success());
    ensure!(!export.socket.exists() && !porters.into_iter().any(lives));
    ensure!(!export.nebd.log()?.contains("has died"), "{}", export.nebd.log_tail());
    Ok(())
}

#[test]
fn a_nebd_without_any_porter_serves_until_it_needs_one_and_then_makes_way() -> anyhow::Result<()> {
    let mut rig = Rig::file_unlent()?;
    let mut export = rig.serve("disk", SIZE)?;
    let [porter, standby] = porters(&export)?;
    send(porter, Signal::STOP)?;
    kill(standby).and_then(|()| kill(porter))?;
    Connection::open(&export.socket, "", RECOVERY_LIMIT)?.write(0, &BLOCK)?;
    rig.gateway_mut().restart()?;
    ensure!(export.nebd.wait_for_end(RECOVERY_LIMIT)?.code() == Some(1));
    ensure!(export.nebd.log()?.contains("only a new nebd can reach the gateway"));
    Ok(())
}

#[test]
fn a_confined_nebd_publishes_and_removes_its_pid_file() -> anyhow::Result<()> {
    let rig = Rig::file()?;
    let mut nebd = rig.serve("disk", SIZE)?.nebd;
    let path = rig.dir().join("nebd.pid");
    nebd.add_arguments(&["--pid-file", &path.to_string_lossy()]);
    nebd.restart()?;
    let text =
        wait_until("the pid file", RECOVERY_LIMIT, || Ok(std::fs::read_to_string(&path).ok()))?;
    ensure!(text.trim().parse().ok() == nebd.id(), "{text}");
    ensure!(nebd.terminate(RECOVERY_LIMIT)?.success() && !path.exists());
    Ok(())
}
