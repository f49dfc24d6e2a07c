//! One host has a grey failure while a client reads and writes. Its requests are answered during
//! the fault, and the history checker judges them. Each sick chunkserver leads some copysets and
//! follows in the others.

mod soak;

use anyhow::{Context, Result, ensure};
use spline_fault::grey::{Fault, Testbed, TestbedPlan, VOLUME};
use spline_fault::workload::{RECOVERY_LIMIT, Workload};

/// Requests in flight. If one copyset stood still, all would soon wait for it.
const DEPTH: usize = 8;
/// Answers after which the load counts as served.
const SOME: u64 = 300;

/// Gives the chunkserver that leads most copysets a fault, and waits for answers. Then runs `check`
/// with its host and its id.
fn with_sick_chunkserver(
    plan: TestbedPlan,
    fault: Fault,
    check: impl FnOnce(&mut Testbed, &Workload, usize, &str) -> Result<()>,
) -> Result<()> {
    Testbed::with(plan, |testbed| {
        let (load, status) = (testbed.load(DEPTH)?, testbed.status()?);
        let sick = testbed
            .chunkservers()
            .max_by_key(|at| testbed.row(&status, *at)["leaders"].as_u64())
            .context("none")?;

        testbed.begin(sick, fault)?;
        load.wait_for_progress(SOME)?;
        check(testbed, &load, sick, &testbed.row(&status, sick)["id"].to_string())?;
        load.wait_for_progress(SOME)?;

        testbed.heal(sick)?;
        load.finish().map(drop)
    })
    .with_context(|| fault.to_string())
}

/// Waits until the status names the cause, the chunkserver leads nothing, and writes go on.
fn until_demoted(testbed: &Testbed, sick: usize, health: &str) -> Result<()> {
    testbed.until_warned(health, &[&format!("(chunkserver{sick})")])?;
    let status = testbed.until("the leaders to leave", |status| {
        let row = testbed.row(status, sick);
        row["leaders"] == 0 && row["health"] == health && status["writes"] == "go_on"
    })?;
    ensure!(status["exit"] == 0, "{status}");
    Ok(())
}

#[test]
fn a_disk_that_hangs_is_left_named_and_removed() -> Result<()> {
    let plan = TestbedPlan { chunkservers: 4, ..TestbedPlan::default() };
    with_sick_chunkserver(plan, Fault::FileSystemHangs, |testbed, _, sick, id| {
        until_demoted(testbed, sick, "hanging_disk")?;
        testbed.spline(&["cluster", "maintain", id])?;
        testbed.spline(&["cluster", "keep", id])?;
        testbed.spline(&["cluster", "rm", id, "--lost"])?;
        testbed.until("its replicas to be rebuilt", |status| {
            testbed.row(status, sick)["copysets"].as_u64().unwrap_or(0) == 0
        })?;

        let process = &testbed.nodes[sick].process;
        process.ask_to_end()?;
        process.wait_for_log("without a complete shutdown", RECOVERY_LIMIT)
    })
}

#[test]
fn leaders_leave_a_slow_disk_and_come_back() -> Result<()> {
    let plan =
        TestbedPlan { mds_config: "copysets = 6\ndemote_for = '1s'\n", ..TestbedPlan::default() };
    with_sick_chunkserver(plan, Fault::DiskSlow(10), |testbed, _, sick, _| {
        until_demoted(testbed, sick, "slow_disk")?;
        testbed.heal(sick)?;
        testbed.until("its health", |status| testbed.row(status, sick)["health"] == "ok")?;
        testbed.spline(&["cluster", "balance", "--leaders"])?;
        testbed.until("leaders", |status| testbed.row(status, sick)["leaders"] != 0).map(drop)
    })
}

#[test]
fn a_follower_relays_for_a_gateway_until_its_link_is_back() -> Result<()> {
    with_sick_chunkserver(TestbedPlan::default(), Fault::GatewayCut, |testbed, load, sick, _| {
        let status = testbed.until_warned(
            "relayed",
            &[&format!("gateway{} reaches", testbed.gateway()), &format!("(chunkserver{sick})")],
        )?;
        ensure!(
            testbed.row(&status, sick)["leaders"] != 0,
            "others reach it, so it leads on: {status}"
        );
        load.wait_for_progress(SOME)?;

        testbed.heal(sick)?;
        testbed
            .until("the direct way", |status| !status["warnings"].to_string().contains("relayed"))
            .map(drop)
    })
}

#[test]
fn leaders_leave_a_host_that_gets_no_large_packets() -> Result<()> {
    with_sick_chunkserver(
        TestbedPlan::default(),
        Fault::LargePacketsLost,
        |testbed, _, sick, id| {
            testbed.until_warned("out_of_reach", &[&format!("chunkserver {id} "), "MTU"])?;
            until_demoted(testbed, sick, "bad_network")
        },
    )
}

#[test]
fn the_status_names_the_volume_that_waits_for_two_disks() -> Result<()> {
    Testbed::with(TestbedPlan::default(), |testbed| {
        let (load, sick) = (testbed.load(DEPTH)?, testbed.chunkservers().take(2));
        sick.clone().try_for_each(|at| testbed.begin(at, Fault::FileSystemHangs))?;
        let status = testbed.until_warned(
            "guest_waits",
            &[&format!("volume {VOLUME} "), "has waited", "the disk hangs on"],
        )?;
        ensure!(status["exit"] == 3 && status["writes"] == "wait", "{status}");

        sick.clone().try_for_each(|at| testbed.heal(at))?;
        testbed.until("writes to go on", |status| status["exit"] == 0)?;
        load.finish().map(drop)
    })
}
