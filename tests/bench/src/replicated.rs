//! Compares our cluster with Ceph and with other peers: three replicas on the same disk, in
//! alternating rounds, with fio as the client.
//!
//! Called by `main`. No read comes from a cache: chunkservers use direct IO, and Ceph's OSDs are
//! told to keep no data. CPU time is that of the whole machine, because clients, servers and the
//! kernel share the work differently in each system.

pub mod layers;
pub mod sustained;

use crate::fio::{self, Measurement, Workload};
use crate::report::{self, Series};
use crate::{diskstats, guest, kernel_counters};
use anyhow::Context;
use spline_harness::vhost::DeviceOptions;
use spline_harness::{Ceph, Cluster, Export, VhostExport};
use std::fmt::Write;
use std::str::FromStr;

/// Replicas, chunkservers and OSDs.
const REPLICAS: usize = 3;
/// A new log fills its files with zeros until it has about this size, and then reuses them. That is
/// no cost of a write.
const GROWN_LOG_BYTES: u64 = 1280 << 20;
/// Length of a run in which system calls are counted.
const COUNTING_SECONDS: u32 = 2;

/// Fills a volume.
const FILL: Workload = Workload { name: "fill", rw: "write", block_bytes: 4 << 20, depth: 4 };
/// Many small writes.
pub const SMALL_WRITES: Workload =
    Workload { name: "4K randwrite, depth 32", rw: "randwrite", block_bytes: 4096, depth: 32 };
/// Many small reads.
pub const SMALL_READS: Workload =
    Workload { name: "4K randread, depth 32", rw: "randread", ..SMALL_WRITES };
/// The workloads.
pub const WORKLOADS: [Workload; 8] = [
    Workload { name: "1M write, depth 8", rw: "write", block_bytes: 1 << 20, depth: 8 },
    Workload { name: "1M read, depth 8", rw: "read", block_bytes: 1 << 20, depth: 8 },
    Workload { name: "64K randwrite, depth 16", rw: "randwrite", block_bytes: 64 << 10, depth: 16 },
    SMALL_WRITES,
    Workload { name: "4K randwrite, depth 1", depth: 1, ..SMALL_WRITES },
    SMALL_READS,
    Workload { name: "4K randread, depth 1", depth: 1, ..SMALL_READS },
    Workload { name: "4K randrw 70/30, depth 32", rw: "randrw", ..SMALL_WRITES },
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

/// A system that runs already, and the arguments with which fio reaches one of its volumes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FioPeer {
    name: String,
    arguments: Vec<String>,
}

impl FromStr for FioPeer {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts = text.split_once('=').filter(|(name, rest)| {
            !name.is_empty() && !name.starts_with('-') && rest.starts_with('-')
        });
        let (name, arguments) = parts.ok_or(
            "write a name and fio's arguments, such as 'Disk=--ioengine=libaio --direct=1 \
             --filename=/dev/sdx'",
        )?;
        Ok(Self {
            name: name.into(),
            arguments: arguments.split_whitespace().map(String::from).collect(),
        })
    }
}

/// A system under test.
enum Side {
    Peer(FioPeer),
    Ceph {
        cluster: Ceph,
        config: String,
    },
    Ours {
        cluster: Box<Cluster>,
        export: Export,
    },
    /// Another volume of ours, as a guest's disk. fio has no driver for that.
    Guest(VhostExport),
}

impl Side {
    fn name(&self) -> &str {
        match self {
            Self::Peer(peer) => &peer.name,
            Self::Ceph { .. } => "Ceph",
            Self::Ours { .. } => "Spline",
            Self::Guest(_) => "Spline, a guest's disk",
        }
    }

    /// Its server processes, as far as they are known.
    fn pids(&self) -> Vec<u32> {
        match self {
            Self::Peer(_) | Self::Guest(_) => Vec::new(),
            Self::Ceph { cluster, .. } => cluster.pids(),
            Self::Ours { cluster, export } => {
                let processes = cluster.chunkservers.iter().chain([
                    &cluster.mds,
                    &cluster.gateway,
                    &export.nebd,
                ]);
                processes.filter_map(|process| process.id()).collect()
            }
        }
    }

