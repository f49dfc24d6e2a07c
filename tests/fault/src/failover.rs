//! Makes one replica serve all reads, so that a test sees the data of that replica.

use crate::history::History;
use crate::retry;
use crate::workload::{RECOVERY_LIMIT, Workload};
use anyhow::ensure;
use spline_harness::cluster::Server;
use spline_harness::{Cluster, Export, wait_until};

/// Enough answers for every chunk of the workload to be written again.
const PROGRESS: u64 = 600;

/// Starts chunkserver `number`, whose id was `before`, with a new disk. If the metadata server asks
/// for that, declares the old disk lost. Waits until the chunkserver has another id.
///
/// # Errors
/// If it can not join.
pub fn replace_disk(cluster: &mut Cluster, number: usize, before: u64) -> anyhow::Result<()> {
    cluster.chunkservers[number].start()?;
    let remedy = format!("spline cluster rm {before} --lost");
    wait_until("the new disk to be taken", RECOVERY_LIMIT, || {
        if cluster.status()?.server(number).is_some_and(|server| server.id != before) {
            return Ok(Some(()));
        }
        if cluster.chunkservers[number].log()?.contains(&remedy) {
            cluster.spline(&["cluster", "rm", &before.to_string(), "--lost"])?;
        }
        Ok(None)
    })
}

/// Waits until chunkserver `number`, whose id was `before`, is a member of every copyset under
/// another id, and the old one of none.
///
/// # Errors
/// If that takes too long.
pub fn wait_until_refilled(cluster: &Cluster, number: usize, before: u64) -> anyhow::Result<()> {
    retry("every copyset to be refilled", || {
        let status = cluster.status()?;
        let now = status.server(number).map_or(0, |server| server.id);
        let refilled = |members: &Vec<u64>| members.contains(&now) && !members.contains(&before);
        ensure!(
            now != before && status.members.iter().all(refilled),
            "id={now} {:?}",
            status.members
        );
        Ok(())
    })
}

/// Makes chunkserver `number` lead every copyset. First kills a second one while everything is
/// written again. Then kills the third one and starts the second one again. Now only `number` has
/// the complete log, so no other can be elected. Returns the history and the number of the
/// chunkserver that is still down.
///
/// # Errors
/// If acknowledged data is lost, or the chunkserver does not become the leader.
pub fn lead_alone(
    cluster: &mut Cluster,
    number: usize,
    export: &Export,
    history: History,
) -> anyhow::Result<(History, usize)> {
    let others: Vec<usize> =
        (0..cluster.chunkservers.len()).filter(|other| *other != number).collect();
    cluster.chunkservers[others[0]].kill9()?;
    let workload = Workload::resume(export, history, 77);
    workload.wait_for_progress(PROGRESS)?;
    let history = workload.finish()?;
    cluster.chunkservers[others[1]].kill9()?;
    cluster.chunkservers[others[0]].start()?;
    retry("one server to lead everything", || {
        let status = cluster.status()?;
        let id = status.server(number).map(|server: &Server| server.id);
        ensure!(
            status.leaders.iter().all(|leader| *leader == id),
            "wanted={id:?} {:?}",
            status.leaders
        );
        Ok(())
    })?;
    Ok((history, others[1]))
}
