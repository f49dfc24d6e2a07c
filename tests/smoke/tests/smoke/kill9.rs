//! kill -9 of each process in turn, and of all at once, under load: clients get no errors, no
//! acknowledged write is lost, and no old data returns. Reports the longest pause for each kind of
//! fault.

use anyhow::Context;
use spline_fault::history::History;
use spline_fault::workload::{BLOCKS, EXPORT_BYTES, Workload, verify};
use spline_harness::{Cluster, Export, Rig, Stalls, rounds};

/// Answers to wait for before and after a fault.
const PROGRESS: u64 = 200;

type Fault = fn(&mut Cluster, &mut Export, &Workload) -> anyhow::Result<()>;

const SERVER_FAULTS: [(&str, Fault); 4] = [
    ("leader chunkserver", leader_chunkserver),
    ("leader chunkserver, back later", leader_chunkserver_that_stays_away),
    ("follower chunkserver", follower_chunkserver),
    ("metadata server", metadata_server),
];
const CLIENT_FAULTS: [(&str, Fault); 4] = [
    ("gateway", gateway),
    ("everything but nebd at once", everything_but_nebd),
    ("nebd", nebd),
    ("everything at once", everything),
];

fn leader_chunkserver(cluster: &mut Cluster, _: &mut Export, _: &Workload) -> anyhow::Result<()> {
    let leader = cluster.by_leadership()?[0];
    cluster.chunkservers[leader].restart()
}

fn leader_chunkserver_that_stays_away(
    cluster: &mut Cluster,
    _: &mut Export,
    workload: &Workload,
) -> anyhow::Result<()> {
    let leader = cluster.by_leadership()?[0];
    cluster.chunkservers[leader].kill9()?;
    workload.wait_for_progress(PROGRESS)?;
    cluster.chunkservers[leader].start()
}

fn follower_chunkserver(
    cluster: &mut Cluster,
    _: &mut Export,
    workload: &Workload,
) -> anyhow::Result<()> {
    let order = cluster.by_leadership()?;
    let follower = order[order.len() - 1];
    cluster.chunkservers[follower].kill9()?;
    workload.wait_for_progress(PROGRESS)?;
    cluster.chunkservers[follower].start()
}

fn metadata_server(
    cluster: &mut Cluster,
    _: &mut Export,
    workload: &Workload,
) -> anyhow::Result<()> {
    cluster.mds.kill9()?;
    // Reads and writes must work without the metadata server.
    workload.wait_for_progress(PROGRESS)?;
    cluster.mds.start()
}

fn gateway(cluster: &mut Cluster, _: &mut Export, _: &Workload) -> anyhow::Result<()> {
    cluster.gateway.restart()
}

fn everything_but_nebd(cluster: &mut Cluster, _: &mut Export, _: &Workload) -> anyhow::Result<()> {
    cluster.restart_all()
}

fn nebd(_: &mut Cluster, export: &mut Export, workload: &Workload) -> anyhow::Result<()> {
    workload.expect_nebd_to_die();
    export.nebd.restart()?;
    export.wait_until_serving()
}

fn everything(
    cluster: &mut Cluster,
    export: &mut Export,
    workload: &Workload,
) -> anyhow::Result<()> {
    workload.expect_nebd_to_die();
    export.nebd.kill9()?;
    cluster.restart_all()?;
    export.nebd.start()?;
    export.wait_until_serving()
}

/// Causes one fault under load. Returns the history, and reports how long a client waited.
fn survive(
    (kind, fault): (&'static str, Fault),
    cluster: &mut Cluster,
    export: &mut Export,
    history: History,
    seed: u64,
    stalls: &mut Stalls,
) -> anyhow::Result<History> {
    // Wait until the cluster has recovered, because two faults at once may leave no majority.
    cluster.wait_until_led()?;
    let workload = Workload::resume(export, history, seed);
    workload.wait_for_progress(PROGRESS).context("progress before the fault")?;
    fault(cluster, export, &workload).context("fault")?;
    workload.wait_for_progress(PROGRESS).context("progress after the fault")?;
    stalls.add(kind, workload.longest_wait());
    workload.finish().context("workload")
}

fn survive_in_turn(faults: [(&'static str, Fault); 4]) {
    let mut cluster = Cluster::start().expect("cluster");
    let mut export = cluster.serve("disk", "1G").expect("export");
    let (mut history, mut stalls) = (History::new(BLOCKS), Stalls::default());
    let mut seed = 0;
    for round in 1..=rounds(1) {
        for fault in faults {
            seed += 1;
            let survived = survive(fault, &mut cluster, &mut export, history, seed, &mut stalls);
            history = survived
                .unwrap_or_else(|error| panic!("round={round} fault={}: {error:#}", fault.0));
        }
    }
    stalls.print();
    export.nebd.kill9().expect("kills");
    cluster.restart_all().expect("restarts");
    let export = cluster.export("disk", false).expect("export");
    verify(&export.socket, "disk", &mut history).expect("all is there after a cold start");
}

#[test]
fn gateway_and_nebd_are_killed_alone_and_with_all_servers() {
    survive_in_turn(CLIENT_FAULTS);
}

#[test]
fn each_server_is_killed_in_turn() {
    survive_in_turn(SERVER_FAULTS);
}

#[test]
fn the_gateway_of_a_file_is_killed() {
    let mut rig = Rig::file().expect("gateway");
    let export = rig.serve("disk", EXPORT_BYTES).expect("export");
    let mut history = History::new(BLOCKS);
    let Rig::File { gateway, .. } = &mut rig else { unreachable!("a file rig") };
    for round in 0..rounds(3) {
        let workload = Workload::resume(&export, history, round as u64);
        workload.wait_for_progress(PROGRESS).expect("progress before the fault");
        // The kernel ends the io_uring of a killed process, and releases its lock, shortly after
        // the process has ended.
        gateway.restart().expect("restarts");
        workload.wait_for_progress(PROGRESS).expect("progress after the fault");
        history = workload.finish().expect("nothing is lost, no error");
    }
}
