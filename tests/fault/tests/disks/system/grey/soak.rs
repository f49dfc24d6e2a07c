//! The other grey failures, those of the other servers, random ones, and what must not count as
//! one.

use super::{DEPTH, SOME, until_demoted, with_sick_chunkserver};
use anyhow::{Context, Result, ensure};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use spline_fault::backup_fixture::id_of;
use spline_fault::grey::{Fault, Testbed, TestbedPlan, VOLUME};
use spline_fault::operator::list;
use spline_fault::retry;
use spline_fault::workload::{self, EXPORT_BYTES, RECOVERY_LIMIT};
use spline_harness::{Export, Tool, rounds, wait_until};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

fn ensure_demoted_by(fault: Fault, health: &str) -> Result<()> {
    with_sick_chunkserver(TestbedPlan::default(), fault, |testbed, _, sick, _| {
        until_demoted(testbed, sick, health)
    })
}

fn three_metadata_servers() -> TestbedPlan {
    TestbedPlan { metadata_servers: 3, ..TestbedPlan::default() }
}

#[test]
fn a_disk_that_hangs_below_the_file_system_is_drained() -> Result<()> {
    with_sick_chunkserver(
        TestbedPlan { chunkservers: 4, ..TestbedPlan::default() },
        Fault::DeviceHangs,
        |testbed, _, sick, id| {
            until_demoted(testbed, sick, "hanging_disk")?;
            testbed.spline(&["cluster", "drain", id, "--wait", "90s"]).map(drop)
        },
    )
}

#[test]
fn a_disk_that_hangs_for_long_is_rebuilt() -> Result<()> {
    let plan = TestbedPlan {
        chunkservers: 4,
        mds_config: "copysets = 6\nrebuild_after = '8s'\n",
        ..TestbedPlan::default()
    };
    with_sick_chunkserver(plan, Fault::DeviceHangs, |testbed, _, sick, _| {
        testbed
            .until("its replicas to be rebuilt", |status| {
                testbed.row(status, sick)["copysets"] == 0
            })
            .map(drop)
    })
}

#[test]
fn leaders_leave_disks_of_any_slowness() -> Result<()> {
    // On a busy machine a healthy loop device takes 2 ms, so 100 IOPS may be within `slow_factor`.
    [2, 40].into_iter().try_for_each(|iops| ensure_demoted_by(Fault::DiskSlow(iops), "slow_disk"))
}

#[test]
fn leaders_leave_a_host_that_is_reached_badly() -> Result<()> {
    [Fault::PortClosed, Fault::PacketLoss(5)]
        .into_iter()
        .try_for_each(|fault| ensure_demoted_by(fault, "bad_network"))
}

#[test]
fn leaders_leave_a_host_that_does_not_answer() -> Result<()> {
    [Fault::Suspended, Fault::Deaf, Fault::PeersCut].into_iter().try_for_each(|fault| {
        with_sick_chunkserver(TestbedPlan::default(), fault, |testbed, _, sick, id| {
            let names_it = |status: &Value| {
                status["warnings"].to_string().contains(&format!("chunkserver {id}"))
            };
            testbed
                .until("others to lead", |status| {
                    testbed.row(status, sick)["leaders"] == 0
                        && status["exit"] == 0
                        && names_it(status)
                })
                .map(drop)
        })
    })
}

#[test]
fn new_parts_of_a_volume_are_written_whatever_ails_the_leading_metadata_server() -> Result<()> {
    Fault::ALL.into_iter().filter(|fault| *fault != Fault::PeersCut).try_for_each(|fault| {
        Testbed::with(three_metadata_servers(), |testbed| {
            testbed.spline(&["volume", "resize", VOLUME, "8G"])?;
            let (load, group) = (testbed.load(DEPTH)?, testbed.spline(&["mds", "status"])?);
            let members = group["members"].as_array().context("no members")?;
            let leader =
                members.iter().find(|member| member["role"] == "leader").context("no leader")?;
            let sick = testbed
                .nodes
                .iter()
                .position(|node| leader["address"] == node.address())
                .context("no such host")?;
            let mut client = wait_until("the new size", RECOVERY_LIMIT, || {
                Ok(Some(testbed.export().connect()?).filter(|it| it.size() == 8 << 30))
            })?;

            testbed.begin(sick, fault)?;
            let begun = Instant::now();
            for segment in 1..8 {
                client.write(segment << 30, &[7; 4096])?;
            }
            eprintln!("{fault}: seven allocations took {:.1?}", begun.elapsed());
            load.wait_for_progress(SOME)?;

            testbed.heal(sick)?;
            load.finish().map(drop)
        })
        .with_context(|| fault.to_string())
    })
}