    fn fill(&self, span: u64) -> anyhow::Result<()> {
        match self {
            Self::Peer(peer) => fio::fill_peer(&peer.arguments, &FILL, span),
            Self::Ceph { config, .. } => fio::fill_image(config, "bench", &FILL, span),
            Self::Ours { export, .. } => {
                grow_logs(export, span)?;
                fio::fill(&export.uri(), &FILL, span)
            }
            Self::Guest(_) => Ok(()),
        }
    }

    fn run(&self, workload: &Workload, run: &Run) -> anyhow::Result<Measurement> {
        match self {
            Self::Peer(peer) => fio::run_on_peer(&peer.arguments, workload, run.span, run.seconds),
            Self::Ceph { config, .. } => {
                fio::run_on_image(config, "bench", workload, run.span, run.seconds)
            }
            Self::Ours { export, .. } => fio::run(&export.uri(), workload, run.span, run.seconds),
            Self::Guest(export) => guest::run(&export.socket, workload, run.span, run.seconds),
        }
        .with_context(|| format!("{} on {}", workload.name, self.name()))
    }
}

/// Writes to the first `span` bytes of an export until the logs have their lasting size.
pub(crate) fn grow_logs(export: &Export, span: u64) -> anyhow::Result<()> {
    let logged = Workload { name: "fill", rw: "write", block_bytes: 32 << 10, depth: 32 };
    (0..GROWN_LOG_BYTES)
        .step_by(span as usize)
        .try_for_each(|done| fio::fill(&export.uri(), &logged, span.min(GROWN_LOG_BYTES - done)))
}

/// Starts our cluster, with an empty volume named `bench`.
fn start_ours(run: &Run) -> anyhow::Result<(Box<Cluster>, Export)> {
    let cluster = Cluster::start()?.upgraded()?;
    cluster.create_volume("bench", &run.span.to_string())?;
    let export = cluster.export("bench", false)?;
    Ok((Box::new(cluster), export))
}

/// Exports a second, filled volume as a guest's disk.
fn start_guest(cluster: &Cluster, run: &Run) -> anyhow::Result<VhostExport> {
    cluster.create_volume("guest", &run.span.to_string())?;
    let export = cluster.export("guest", false)?;
    fio::fill(&export.uri(), &FILL, run.span)?;
    // A volume has one writer at a time.
    drop(export);

    let shown = DeviceOptions { read_only: false, queues: 1 };
    VhostExport::start(cluster.dir(), &cluster.gateway_socket(), "guest", shown)
}

/// Starts Ceph and our cluster. Each has a filled volume named `bench`.
fn start(run: &Run) -> anyhow::Result<Vec<Side>> {
    let ceph = Ceph::start(REPLICAS)?;
    ceph.ceph(&["config", "set", "osd", "bluestore_default_buffered_read", "false"])?;
    let size = format!("{}B", run.span);
    ceph.rbd(&[
        "create",
        "--image-feature",
        "layering,exclusive-lock",
        "--size",
        &size,
        "rbd/bench",
    ])
    .run()?;

    let (cluster, export) = start_ours(run)?;
    let sides = vec![
        Side::Ceph { config: ceph.config().display().to_string(), cluster: ceph },
        Side::Ours { cluster, export },
    ];
    sides.iter().try_for_each(|side| side.fill(run.span))?;
    Ok(sides)
}

