//! How long a client waits when the chunkserver that leads is killed and stays away.
//!
//! Called by `main`. The client checks every block that it reads.

use spline_fault::eventually;
use spline_fault::workload::Workload;
use spline_harness::cluster::Cluster;

use crate::report;

/// Answers to wait for before and after a kill.
const PROGRESS: u64 = 3000;

/// Kills a leader so many times. Returns a section of the report.
///
/// # Errors
/// If a server does not start, a request fails, or data is wrong.
pub fn table(kills: u32) -> anyhow::Result<String> {
    let mut cluster = Cluster::start()?;
    let export = cluster.serve("bench", "1G")?;
    let workload = Workload::start(&export, 1);

    let mut stalls = Vec::new();
    for _ in 0..kills {
        // The one that the client uses most, because others may lead only copysets without data.
        let proposals = || {
            [0, 1, 2].map(|server| {
                cluster.metric(server, "spline_raft_proposals_total").unwrap_or(0.0) as u64
            })
        };
        let before = proposals();
        workload.wait_for_progress(PROGRESS)?;
        let after = proposals();
        let leader =
            (0..3).max_by_key(|server| after[*server].saturating_sub(before[*server])).unwrap_or(0);
        workload.take_waits();
        cluster.chunkservers[leader].kill9()?;
        workload.wait_for_progress(PROGRESS)?;
        stalls.push(workload.longest_wait().as_secs_f64());
        cluster.chunkservers[leader].start()?;
        // It must have caught up, because the next majority needs it.
        eventually("the chunkserver to be back", || {
            let applied = cluster.metric(leader, "spline_raft_applied_total")?
                - cluster.metric(leader, "spline_raft_replayed_total")?;
            Ok(applied > 5.0 * PROGRESS as f64)
        })?;
    }
    workload.finish()?;

    Ok(format!(
        "\n\
         ## Death of a leader\n\n\
         A client keeps 32 reads and writes of 4 KiB in flight. The chunkserver that leads most \
         of them gets kill -9 and stays away.\n\n\
         | kills | longest wait of a request, median | worst |\n\
         |---:|---:|---:|\n\
         | {kills} | {:.2} s | {:.2} s |\n",
        report::median(&stalls),
        stalls.iter().copied().fold(0.0, f64::max)
    ))
}