#[test]
fn a_gateway_needs_no_disk_and_reports_that_it_reaches_no_chunkserver() -> Result<()> {
    Testbed::with(TestbedPlan::default(), |testbed| {
        let (load, gateway) = (testbed.load(DEPTH)?, testbed.gateway());
        for fault in [Fault::FileSystemHangs, Fault::DeviceHangs, Fault::PacketLoss(5)] {
            testbed.begin(gateway, fault)?;
            load.wait_for_progress(10 * SOME)?;
            testbed.heal(gateway)?;
        }

        testbed.chunkservers().try_for_each(|at| testbed.begin(at, Fault::GatewayCut))?;
        let status = testbed.until_warned(
            "guest_waits",
            &[VOLUME, &format!("the firewall between gateway{gateway} and")],
        )?;
        ensure!(status["exit"] == 3, "{status}");
        testbed.chunkservers().try_for_each(|at| testbed.heal(at))?;

        testbed.begin(gateway, Fault::Deaf)?;
        let status = testbed.until_warned("silent_gateway", &[VOLUME, "reaches the cluster"])?;
        ensure!(status["exit"] == 3, "{status}");
        testbed.heal(gateway)?;
        testbed.until("writes to go on", |status| status["exit"] == 0)?;
        load.finish().map(drop)
    })
}

#[test]
fn a_restored_volume_is_read_whatever_ails_one_of_two_workers() -> Result<()> {
    Testbed::with(TestbedPlan::default(), |testbed| {
        let workers = [testbed.add("worker", "")?, testbed.add("worker", "")?];
        let store = testbed.dir().join("store");
        std::fs::create_dir(&store)?;
        retry("a worker", || {
            testbed.spline(&["backup", "store", "add", "local", &store.to_string_lossy()])
        })?;
        let mut history = testbed.load(DEPTH)?.finish()?;
        let backup = testbed.spline(&["backup", "create", VOLUME])?;
        testbed.spline(&["backup", "restore", &id_of(&backup)?, "lazy", "--lazy"])?;
        let export =
            Export::start(testbed.dir(), &testbed.dir().join("gateway.sock"), "lazy", false)?;

        for fault in
            [Fault::DeviceHangs, Fault::GatewayCut, Fault::LargePacketsLost, Fault::Suspended]
        {
            for sick in workers {
                testbed.begin(sick, fault)?;
                let begun = Instant::now();
                workload::verify(&export.socket, "lazy", &mut history)
                    .with_context(|| fault.to_string())?;
                eprintln!("{fault}: the reads took {:.1?}", begun.elapsed());
                testbed.heal(sick)?;
            }
        }
        Ok(())
    })
}

/// The leader of each copyset. Fails if a chunkserver is demoted.
fn leaders_if_healthy(testbed: &Testbed) -> Result<Vec<Value>> {
    let status = testbed.status()?;
    let is_healthy =
        |at| matches!(testbed.row(&status, at)["health"].as_str(), None | Some("ok" | ""));
    ensure!(testbed.chunkservers().all(is_healthy), "a false alarm: {status}");
    Ok(list(&status["copysets"]).iter().map(|copyset| copyset["leader"].clone()).collect())
}

#[test]
fn nothing_moves_if_all_disks_are_slow() -> Result<()> {
    Testbed::with(TestbedPlan::default(), |testbed| {
        let load = testbed.load(DEPTH)?;
        let before = leaders_if_healthy(testbed)?;
        testbed.chunkservers().try_for_each(|at| testbed.begin(at, Fault::DiskSlow(10)))?;
        for _ in 0..30 {
            load.wait_for_progress(10)?;
            ensure!(leaders_if_healthy(testbed)? == before, "leaders have moved");
        }
        testbed.chunkservers().try_for_each(|at| testbed.heal(at))?;
        load.finish().map(drop)
    })
}

