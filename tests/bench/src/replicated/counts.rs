//! The table of what one request costs in events, which noise hardly touches. Counting slows
//! system calls down, so it has runs of its own.

use super::REPLICAS;
use super::system::{Side, System};
use crate::fio::{Length, Workload};
use crate::kernel_counters::{self, Events};
use crate::{diskstats, report};
use std::fmt::Write;

/// Length of a run.
const LENGTH: Length = Length::Seconds(2);

/// The header of a table of [`rows`].
pub(super) fn head() -> String {
    report::head(
        "| workload | system | system calls | context switches | of the servers: calls | switches \
         | log entries | appends | bytes written |",
    )
}

/// Runs a workload once on each side.
pub(super) fn rows(
    systems: &mut [System],
    name: &str,
    workload: &Workload,
    span: u64,
) -> anyhow::Result<String> {
    let mut text = String::new();
    for side in Side::all(systems) {
        let cells = cells(side.prepare(systems)?, workload, span)?;
        writeln!(text, "| {name} | {} | {cells} |", side.name)?;
    }
    Ok(text)
}

fn cells(system: &System, workload: &Workload, span: u64) -> anyhow::Result<String> {
    let (pids, written_before) = (system.pids(), diskstats::to_disks()?);
    let replication_before = system.replication()?;

    let run = || system.run(workload, span, LENGTH);
    let of_servers = || {
        if pids.is_empty() {
            run().map(|figures| (figures, None))
        } else {
            kernel_counters::during(&pids, run).map(|(figures, events)| (figures, Some(events)))
        }
    };
    let ((figures, servers), machine) = kernel_counters::during(&[], of_servers)?;

    let requests = figures.requests;
    let events = |it: Events| format!("{:.1} | {:.1}", it.calls / requests, it.switches / requests);
    let calls = format!("{} | {}", events(machine), servers.map_or("|".into(), events));
    if !workload.rw.ends_with("write") {
        return Ok(format!("{calls} | | |"));
    }

    let replication = match replication_before.zip(system.replication()?) {
        Some((before, after)) => format!(
            "{:.2} | {:.2}",
            (after.entries - before.entries) / requests,
            (after.appends - before.appends) / requests
        ),
        None => "|".into(),
    };
    let amplification = (diskstats::to_disks()? - written_before)
        / (requests * f64::from(workload.block_bytes) * REPLICAS as f64);
    Ok(format!("{calls} | {replication} | {amplification:.2}"))
}
