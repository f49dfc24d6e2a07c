//! What one request and an idle disk cost in clusters of several sizes. If that stays the same,
//! the speed of a cluster grows with its disks.
//!
//! Called by `main`. All chunkservers share one machine, so each disk gets the same light load, and
//! the table has counts in place of speeds.

use super::volumes::Volumes;
use super::{LONE_READS, LONE_WRITES, fill};
use crate::builds::Build;
use crate::callgrind::Callgrind;
use crate::fio::{self, Job, Length, Workload};
use crate::{cpu, kernel_counters, report};
use spline_harness::Cluster;
use spline_types::limits::CHUNK_BYTES;
use std::fmt::Write;
use std::time::{Duration, Instant};

/// The sizes of the clusters.
const CHUNKSERVERS: [usize; 3] = [3, 12, 24];
/// A volume of three chunks meets three copysets.
const VOLUME_CHUNKS: usize = 3;
/// With the default of four copysets for each chunkserver, this loads all of them.
const VOLUMES_PER_THREE_DISKS: usize = 4;
/// Writes per second of each volume. Two processors can serve that for the largest cluster.
const WRITE_RATE: u32 = 15;
/// Reads cost less, so it takes more of them to stand out from the work at rest.
const READ_RATE: u32 = 75;
/// The chunkservers whose instructions are counted. Two processors are too few for more.
const COUNTED: usize = 3;
/// Even a slow scrub works in bursts that outweigh the requests.
const NO_SCRUB: &str = "scrub_rate = \"0\"\n";
/// Time for the checkpoints that follow the filling.
const SETTLING: Duration = Duration::from_secs(5);

const WORKLOADS: [&Workload; 2] = [&LONE_READS, &LONE_WRITES];

/// Work of all chunkservers together.
#[derive(Clone, Copy)]
struct Work {
    cpu_us: f64,
    calls: f64,
    /// Requests that they have received, from the gateway and from their peers.
    messages: f64,
    /// Of their logs.
    syncs: f64,
}

impl Work {
    /// Each figure of `self` combined with that of `other`.
    fn with(self, other: Self, combine: impl Fn(f64, f64) -> f64) -> Self {
        Self {
            cpu_us: combine(self.cpu_us, other.cpu_us),
            calls: combine(self.calls, other.calls),
            messages: combine(self.messages, other.messages),
            syncs: combine(self.syncs, other.syncs),
        }
    }

    fn cells(self, divisor: f64) -> String {
        let Self { cpu_us, calls, messages, syncs } = self.with(self, |it, _| it / divisor);
        format!("{cpu_us:.0} | {calls:.1} | {messages:.2} | {:.2}", syncs.max(0.0))
    }
}

/// Measures each workload for `seconds`. Returns a section of the report.
///
/// # Errors
/// If a server does not start, or a request fails.
pub fn section(build: &Build, seconds: u32) -> anyhow::Result<String> {
    let [reads, writes] =
        [READ_RATE, WRITE_RATE].map(|it| it as usize * VOLUMES_PER_THREE_DISKS / 3);
    let mut text = format!(
        "\n\
         ## Clusters of several sizes\n\n\
         Each has its default number of copysets, and {reads} reads or {writes} writes of 4 KiB a \
         second for each disk, at random times. So few requests share almost no work. Counts are of \
         all chunkservers, less their work at rest; the scrub is off. Messages are requests of the \
         gateway and of peers; each has an answer. Instructions are those outside the kernel: in a \
         second run, callgrind counts those of {COUNTED} chunkservers, which stand for all.\n\n"
    );
    text += &report::head(
        "| chunkservers, copysets | cost of | CPU µs | system calls | messages | syncs | 1,000 instructions |",
    );
    for count in CHUNKSERVERS {
        eprintln!("measuring {count} chunkservers");
        let sized =
            Build { chunkservers: Some(count), chunkserver_config: NO_SCRUB, ..build.clone() };
        text += &rows(&sized, count, seconds)?;
    }
    Ok(text)
}

