//! A cluster of three hosts with TLS between them, whose guest runs beside one of the replicas.
//! Needs root.
//!
//! Called by `main`. On loopback a replica on the guest's own host is no nearer than the others.

mod cluster;

use crate::builds::Build;
use crate::fio::{self, Job, Length, Workload};
use crate::kernel_counters;
use crate::replicated::{
    LARGE_READS, LONE_READS, Run, SMALL_READS, SMALL_WRITES, fill, grow_logs, is_wanted,
};
use crate::report::{self, Series, median};
use cluster::ThreeHosts;
use std::fmt::Write;

const WORKLOADS: [Workload; 4] = [LARGE_READS, SMALL_READS, LONE_READS, SMALL_WRITES];

/// Measures the workloads that `wanted` names, and compares the last of `builds` with the others.
/// Returns a section of the report.
///
/// # Errors
/// If a server does not start, or a request fails.
pub fn section(wanted: &str, builds: &[Build], run: &Run) -> anyhow::Result<String> {
    let mut workloads = WORKLOADS.to_vec();
    workloads.retain(|workload| is_wanted(workload.name, wanted));

    let mut clusters = Vec::new();
    for build in builds.iter().filter(|_| !workloads.is_empty()) {
        let cluster = ThreeHosts::start(build, run.span)?;
        if workloads.contains(&SMALL_WRITES) {
            grow_logs(&cluster.export, run.span)?;
        }
        fill(&[Job::of(&cluster.export)], run.span)?;
        clusters.push(cluster);
    }

    let others = builds.len().saturating_sub(1);
    let ratios = report::ratio_heads(builds[..others].iter().map(|build| build.name.as_str()));
    let mut table = report::head(&format!(
        "| workload | system | IOPS |{ratios} p99 µs | CPU µs | bytes on the network |"
    ));
    for workload in &workloads {
        eprintln!("measuring {}", workload.name);
        let mut all = vec![Series::default(); builds.len()];
        let mut network = vec![Vec::new(); builds.len()];
        for at in report::turns(run.rounds, builds.len()) {
            network[at].push(measure(&clusters[at], workload, run, &mut all[at])?);
        }

        for ((build, series), network) in builds.iter().zip(&all).zip(&network) {
            writeln!(
                table,
                "| {} | {} | {:.0} |{} {:.0} | {:.0} | {:.3} |",
                workload.name,
                build.name,
                median(&series.iops),
                report::ratios(series, &all[..others], |it| &it.iops),
                median(&series.p99_us),
                median(&series.cpu_us),
                median(network),
            )?;
        }
    }

    Ok(format!(
        "\n\
         ## Three hosts with TLS\n\n\
         Three network namespaces with a chunkserver each, on one disk. The first also has the \
         metadata server and the gateway. The client is fio, over NBD. CPU is the time of the \
         whole machine for one request. The bytes are those that the first host sends and \
         receives, for each of the client's.\n\n\
         {table}"
    ))
}

/// Adds a run to `series`. Returns the bytes on the network for each of the client's.
fn measure(
    cluster: &ThreeHosts,
    workload: &Workload,
    run: &Run,
    series: &mut Series,
) -> anyhow::Result<f64> {
    let bytes_before = cluster.transferred_bytes()?;
    let seconds_before = kernel_counters::machine_seconds()?;

    let jobs = [Job::of(&cluster.export)];
    let figures = fio::run_jobs(&jobs, workload, run.span, Length::Seconds(run.seconds))?;
    series.push(figures, kernel_counters::machine_seconds()? - seconds_before);

    let bytes = cluster.transferred_bytes()? - bytes_before;
    Ok(bytes as f64 / (figures.requests * f64::from(workload.block_bytes)))
}