/// Measures the workloads whose name contains `wanted`. Returns a section of the report.
///
/// # Errors
/// If a server does not start, or a request fails.
pub fn section(wanted: &str, peers: &[FioPeer], run: &Run) -> anyhow::Result<String> {
    let mut sides: Vec<_> = peers.iter().cloned().map(Side::Peer).collect();
    sides.iter().try_for_each(|side| side.fill(run.span))?;
    sides.extend(start(run)?);
    let others = sides.len() - 1;
    if let Some(Side::Ours { cluster, .. }) = sides.last() {
        sides.push(Side::Guest(start_guest(cluster, run)?));
    }

    let ratios: String =
        sides[..others].iter().map(|side| format!(" / {} |", side.name())).collect();
    let mut speed = format!(
        "| workload | system | IOPS |{ratios} p50 µs | p99.9 µs | CPU µs |\n|---|---|{}\n",
        "---:|".repeat(4 + others)
    );
    let mut counts = "| workload | system | system calls | context switches | of the servers: \
                      calls | switches | bytes written |\n\
                      |---|---|---:|---:|---:|---:|---:|\n"
        .to_owned();
    for workload in WORKLOADS.iter().filter(|workload| workload.name.contains(wanted)) {
        eprintln!("measuring {}", workload.name);
        speed += &speed_rows(&sides, others, workload, run)?;
        for side in &sides[..=others] {
            counts += &count_row(side, workload, &Run { seconds: COUNTING_SECONDS, ..*run })?;
        }
    }

    Ok(format!(
        "\n\
         ## Our cluster beside its peers\n\n\
         Three replicas on one disk, uncached. The client is fio, and for a guest's disk the \
         driver of the `blkio` crate. CPU is the time of the whole machine for one request.\n\n\
         {speed}\n\
         For one request, in runs of their own: events of the whole machine and of the servers \
         alone, and the bytes that reach the disk for each of the client's, per replica.\n\n\
         {counts}"
    ))
}

/// Runs all rounds of a workload. Each side is compared with the first `others`, round by round.
fn speed_rows(
    sides: &[Side],
    others: usize,
    workload: &Workload,
    run: &Run,
) -> anyhow::Result<String> {
    let mut all = vec![Series::default(); sides.len()];
    for round in 0..run.rounds {
        // Each round starts with another one.
        for at in (0..sides.len()).map(|step| (round + step) % sides.len()) {
            let before = kernel_counters::machine_seconds()?;
            let figures = sides[at].run(workload, run)?;
            all[at].push(figures, kernel_counters::machine_seconds()? - before);
        }
    }

    let mut text = String::new();
    for (side, series) in sides.iter().zip(&all) {
        let ratio = |other: &Series| {
            format!(" {:.2} |", report::each(&series.iops, &other.iops, |a, b| a / b))
        };
        let ratios: String = all[..others].iter().map(ratio).collect();
        let [iops, p50, p999, cpu] =
            [&series.iops, &series.p50_us, &series.p999_us, &series.cpu_us]
                .map(|all| report::median(all));
        writeln!(
            text,
            "| {} | {} | {iops:.0} |{ratios} {p50:.0} | {p999:.0} | {cpu:.0} |",
            workload.name,
            side.name()
        )?;
    }
    Ok(text)
}

fn count_row(side: &Side, workload: &Workload, run: &Run) -> anyhow::Result<String> {
    let (pids, before) = (side.pids(), diskstats::to_disks()?);
    let of_servers = || {
        if pids.is_empty() {
            Ok((side.run(workload, run)?, None))
        } else {
            kernel_counters::during(&pids, || side.run(workload, run))
                .map(|(figures, events)| (figures, Some(events)))
        }
    };
    let ((Measurement { requests, .. }, servers), machine) =
        kernel_counters::during(&[], of_servers)?;
    let amplification = (diskstats::to_disks()? - before)
        / (requests * f64::from(workload.block_bytes) * REPLICAS as f64);

    let cells = |events: kernel_counters::Events| {
        format!("{:.1} | {:.1}", events.calls / requests, events.switches / requests)
    };
    let written =
        if workload.rw.ends_with("write") { format!("{amplification:.2}") } else { String::new() };
    Ok(format!(
        "| {} | {} | {} | {} | {written} |\n",
        workload.name,
        side.name(),
        cells(machine),
        servers.map_or("|".into(), cells)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_a_name_and_arguments() {
        let peer = FioPeer {
            name: "A b".into(),
            arguments: vec!["--ioengine=null".into(), "--thread".into()],
        };
        assert_eq!("A b=--ioengine=null  --thread".parse(), Ok(peer));
        for wrong in ["A", "A=", "=--thread", "--ioengine=null"] {
            assert!(wrong.parse::<FioPeer>().is_err(), "{wrong}");
        }
    }
}