fn rows(build: &Build, disks: usize, seconds: u32) -> anyhow::Result<String> {
    let span = VOLUME_CHUNKS as u64 * u64::from(CHUNK_BYTES);
    let mut volumes = Volumes::create(build, disks / 3 * VOLUMES_PER_THREE_DISKS, span)?;
    fill(&volumes.jobs(), span)?;
    std::thread::sleep(SETTLING);

    let cluster = &volumes.cluster;
    let name = format!("{disks}, {}", cluster.status()?.leaders.len());
    let rest = || {
        std::thread::sleep(Duration::from_secs(seconds.into()));
        Ok(())
    };
    let (idle, ()) = per_second(cluster, rest)?;
    let mut cells = vec![idle.cells(disks as f64)];
    for workload in WORKLOADS {
        let (work, rate) = loaded(cluster, &paced(&volumes, workload), workload, span, seconds)?;
        cells.push(work.with(idle, |a, b| a - b).cells(rate));
    }

    let instructions = instructions(build, &mut volumes, span, seconds)?;
    let subjects = ["a second of an idle disk", "a read", "a write"];
    let mut text = String::new();
    for ((what, cells), count) in subjects.iter().zip(cells).zip(instructions) {
        writeln!(text, "| {name} | {what} | {cells} | {:.0} |", count / 1e3)?;
    }
    Ok(text)
}

/// The jobs of all volumes, each at the rate for this workload.
fn paced(volumes: &Volumes, workload: &Workload) -> Vec<Job> {
    let rate = if workload.only_reads() { READ_RATE } else { WRITE_RATE };
    let pace = [format!("--rate_iops={rate}"), "--rate_process=poisson".into()];
    let paced = |Job(arguments)| Job([arguments, pace.to_vec()].concat());
    volumes.jobs().into_iter().map(paced).collect()
}

/// Those of a second of an idle disk, and of one request of each workload.
fn instructions(
    build: &Build,
    volumes: &mut Volumes,
    span: u64,
    seconds: u32,
) -> anyhow::Result<Vec<f64>> {
    let program = build.program("spline-chunkserver")?;
    let counter = Callgrind::start(&mut volumes.cluster, COUNTED, &program)?;
    volumes.cluster.run("cluster balance --leaders")?;
    let run = |workload| {
        fio::run_jobs(&paced(volumes, workload), workload, span, Length::Seconds(seconds))
    };
    // The first requests load maps and find the leaders.
    WORKLOADS.into_iter().try_for_each(|workload| run(workload).map(drop))?;
    std::thread::sleep(SETTLING);

    counter.take()?;
    let begun = Instant::now();
    std::thread::sleep(Duration::from_secs(seconds.into()));
    let idle = counter.take()? / begun.elapsed().as_secs_f64();

    let share = COUNTED as f64 / volumes.cluster.chunkservers.len() as f64;
    let mut counts = vec![idle / COUNTED as f64];
    for workload in WORKLOADS {
        let (begun, requests) = (Instant::now(), run(workload)?.requests);
        counts.push((counter.take()? - idle * begun.elapsed().as_secs_f64()) / (share * requests));
    }
    Ok(counts)
}

/// Returns the work and the requests of one second.
fn loaded(
    cluster: &Cluster,
    jobs: &[Job],
    workload: &Workload,
    span: u64,
    seconds: u32,
) -> anyhow::Result<(Work, f64)> {
    per_second(cluster, || {
        let begun = Instant::now();
        let requests = fio::run_jobs(jobs, workload, span, Length::Seconds(seconds))?.requests;
        Ok(requests / begun.elapsed().as_secs_f64())
    })
}

/// The work of an average second of `run`.
fn per_second<T>(
    cluster: &Cluster,
    run: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<(Work, T)> {
    let pids = Vec::from_iter(cluster.chunkservers.iter().filter_map(|process| process.id()));
    let sum = |name: &str| -> anyhow::Result<f64> {
        (0..cluster.chunkservers.len()).map(|at| cluster.metric(at, name)).sum()
    };
    let counters = || {
        let messages = sum("spline_chunkserver_received_frames_total")?;
        let syncs = sum("spline_wal_sync_seconds_count")?;
        anyhow::Ok(Work { cpu_us: 0.0, calls: 0.0, messages, syncs })
    };

    // The pages of metrics cost time and system calls, so they are read outside.
    let before = counters()?;
    let timed = || {
        let (cpu_before, begun) = (cpu::exact_seconds(&pids)?, Instant::now());
        let outcome = run()?;
        Ok((outcome, cpu::exact_seconds(&pids)? - cpu_before, begun.elapsed().as_secs_f64()))
    };
    let ((outcome, cpu_seconds, seconds), events) = kernel_counters::during(&pids, timed)?;

    let counted = counters()?.with(before, |after, before| after - before);
    let work = Work { cpu_us: 1e6 * cpu_seconds, calls: events.calls, ..counted };
    Ok((work.with(work, |it, _| it / seconds), outcome))
}
