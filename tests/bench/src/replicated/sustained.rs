//! Minutes of random writes on our cluster: whether any second is slow, and what the chunkservers
//! take meanwhile.
//!
//! Called by `main`.

use super::{Run, SMALL_WRITES, fill, grow_logs};
use crate::builds::Build;
use crate::fio::Job;
use crate::{fio, kernel_counters, report};
use spline_harness::tool::Tool;
use std::time::Duration;

/// The fill leaves slots that the log still names, and the first write to each is copy-on-write.
const WARM_UP_SECONDS: usize = 2;

/// Returns a section of the report.
///
/// # Errors
/// If a server does not start, or a request fails.
pub fn section(build: &Build, run: &Run) -> anyhow::Result<String> {
    let cluster = build.start()?;
    let export = cluster.serve("bench", &run.span.to_string())?;
    grow_logs(&export, run.span)?;
    fill(&[Job::of(&export)], run.span)?;

    let pids: Vec<u32> = cluster.chunkservers.iter().filter_map(|process| process.id()).collect();
    let of_each = |field| {
        pids.iter()
            .map(|pid| Ok(kernel_counters::of_status(*pid, field)? as f64))
            .collect::<anyhow::Result<Vec<_>>>()
    };

    eprintln!("measuring {} for {} s", SMALL_WRITES.name, run.seconds);
    let (uri, mut threads) = (export.uri(), Vec::new());
    let seconds = std::thread::scope(|scope| {
        let writing = scope.spawn(|| fio::each_second(&uri, &SMALL_WRITES, run.span, run.seconds));
        while !writing.is_finished() {
            threads.extend(of_each("Threads")?);
            std::thread::sleep(Duration::from_secs(1));
        }
        writing.join().map_err(|_| anyhow::anyhow!("the thread that runs fio has panicked"))?
    })?;

    let data = ["(", "-name", "slab-*", "-o", "-name", "*.wal", ")"];
    let resident = ["-exec", "fincore", "--bytes", "--noheadings", "--output=RES", "{}", "+"];
    let cached = Tool::new("find").args([cluster.dir()]).args(data).args(resident).run()?;
    let cached_kib =
        cached.split_whitespace().map(str::parse::<u64>).sum::<Result<u64, _>>()? >> 10;

    let mean = seconds.iter().sum::<f64>() / seconds.len() as f64;
    Ok(format!(
        "\n\
         ## Sustained writes\n\n\
         {} for {} s.\n\n\
         | IOPS | slowest second / mean | without the first {WARM_UP_SECONDS} s | threads of a \
         chunkserver: median | most | its memory, MiB | page cache of all slabs and logs, KiB |\n\
         |---:|---:|---:|---:|---:|---:|---:|\n\
         | {mean:.0} | {:.2} | {:.2} | {} | {} | {:.0} | {cached_kib} |\n",
        SMALL_WRITES.name,
        run.seconds,
        report::percentile(&seconds, 0.0) / mean,
        report::percentile(seconds.get(WARM_UP_SECONDS..).unwrap_or(&seconds), 0.0) / mean,
        report::median(&threads),
        report::percentile(&threads, 1.0),
        report::percentile(&of_each("VmHWM")?, 1.0) / 1024.0,
    ))
}
