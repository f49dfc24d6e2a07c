//! Reads of a clone that go through to its parent, on our cluster and on Ceph.
//!
//! Called by `main`.

use super::system::System;
use super::volumes::Volumes;
use super::{LONE_READS, Run, SMALL_READS};
use crate::builds::Build;
use crate::cpu;
use crate::fio::{self, Length};
use crate::report::{self, Series};
use spline_harness::Export;

impl System {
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

    let mut text = format!("\n## A clone beside Ceph\n{}", report::HEAD);

    for side in &sides {
        let clone = side.make_clone()?;
        let pids =
            [side.pids(), clone.iter().filter_map(|export| export.nebd.id()).collect()].concat();
        for workload in [&SMALL_READS, &LONE_READS] {
            let mut rows = ["volume", "clone"]
                .map(|what| (format!("{}, {what}", side.name()), Series::default()));
            for at in (0..run.rounds).flat_map(|round| [round % 2, 1 - round % 2]) {
                let before = cpu::seconds(&pids)?;
                let length = Length::Seconds(run.seconds);
                let figures = match (at, side, &clone) {
                    (1, System::Ceph { config, .. }, _) => {
                        fio::run_on_image_for(config, "clone", workload, run.span, length)
                    }
                    (1, _, Some(clone)) => fio::run(&clone.uri(), workload, run.span, run.seconds),
                    _ => side.run(workload, run.span, length),
                };
                rows[at].1.push(figures?, cpu::seconds(&pids)? - before);
            }
            text += &report::rows(workload.name, "fio", workload.block_bytes, &rows);
        }
    }

    Ok(text)
}