#[test]
fn full_load_with_a_scrub_a_rebuild_and_busy_processors_demotes_nobody() -> Result<()> {
    let time = rounds::soak_time(Duration::from_secs(90))? / 3;
    Testbed::with(TestbedPlan { chunkservers: 4, ..TestbedPlan::default() }, |testbed| {
        let (load, is_over) = (testbed.load(workload::DEPTH)?, AtomicBool::new(false));
        let fio = Tool::new("fio").args([
            "--name=load",
            "--ioengine=nbd",
            "--rw=randrw",
            "--bssplit=4k/60:64k/30:1m/10",
            "--iodepth=32",
        ]);
        let fio = fio.args(["--time_based", "--size=768M"]).args([
            format!("--uri={}", testbed.export().uri()),
            format!("--offset={EXPORT_BYTES}"),
            format!("--runtime={}", time.as_secs()),
        ]);
        let lost = testbed.chunkservers().start;
        let id = testbed.row(&testbed.status()?, lost)["id"].to_string();

        std::thread::scope(|scope| {
            for _ in 0..std::thread::available_parallelism()?.get() {
                scope.spawn(|| {
                    while !is_over.load(Ordering::Relaxed) {
                        std::hint::spin_loop()
                    }
                });
            }
            let (begun, fio) = (Instant::now(), scope.spawn(|| fio.run()));
            let mut watch = || {
                while !fio.is_finished() {
                    if begun.elapsed() > time / 4 && testbed.nodes[lost].process.is_running()? {
                        testbed.nodes[lost].process.kill9()?;
                        retry("its removal", || testbed.spline(&["cluster", "rm", &id, "--lost"]))?;
                    }
                    testbed.spline(&["cluster", "scrub", "--no-wait"])?;
                    load.wait_for_progress(10 * SOME)?;
                    leaders_if_healthy(testbed)?;
                }
                anyhow::Ok(())
            };
            let watched = watch();
            is_over.store(true, Ordering::Relaxed);
            watched.and(fio.join().expect("no panic"))
        })?;

        for at in testbed.chunkservers() {
            ensure!(
                !testbed.nodes[at].process.log()?.contains("so others lead"),
                "a false alarm on host {at}"
            );
        }
        load.finish().map(drop)
    })
}

#[test]
fn random_grey_failures_lose_nothing() -> Result<()> {
    let (seed, time) = (rounds::seed()?, rounds::soak_time(Duration::from_secs(60))?);
    let mut random = StdRng::seed_from_u64(seed);
    Testbed::with(
        TestbedPlan { mds_config: "copysets = 6\ndemote_for = '1s'\n", ..three_metadata_servers() },
        |testbed| {
            let (load, begun, mut faults) = (testbed.load(workload::DEPTH)?, Instant::now(), 0);
            while begun.elapsed() < time {
                // One of three is followed by a second fault, on any server.
                let first = random.random_range(testbed.chunkservers());
                let second = Some(random.random_range(0..testbed.gateway()))
                    .filter(|at| *at != first && random.random_ratio(1, 3));
                let sick = Vec::from_iter(
                    [Some(first), second]
                        .into_iter()
                        .flatten()
                        .map(|at| (at, *Fault::ALL.choose(&mut random).expect("some"))),
                );
                let flaps = if random.random_ratio(1, 3) { random.random_range(2..6) } else { 1 };
                eprintln!("{:.0?}: {sick:?}, {flaps} times", begun.elapsed());

                for _ in 0..flaps {
                    sick.iter().try_for_each(|(at, fault)| testbed.begin(*at, *fault))?;
                    // The length of the fault.
                    std::thread::sleep(Duration::from_millis(
                        random.random_range(100..6000 / flaps),
                    ));
                    if flaps == 1 && second.is_none_or(|at| !testbed.chunkservers().contains(&at)) {
                        load.wait_for_progress(SOME).context("during the fault")?;
                    }
                    sick.iter().try_for_each(|(at, _)| testbed.heal(*at))?;
                    std::thread::sleep(Duration::from_millis(random.random_range(0..1000)));
                    faults += sick.len();
                }

                // A metadata server that starts has forgotten the demotions, so leaders come back.
                if random.random_ratio(1, 3) {
                    let at = random.random_range(0..testbed.gateway());
                    testbed.nodes[at].restart()?;
                }
                load.wait_for_progress(SOME).context("after the fault")?;
            }

            eprintln!("seed={seed} faults={faults} answered={}", load.answered());
            load.finish()?;
            testbed.until("all replicas to catch up", |status| {
                testbed.chunkservers().all(|at| {
                    testbed.row(status, at)["state"] == "up"
                        && testbed.row(status, at)["lagging"] == 0
                })
            })?;
            testbed.spline(&["cluster", "scrub"]).map(drop)
        },
    )
}
