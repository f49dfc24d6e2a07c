//! Counts the instructions of chunkservers with valgrind, because many virtual machines have no
//! hardware counters. The kernel's instructions are not counted.

use anyhow::{Context, ensure};
use spline_harness::Cluster;
use spline_harness::cluster::START_LIMIT;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Some chunkservers of a cluster, running under callgrind.
pub(crate) struct Callgrind {
    /// Has the script that starts them, and their counts.
    dir: PathBuf,
    pids: Vec<u32>,
}

impl Callgrind {
    /// Restarts the first `count` chunkservers, which are this `program`.
    pub(crate) fn start(
        cluster: &mut Cluster,
        count: usize,
        program: &Path,
    ) -> anyhow::Result<Self> {
        let dir = cluster.dir().join("callgrind");
        std::fs::create_dir(&dir)?;
        std::os::unix::fs::symlink(program, dir.join("program"))?;

        let script = dir.join(program.file_name().context("no program")?);
        let text = "#!/bin/sh\ncd \"${0%/*}\" && exec valgrind --tool=callgrind --fair-sched=yes \
                    ./program \"$@\"\n";
        std::fs::write(&script, text)?;
        std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755))?;

        // One at a time, so that each start has a processor.
        for at in 0..count {
            let server = &mut cluster.chunkservers[at];
            server.terminate(START_LIMIT)?;
            server.install(&dir);
            server.start()?;
            spline_harness::wait_until("a chunkserver under callgrind", START_LIMIT, || {
                Ok(cluster.metrics_page(at).ok().map(drop))
            })?;
        }
        cluster.wait_until_led()?;
        let pids = cluster.chunkservers[..count].iter().filter_map(|it| it.id()).collect();
        Ok(Self { dir, pids })
    }

    /// The instructions of these chunkservers since the last call.
    pub(crate) fn take(&self) -> anyhow::Result<f64> {
        let mut dump = Command::new("callgrind_control");
        let dumped = dump.arg("--dump").args(self.pids.iter().map(u32::to_string)).output();
        ensure!(dumped.context("install valgrind")?.status.success(), "callgrind_control failed");

        let mut totals = Vec::new();
        for entry in std::fs::read_dir(&self.dir)? {
            // A dump is named by its process and its number.
            let path = entry?.path();
            if path.file_name().is_some_and(|it| it.to_string_lossy().split('.').count() == 4) {
                totals.push(total(&std::fs::read_to_string(&path)?).context("no total")?);
                std::fs::remove_file(path)?;
            }
        }
        ensure!(totals.len() == self.pids.len(), "not all chunkservers have told their count");
        Ok(totals.into_iter().sum())
    }
}

fn total(dump: &str) -> Option<f64> {
    dump.lines().rev().find_map(|line| line.strip_prefix("totals: "))?.trim().parse().ok()
}
