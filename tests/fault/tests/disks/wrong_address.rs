//! A chunkserver that reports an address at which others can not reach it: guests keep working, and
//! `cluster status` says what to do.

use anyhow::{Context, ensure};
use spline_fault::retry;
use spline_fault::workload::{Workload, verify};
use spline_harness::{Cluster, Shape};

#[test]
fn a_wrong_address_costs_a_replica_and_not_the_guests() -> anyhow::Result<()> {
    let cluster = Cluster::start_as(&Shape { astray: true, ..Shape::default() })?;
    retry("cluster status to say so", || {
        let status = cluster.spline(&["cluster", "status"])?;
        let said = status["warnings"].to_string();
        ensure!(said.contains("out_of_reach") && said.contains("set advertise"), "{status}");
        let now = cluster.status()?;
        let astray = now.server(0).context("server")?.id;
        ensure!(
            now.leaders.iter().all(|leader| leader.is_some_and(|leader| leader != astray)),
            "{now:?}"
        );
        ensure!(status["writes"] == "go_on", "{status}");
        ensure!(cluster.metric(1, "spline_raft_peers_lost")? == 1.0, "only one is missed");
        Ok(())
    })?;
    let export = cluster.serve("disk", "1G")?;
    let workload = Workload::start(&export, 1).paced();
    workload.wait_for_progress(600)?;
    verify(&export.socket, "disk", &mut workload.finish()?)
}
