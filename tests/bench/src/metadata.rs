//! A cluster with three metadata servers and default times: the death of their leader, and the cost
//! of doing nothing.
//!
//! Called by `main`.

use crate::cpu;
use crate::opener::Opener;
use crate::report::{median, percentile};
use spline_fault::workload::Workload;
use spline_harness::{Cluster, Process, Shape};
use std::thread::sleep;
use std::time::{Duration, Instant};

const SERVERS: usize = 3;
/// Requests that the client keeps in flight. More would measure the queues of a small machine.
const DEPTH: usize = 4;
/// Time for the work after a start to end: first elections, and spare files.
const SETTLING: Duration = Duration::from_secs(15);

fn start(copysets: Option<u32>) -> anyhow::Result<Cluster> {
    Cluster::start_as(&Shape {
        metadata_servers: Some(SERVERS),
        default_times: true,
        copysets,
        ..Shape::default()
    })
}

/// Kills the leader so many times. Returns a section of the report.
///
/// # Errors
/// If a server does not start, a request fails, or data is wrong.
pub fn failover(kills: u32) -> anyhow::Result<String> {
    let mut cluster = start(None)?;
    cluster.create_volume("bench", "1G")?;
    cluster.create_volume("opened", "64T")?;
    let export = cluster.export("bench", false)?;
    let workload = Workload::shallow(DEPTH, &export, 1);
    workload.wait_for_progress(1000)?;

    let mut opener = Opener::new(
        (0..SERVERS).map(|at| cluster.metadata_address(at).to_string()).collect(),
        "opened",
    )?;
    opener.open()?;

    let mut rounds = Vec::new();
    for _ in 0..kills {
        let leader = cluster.metadata_leader()?;
        workload.take_waits();
        // About as long as an election. The length varies, so that kills fall anywhere between two
        // of raft's beats.
        sleep(Duration::from_millis(rand::random_range(600..700)));
        let undisturbed = workload.longest_wait();
        workload.take_waits();
        let killed = Instant::now();
        cluster.metadata_server(leader).kill9()?;
        opener.open()?;
        let opened = killed.elapsed();
        opener.allocate()?;
        let allocated = killed.elapsed();
        // A request counts once it is answered.
        workload.wait_for_progress(10 * DEPTH as u64)?;
        rounds.push([opened, allocated, workload.longest_wait(), undisturbed]);
        cluster.metadata_server(leader).start()?;
        cluster.wait_for_metadata_group()?;
    }
    workload.finish()?;

    let mut text = format!(
        "\n\
         ## Death of the metadata's leader\n\n\
         | {kills} kills | median, ms | worst, ms |\n\
         |---|---:|---:|\n"
    );
    let names = [
        "until a volume is opened",
        "until a segment is allocated too",
        "longest request of an open volume meanwhile",
        "the same before the kill",
    ];
    for (at, name) in names.iter().enumerate() {
        let times: Vec<f64> = rounds.iter().map(|round| round[at].as_secs_f64() * 1e3).collect();
        text += &format!("| {name} | {:.0} | {:.0} |\n", median(&times), percentile(&times, 1.0));
    }
    Ok(text)
}

/// Watches 100 copysets and an open volume without requests. Returns a section of the report.
///
/// # Errors
/// If a server does not start or ends.
pub fn idle(watched: Duration) -> anyhow::Result<String> {
    let mut cluster = start(Some(100))?;
    let export = cluster.serve("bench", "1G")?;

    let mut groups: Vec<(&str, Vec<u32>)> = vec![
        (
            "3 metadata servers",
            (0..SERVERS).filter_map(|at| cluster.metadata_server(at).id()).collect(),
        ),
        ("3 chunkservers", cluster.chunkservers.iter().filter_map(Process::id).collect()),
        (
            "gateway and nebd",
            [&cluster.gateway, &export.nebd].into_iter().filter_map(Process::id).collect(),
        ),
    ];
    groups.push(("all", groups.iter().flat_map(|(_, pids)| pids.clone()).collect()));
    // Not the threads' own times: those of threads that end meanwhile would be missing.
    let used =
        || groups.iter().map(|(_, pids)| cpu::seconds(pids)).collect::<anyhow::Result<Vec<_>>>();

    sleep(SETTLING);
    let before = used()?;
    sleep(watched);
    let after = used()?;

    cluster.wait_until_led()?;
    cluster.wait_for_metadata_group()?;

    let copysets = cluster.status()?.leaders.len();
    let mut text = format!(
        "\n## A cluster at rest\n\n| {copysets} copysets | % of a processor |\n|---|---:|\n"
    );
    for (at, (name, _)) in groups.iter().enumerate() {
        text += &format!(
            "| {name} | {:.2} |\n",
            100.0 * (after[at] - before[at]) / watched.as_secs_f64()
        );
    }
    Ok(text)
}
