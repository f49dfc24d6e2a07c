//! Compares our cluster with Ceph: three replicas on the same disk, in alternating rounds, with fio as the client of both.
//!
//! Called by `main`. CPU time is that of all server processes: with us also gateway and nebd, while librbd runs in fio.

pub mod layers;

use crate::fio::{self, Figures, Workload};
use crate::report::{self, Series};
use crate::{cpu, written};
use anyhow::Context;
use spline_harness::{Ceph, Cluster, Export};
use std::fmt::Write;

/// Replicas, chunkservers and OSDs.
const REPLICAS: usize = 3;
/// A new log fills its files with zeros until it has about this size, and then reuses them. That is no cost of a write.
const GROWN_LOG_BYTES: u64 = 1280 << 20;

/// The workloads, which are those that replication makes expensive.
pub const WORKLOADS: [Workload; 5] = [
    Workload { name: "1M write, depth 8", rw: "write", block_bytes: 1 << 20, depth: 8 },
    Workload { name: "1M read, depth 8", rw: "read", block_bytes: 1 << 20, depth: 8 },
    Workload { name: "4K randwrite, depth 32", rw: "randwrite", block_bytes: 4096, depth: 32 },
    Workload { name: "4K randread, depth 32", rw: "randread", block_bytes: 4096, depth: 32 },
    Workload { name: "4K randwrite, depth 1", rw: "randwrite", block_bytes: 4096, depth: 1 },
];

/// The extent of the measurement.
#[derive(Clone, Copy, Debug)]
pub struct Run {
    /// Number of rounds.
    pub rounds: usize,
    /// Length of a run.
    pub seconds: u32,
    /// Used part of each volume, bytes.
    pub span: u64,
}

/// A cluster under test.
enum Side {
    Ceph { cluster: Ceph, config: String },
    Ours { cluster: Box<Cluster>, export: Export },
}

impl Side {
    fn name(&self) -> &'static str {
        match self {
            Self::Ceph { .. } => "Ceph",
            Self::Ours { .. } => "Spline",
        }
    }

    fn pids(&self) -> Vec<u32> {
        match self {
            Self::Ceph { cluster, .. } => cluster.pids(),
            Self::Ours { cluster, export } => {
                let processes =
                    cluster.chunkservers.iter().chain([&cluster.mds, &cluster.gateway, &export.nebd]);
                processes.filter_map(|process| process.id()).collect()
            }
        }
    }

    fn fill(&self, span: u64) -> anyhow::Result<()> {
        let fill = Workload { name: "fill", rw: "write", block_bytes: 4 << 20, depth: 4 };
        match self {
            Self::Ceph { config, .. } => fio::fill_image(config, "bench", &fill, span),
            Self::Ours { export, .. } => {
                grow_logs(export, span)?;
                fio::fill(&export.uri(), &fill, span)
            }
        }
    }

    fn run(&self, workload: &Workload, run: &Run) -> anyhow::Result<Figures> {
        match self {
            Self::Ceph { config, .. } => fio::run_on_image(config, "bench", workload, run.span, run.seconds),
            Self::Ours { export, .. } => fio::run(&export.uri(), workload, run.span, run.seconds),
        }
    }
}

/// Writes to the first `span` bytes of an export until the logs have their lasting size.
pub(crate) fn grow_logs(export: &Export, span: u64) -> anyhow::Result<()> {
    let logged = Workload { name: "fill", rw: "write", block_bytes: 32 << 10, depth: 32 };
    (0..GROWN_LOG_BYTES)
        .step_by(span as usize)
        .try_for_each(|done| fio::fill(&export.uri(), &logged, span.min(GROWN_LOG_BYTES - done)))
}

/// Starts Ceph and our cluster. Each has a filled volume named `bench`.
fn start(run: &Run) -> anyhow::Result<Vec<Side>> {
    let mut sides = Vec::new();
    let ceph = Ceph::start(REPLICAS)?;
    let size = format!("{}B", run.span);
    ceph.rbd(&["create", "--image-feature", "layering,exclusive-lock", "--size", &size, "rbd/bench"])
        .run()?;
    sides.push(Side::Ceph { config: ceph.config().display().to_string(), cluster: ceph });
    let cluster = Cluster::start()?.upgraded()?;
    cluster.create_volume("bench", &run.span.to_string())?;
    sides.push(Side::Ours { export: cluster.export("bench", false)?, cluster: Box::new(cluster) });
    sides.iter().try_for_each(|side| side.fill(run.span))?;
    Ok(sides)
}

/// Measures the workloads whose name contains `wanted`. Returns a section of the report.
///
/// # Errors
/// If a server does not start, or a request fails.
pub fn section(wanted: &str, run: &Run) -> anyhow::Result<String> {
    let head = "\n## Our cluster beside Ceph\n\n";
    let sides = start(run)?;
    let (mut text, mut compared) = (report::HEAD.to_owned(), report::AGAINST_HEAD.to_owned());
    let mut amplified =
        "\n| workload | server | bytes written to the disk for each of the client's, per replica |\n|---|---|---:|\n".to_owned();
    for workload in WORKLOADS.iter().filter(|workload| workload.name.contains(wanted)) {
        let mut rows: Vec<_> = sides.iter().map(|side| (side.name().to_owned(), Series::default())).collect();
        let mut bytes = vec![Vec::new(); sides.len()];
        for round in 0..run.rounds {
            for step in 0..sides.len() {
                // Each round starts with the other one.
                let at = (round + step) % sides.len();
                let disk = written::to_disks()?;
                let before = cpu::seconds(&sides[at].pids())?;
                let figures = sides[at]
                    .run(workload, run)
                    .with_context(|| format!("{} {}", workload.name, sides[at].name()))?;
                rows[at].1.push(figures, cpu::seconds(&sides[at].pids())? - before);
                let clients = figures.requests * f64::from(workload.block_bytes) * REPLICAS as f64;
                bytes[at].push((written::to_disks()? - disk) / clients);
            }
        }
        text += &report::rows(workload.name, "fio", workload.block_bytes, &rows);
        compared += &report::against(workload.name, "fio", &rows);
        if workload.rw.contains("write") {
            for ((name, _), bytes) in rows.iter().zip(&bytes) {
                // Writing to a String can not fail.
                let _ = writeln!(amplified, "| {} | {name} | {:.2} |", workload.name, report::median(bytes));
            }
        }
    }
    Ok(format!(
        "{head}Ceph 16.2 with three OSDs and three replicas, and our six processes with three replicas, all on one disk. The client is fio: \
         its rbd engine, and its nbd engine.\n{text}{compared}{amplified}"
    ))
}
