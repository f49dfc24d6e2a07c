//! What snapshots cost a guest, on our cluster and on Ceph: each workload without a snapshot and
//! with one, on the same volume.
//!
//! Called by `main`.

use super::system::System;
use super::volumes::Volumes;
use super::{LARGE_READS, Run, SMALL_READS, SMALL_WRITES, is_wanted};
use crate::builds::Build;
use crate::diskstats;
use crate::fio::{Length, Workload};
use crate::report::{self, median};
use spline_types::limits::CHUNK_PART_BYTES;
use std::fmt::Write;
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// The used part of the volume.
const SPAN: u64 = 2 << 30;
/// Time between two snapshots of a mirror.
const PERIOD_SECONDS: u32 = 10;
/// Periods that are measured, after one in which no snapshot is deleted yet.
const PERIODS: u32 = 4;
/// Longest wait for the space of deleted snapshots.
const SETTLE_LIMIT: Duration = Duration::from_secs(120);
/// The disks count as quiet if they write less than this in [`QUIET`]. Scrub never stops reading.
const QUIET_BYTES: f64 = (4 << 20) as f64;
const QUIET: Duration = Duration::from_secs(2);

/// When the workload runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Case {
    /// Right after a snapshot, for a fifth as many writes as there are parts. So nine in ten are
    /// the first to their part.
    First,
    /// Right after a snapshot, for a period.
    After,
    /// While a snapshot is cut in each period, and the one before deleted.
    Frequent,
    /// After a snapshot and a period of small writes, which split most parts.
    Split,
}

const ROWS: [(&str, Case, Workload); 5] = [
    ("first writes after a snapshot", Case::First, SMALL_WRITES),
    ("10 s after a snapshot", Case::After, SMALL_WRITES),
    ("a snapshot every 10 s", Case::Frequent, SMALL_WRITES),
    ("split parts", Case::Split, SMALL_READS),
    ("split parts", Case::Split, LARGE_READS),
];

/// The result of a run.
#[derive(Clone, Copy)]
struct Measurement {
    iops: f64,
    /// Of all disks, for each request.
    read_kib: f64,
    written_kib: f64,
}

/// The figures of one round.
struct Round {
    without: Measurement,
    with: Measurement,
}

/// Measures the rows that `wanted` names. Returns a section of the report.
///
/// # Errors
/// If a server does not start, or a request fails.
pub fn section(
    builds: &[Build],
    has_ceph: bool,
    wanted: &str,
    run: &Run,
) -> anyhow::Result<String> {
    let mut systems = Vec::from_iter(has_ceph.then(|| System::start_ceph(SPAN)).transpose()?);
    for build in builds {
        systems.push(System::Ours(Box::new(Volumes::create(build, 1, SPAN)?)));
    }
    for system in &systems {
        system.grow_logs(SPAN)?;
        system.fill(SPAN)?;
    }

    let mut text = "\n## Snapshots beside Ceph\n\n".to_owned();
    text += &report::head(&format!(
        "| workload | system | IOPS without a snapshot | with | share | KiB read for each request, \
         without | with | KiB written, without | with | / {} |",
        systems[0].name()
    ));
    for (title, case, workload) in ROWS.iter().filter(|(title, ..)| is_wanted(title, wanted)) {
        eprintln!("measuring {}, {title}", workload.name);
        let mut all: Vec<Vec<Round>> = systems.iter().map(|_| Vec::new()).collect();
        for at in report::turns(run.rounds, systems.len()) {
            // Ceph has no split parts.
            if *case != Case::Split || matches!(systems[at], System::Ours(_)) {
                all[at].push(round(&systems[at], *case, workload, run.seconds)?);
            }
        }

        for (system, rounds) in systems.iter().zip(&all).filter(|(_, rounds)| !rounds.is_empty()) {
            writeln!(
                text,
                "| {}, {title} | {} | {}",
                workload.name,
                system.name(),
                cells(rounds, &all[0])
            )?;
        }
    }
    Ok(text)
}

fn cells(rounds: &[Round], reference: &[Round]) -> String {
    let of = |figure: fn(&Round) -> f64| median(&Vec::from_iter(rounds.iter().map(figure)));
    let ratios =
        Vec::from_iter(rounds.iter().zip(reference).map(|(a, b)| a.with.iops / b.with.iops));
    format!(
        "{:.0} | {:.0} | {:.2} | {:.1} | {:.1} | {:.1} | {:.1} | {} |",
        of(|it| it.without.iops),
        of(|it| it.with.iops),
        of(|it| it.with.iops / it.without.iops),
        of(|it| it.without.read_kib),
        of(|it| it.with.read_kib),
        of(|it| it.without.written_kib),
        of(|it| it.with.written_kib),
        if ratios.is_empty() { String::new() } else { format!("{:.2}", median(&ratios)) },
    )
}

/// Begins and ends without snapshots.
fn round(system: &System, case: Case, workload: &Workload, seconds: u32) -> anyhow::Result<Round> {
    let period = Length::Seconds(PERIOD_SECONDS);
    let length = match case {
        Case::First => Length::Requests((SPAN / u64::from(CHUNK_PART_BYTES) / 5) as u32),
        Case::After | Case::Frequent => period,
        Case::Split => Length::Seconds(seconds),
    };
    settle(system)?;
    let without = measure(system, workload, length)?;

    system.snapshot("bench@0")?;
    if matches!(case, Case::Frequent | Case::Split) {
        system.run(&SMALL_WRITES, SPAN, period)?;
    }
    let (with, last) = if case == Case::Frequent {
        frequent(system, workload)?
    } else {
        (measure(system, workload, length)?, 0)
    };

    system.delete_snapshot(&format!("bench@{last}"))?;
    Ok(Round { without, with })
}

/// Also returns the number of the snapshot that is left.
fn frequent(system: &System, workload: &Workload) -> anyhow::Result<(Measurement, u32)> {
    let (ended, has_ended) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        let cutting = scope.spawn(move || {
            let begun = Instant::now();
            for number in 1..=PERIODS {
                system.snapshot(&format!("bench@{number}"))?;
                system.delete_snapshot(&format!("bench@{}", number - 1))?;
                let next = begun + Duration::from_secs((number * PERIOD_SECONDS).into());
                let _ = has_ended.recv_timeout(next.saturating_duration_since(Instant::now()));
            }
            anyhow::Ok(PERIODS)
        });

        let figures = measure(system, workload, Length::Seconds(PERIODS * PERIOD_SECONDS));
        drop(ended);
        let last =
            cutting.join().map_err(|_| anyhow::anyhow!("the thread that cuts has panicked"))?;
        Ok((figures?, last?))
    })
}

fn measure(system: &System, workload: &Workload, length: Length) -> anyhow::Result<Measurement> {
    let (written, read) = (diskstats::to_disks()?, diskstats::from_disks()?);
    let run = system.run(workload, SPAN, length)?;
    let each = |bytes: f64| bytes / 1024.0 / run.requests;
    let written_kib = each(diskstats::to_disks()? - written);
    Ok(Measurement { iops: run.iops, written_kib, read_kib: each(diskstats::from_disks()? - read) })
}

/// Waits until deleted snapshots take no space and cause no work any more.
fn settle(system: &System) -> anyhow::Result<()> {
    let begun = Instant::now();
    loop {
        let before = diskstats::to_disks()?;
        std::thread::sleep(QUIET);
        if diskstats::to_disks()? - before < QUIET_BYTES && system.has_only(SPAN)? {
            return Ok(());
        }
        anyhow::ensure!(begun.elapsed() < SETTLE_LIMIT, "{} does not come to rest", system.name());
    }
}
