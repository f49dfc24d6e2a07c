//! One host has a grey failure while a client reads and writes. Its requests are answered during
//! the fault, and the history checker judges them. Each sick chunkserver leads some copysets and
//! follows in the others.

mod soak;

use anyhow::{Context, Result, ensure};
use spline_fault::grey::{Fault, Plan, Site, VOLUME};
use spline_fault::workload::{RECOVERY_LIMIT, Workload};
use spline_harness::wait_until;

/// Requests in flight. If one copyset stood still, all would soon wait for it.
const DEPTH: usize = 8;
/// Answers after which the load counts as served.
const SOME: u64 = 300;

/// Gives the chunkserver that leads most copysets a fault, and waits for answers. Then runs `check`
/// with its host and its id.
fn with_sick_chunkserver(
    plan: Plan,
    fault: Fault,
    check: impl FnOnce(&mut Site, &Workload, usize, &str) -> Result<()>,
) -> Result<()> {
    Site::with(plan, |site| {
        let (load, status) = (site.load(DEPTH)?, site.status()?);
        let sick = site
            .chunkservers()
            .max_by_key(|at| site.row(&status, *at)["leaders"].as_u64())
            .context("none")?;

        site.begin(sick, fault)?;
        load.wait_for_progress(SOME)?;
        check(site, &load, sick, &site.row(&status, sick)["id"].to_string())?;
        load.wait_for_progress(SOME)?;

        site.heal(sick)?;
        load.finish().map(drop)
    })
    .with_context(|| fault.to_string())
}

/// Waits until the status names the cause, the chunkserver leads nothing, and writes go on.
fn until_demoted(site: &Site, sick: usize, health: &str) -> Result<()> {
    site.until_warned(health, &[&format!("(chunkserver{sick})")])?;
    let status = site.until("the leaders to leave", |status| {
        let row = site.row(status, sick);
        row["leaders"] == 0 && row["health"] == health && status["writes"] == "go_on"
    })?;
    ensure!(status["exit"] == 0, "{status}");
    Ok(())
}

#[test]
fn a_disk_that_hangs_is_left_named_and_removed() -> Result<()> {
    let plan = Plan { chunkservers: 4, ..Plan::default() };
    with_sick_chunkserver(plan, Fault::FileSystemHangs, |site, _, sick, id| {
        until_demoted(site, sick, "hanging_disk")?;
        site.spline(&["cluster", "maintain", id])?;
        site.spline(&["cluster", "keep", id])?;
        site.spline(&["cluster", "rm", id, "--lost"])?;
        site.until("its replicas to be rebuilt", |status| {
            site.row(status, sick)["copysets"].as_u64().unwrap_or(0) == 0
        })?;

        let process = &site.nodes[sick].process;
        process.ask_to_end()?;
        wait_until("the stop to give up", RECOVERY_LIMIT, || {
            Ok(process.log()?.contains("without a complete shutdown").then_some(()))
        })
    })
}

#[test]
fn leaders_leave_a_slow_disk_and_come_back() -> Result<()> {
    let plan = Plan { mds_config: "copysets = 6\ndemote_for = '1s'\n", ..Plan::default() };
    with_sick_chunkserver(plan, Fault::DiskSlow(10), |site, _, sick, _| {
        until_demoted(site, sick, "slow_disk")?;
        site.heal(sick)?;
        site.until("its health", |status| site.row(status, sick)["health"] == "ok")?;
        site.spline(&["cluster", "balance", "--leaders"])?;
        site.until("leaders", |status| site.row(status, sick)["leaders"] != 0).map(drop)
    })
}

#[test]
fn a_follower_relays_for_a_gateway_until_its_link_is_back() -> Result<()> {
    with_sick_chunkserver(Plan::default(), Fault::GatewayCut, |site, load, sick, _| {
        let status = site.until_warned(
            "relayed",
            &[&format!("gateway{} reaches", site.gateway()), &format!("(chunkserver{sick})")],
        )?;
        ensure!(
            site.row(&status, sick)["leaders"] != 0,
            "others reach it, so it leads on: {status}"
        );
        load.wait_for_progress(SOME)?;

        site.heal(sick)?;
        site.until("the direct way", |status| !status["warnings"].to_string().contains("relayed"))
            .map(drop)
    })
}

#[test]
fn leaders_leave_a_host_that_gets_no_large_packets() -> Result<()> {
    with_sick_chunkserver(Plan::default(), Fault::LargePacketsLost, |site, _, sick, id| {
        site.until_warned("out_of_reach", &[&format!("chunkserver {id} "), "MTU"])?;
        until_demoted(site, sick, "bad_network")
    })
}

#[test]
fn the_status_names_the_volume_that_waits_for_two_disks() -> Result<()> {
    Site::with(Plan::default(), |site| {
        let (load, sick) = (site.load(DEPTH)?, site.chunkservers().take(2));
        sick.clone().try_for_each(|at| site.begin(at, Fault::FileSystemHangs))?;
        let status = site.until_warned(
            "guest_waits",
            &[&format!("volume {VOLUME} "), "has waited", "the disk hangs on"],
        )?;
        ensure!(status["exit"] == 3 && status["writes"] == "wait", "{status}");

        sick.clone().try_for_each(|at| site.heal(at))?;
        site.until("writes to go on", |status| status["exit"] == 0)?;
        load.finish().map(drop)
    })
}
