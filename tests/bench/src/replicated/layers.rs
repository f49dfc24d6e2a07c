//! Writes right after a snapshot, and reads of a clone that go through to its parent, on our
//! cluster and on Ceph.
//!
//! Called by `main`.

use super::system::System;
use super::volumes::Volumes;
use super::{LONE_READS, Run, SMALL_READS, SMALL_WRITES};
use crate::builds::Build;
use crate::cpu;
use crate::fio::{self, Length};
use crate::report::{self, Series};
use spline_harness::Export;

/// Length of a run after a snapshot. In a longer one, most writes would find their part copied
/// already.
const AFTER_SECONDS: u32 = 2;

impl System {
    fn snapshot(&self, name: &str) -> anyhow::Result<()> {
        match self {
            Self::Ceph { cluster, .. } => cluster.rbd(&["snap", "create", name]).run().map(drop),
            Self::Ours(volumes) => volumes.cluster.spline(&["snapshot", "create", name]).map(drop),
            Self::Peer { .. } => {
                anyhow::bail!("no snapshot can be made of {}", self.name())
            }
        }
    }

    /// Makes the clone, and exports it if it is ours.
    fn make_clone(&self) -> anyhow::Result<Option<Export>> {
        self.snapshot("bench@parent")?;
        match self {
            // With an object map, as by default, librbd knows which objects a clone lacks.
            Self::Ceph { cluster, .. } => cluster
                .rbd(&["clone", "bench@parent", "clone", "--rbd-default-clone-format", "2"])
                .args(["--image-feature", "layering,exclusive-lock,object-map"])
                .run()
                .map(|_| None),
            Self::Ours(volumes) => {
                volumes.cluster.spline(&["clone", "bench@parent", "clone"])?;
                volumes.cluster.export("clone", false).map(Some)
            }
            Self::Peer { .. } => Ok(None),
        }
    }
}

/// Returns a section of the report.
///
/// # Errors
/// If a server does not start, or a request fails.
pub fn section(build: &Build, run: &Run) -> anyhow::Result<String> {
    let ours = System::Ours(Box::new(Volumes::create(build, 1, run.span)?));
    let sides = [System::start_ceph(run.span)?, ours];
    for side in &sides {
        side.grow_logs(run.span)?;
        side.fill(run.span)?;
    }

    let mut text = format!("\n## Snapshots and clones beside Ceph\n{}", report::HEAD);
    let (writes, reads) = (&SMALL_WRITES, &SMALL_READS);

    for side in &sides {
        let clone = side.make_clone()?;
        let pids =
            [side.pids(), clone.iter().filter_map(|export| export.nebd.id()).collect()].concat();
        for workload in [reads, &LONE_READS] {
            let mut rows = ["volume", "clone"]
                .map(|what| (format!("{}, {what}", side.name()), Series::default()));
            for at in (0..run.rounds).flat_map(|round| [round % 2, 1 - round % 2]) {
                let before = cpu::seconds(&pids)?;
                let figures = match (at, side, &clone) {
                    (1, System::Ceph { config, .. }, _) => {
                        fio::run_on_image(config, "clone", workload, run.span, run.seconds)
                    }
                    (1, _, Some(clone)) => fio::run(&clone.uri(), workload, run.span, run.seconds),
                    _ => side.run(workload, run.span, Length::Seconds(run.seconds)),
                };
                rows[at].1.push(figures?, cpu::seconds(&pids)? - before);
            }
            text += &report::rows(workload.name, "fio", workload.block_bytes, &rows);
        }
    }

    let mut rows: Vec<_> =
        sides.iter().map(|side| (side.name().to_owned(), Series::default())).collect();
    for round in 0..run.rounds {
        for at in (0..sides.len()).map(|step| (round + step) % sides.len()) {
            // Neither is to pay for what the other has left in memory.
            rustix::fs::sync();
            sides[at].snapshot(&format!("bench@{round}"))?;
            let before = cpu::seconds(&sides[at].pids())?;
            let figures = sides[at].run(writes, run.span, Length::Seconds(AFTER_SECONDS))?;
            rows[at].1.push(figures, cpu::seconds(&sides[at].pids())? - before);
        }
    }

    Ok(text
        + &report::rows(
            &format!("{}, after a snapshot", writes.name),
            "fio",
            writes.block_bytes,
            &rows,
        ))
}
