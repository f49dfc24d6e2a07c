//! A cluster with two pools, and the volume `db` that moves between them.

use crate::history::History;
use crate::operator::{ensure_refused, insist};
use crate::retry;
use crate::workload::{BLOCKS, EXPORT_BYTES, RECOVERY_LIMIT, Workload};
use anyhow::{Context, ensure};
use serde_json::Value;
use spline_harness::{Cluster, Export};

/// Answers that count as progress.
pub const ANSWERS: u64 = 200;

/// Runs a line of `spline` until it succeeds.
pub fn spline(cluster: &Cluster, line: &str) -> anyhow::Result<Value> {
    insist(cluster, &Vec::from_iter(line.split(' '))).with_context(|| line.to_owned())
}

/// Runs a line of `spline` until it is refused with these words.
pub fn refused(cluster: &Cluster, line: &str, why: &str) -> anyhow::Result<()> {
    ensure_refused(cluster, &Vec::from_iter(line.split(' ')), why).with_context(|| line.to_owned())
}

/// A cluster with the volume `db`.
pub fn start() -> anyhow::Result<Cluster> {
    let cluster = Cluster::for_moves()?;
    cluster.create_volume("db", &EXPORT_BYTES.to_string())?;
    Ok(cluster)
}

/// Starts a workload, and waits for its progress.
pub fn loaded(export: &Export, history: History) -> anyhow::Result<Workload> {
    let load = Workload::resume(export, history, 1);
    load.wait_for_progress(ANSWERS).map(|()| load)
}

/// Writes to `db`, and closes it.
pub fn filled(cluster: &Cluster) -> anyhow::Result<History> {
    let mut export = cluster.export("db", false)?;
    let history = loaded(&export, History::new(BLOCKS))?.finish()?;
    export.nebd.terminate(RECOVERY_LIMIT).map(|_| history)
}

/// Waits until the move of `db` copies data.
pub fn until_copying(cluster: &Cluster) -> anyhow::Result<()> {
    retry("the copy", || {
        let moving = cluster.spline(&["volume", "info", "db"])?["moving"].take();
        ensure!(moving["state"] == "copying", "{moving}");
        Ok(())
    })
}
