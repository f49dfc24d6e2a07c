//! How soon guests go on after a salvage, with the default number of copysets.
//!
//! Called by `main`. The clients check every block that they read.

use crate::report;
use anyhow::ensure;
use spline_fault::operator::{insist, list};
use spline_fault::workload::Workload;
use spline_harness::{Cluster, Shape};
use std::time::Instant;

const COPYSETS: u32 = 100;
const GUESTS: u64 = 16;
/// Requests of each guest in flight.
const DEPTH: usize = 4;
/// Answers of each guest to wait for before a fault.
const PROGRESS: u64 = 300;
/// More answers than a guest can get without the cluster.
const RESUMED: u64 = 64;

/// Salvages so many clusters. Returns a section of the report.
///
/// # Errors
/// If a server does not start, a volume is not intact, a request fails, or data is wrong.
pub fn table(rounds: u32) -> anyhow::Result<String> {
    let seconds = (0..rounds).map(|_| once()).collect::<anyhow::Result<Vec<_>>>()?;

    Ok(format!(
        "\n\
         ## Salvage\n\n\
         Two of three chunkservers are killed one after the other, under {GUESTS} clients with a \
         volume each. All {COPYSETS} copysets are salvaged.\n\n\
         | salvages | from the start of the command until all clients go on, median | worst |\n\
         |---:|---:|---:|\n\
         | {rounds} | {:.1} s | {:.1} s |\n",
        report::median(&seconds),
        report::percentile(&seconds, 1.0)
    ))
}

fn once() -> anyhow::Result<f64> {
    let mut cluster = Cluster::start_as(&Shape { copysets: Some(COPYSETS), ..Shape::default() })?;
    let lost = [cluster.chunkserver_id(1)?, cluster.chunkserver_id(2)?].map(|id| id.to_string());
    let (mut exports, mut guests) = (Vec::new(), Vec::new());
    for number in 0..GUESTS {
        let name = format!("guest{number}");
        let export = cluster.serve(&name, "1G")?;
        guests.push(Workload::shallow(DEPTH, &export, number));
        exports.push(export);
    }

    // Between the kills, the survivor gets every write.
    for at in [1, 2] {
        guests.iter().try_for_each(|guest| guest.wait_for_progress(PROGRESS))?;
        cluster.chunkservers[at].kill9()?;
    }
    for id in &lost {
        insist(&cluster, &["cluster", "rm", id, "--lost", "--force"])?;
    }

    let begun = Instant::now();
    let done = cluster.spline(&["cluster", "salvage", &lost[0], &lost[1], "--yes"])?;
    ensure!(list(&done["volumes"]).iter().all(|it| it["verdict"] == "intact"), "{done}");
    std::thread::scope(|scope| {
        let waits = guests.iter().map(|guest| scope.spawn(|| guest.wait_for_progress(RESUMED)));
        Vec::from_iter(waits).into_iter().try_for_each(|it| it.join().expect("no panic"))
    })?;
    let seconds = begun.elapsed().as_secs_f64();

    guests.into_iter().try_for_each(|guest| guest.finish().map(drop))?;
    Ok(seconds)
}
