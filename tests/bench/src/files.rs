//! A shared file system beside CephFS and MooseFS, each with three replicas and two mounts.
//!
//! Called by `main`. Needs root.

mod direct_path;
mod pauses;
mod systems;
mod tier;
mod workloads;

use crate::builds::Build;
use crate::report;
use anyhow::{Context, ensure};
use systems::{KINDS, Kind};
use workloads::{Job, WORKLOADS, Workload};

/// The extent of the measurement.
#[derive(Clone, Copy, Debug)]
pub struct Run {
    /// Number of rounds.
    pub rounds: usize,
    /// Number of small files.
    pub files: u32,
    /// A large file has a quarter of these bytes.
    pub span: u64,
}

/// Measures the workloads whose names contain one of the texts in `filter`, separated by `|`.
/// Returns a section of the report.
///
/// # Errors
/// If a server does not start, or a call fails.
pub fn section(filter: &str, build: &Build, has_peers: bool, run: &Run) -> anyhow::Result<String> {
    let is_wanted = |name: &&str| filter.split('|').any(|text| name.contains(text));
    let workloads = Vec::from_iter(WORKLOADS.iter().filter(|it| it.rows.iter().any(is_wanted)));
    let [has_nbd, has_pauses, has_tier] = ["NBD", "pauses", "tier"].each_ref().map(is_wanted);
    ensure!(
        has_nbd || has_pauses || has_tier || !workloads.is_empty(),
        "no such workload, try tar, NBD, pauses or tier: {filter}"
    );

    let mut text = "\n## Shared file systems\n".to_owned();
    if !workloads.is_empty() {
        let kinds = if has_peers { &KINDS[..] } else { &KINDS[..1] };
        text += &table(&workloads, kinds, build, run)?;
    }
    if has_nbd {
        text += &direct_path::table(build, run)?;
    }
    if has_pauses {
        text += &pauses::table(build, run.rounds)?;
    }
    if has_tier {
        text += &tier::table(build, run)?;
    }
    Ok(text)
}

fn table(
    workloads: &[&Workload],
    kinds: &[Kind],
    build: &Build,
    run: &Run,
) -> anyhow::Result<String> {
    let names = String::from_iter(kinds.iter().map(|it| format!(" {} |", it.name)));
    let ratios = report::ratio_heads(kinds[1..].iter().map(|it| it.name));
    let mut text = format!(
        "\n{}\n\n{}",
        workloads::method(run),
        report::head(&format!("| workload | unit |{names}{ratios}"))
    );

    // By row, system and round.
    let rows =
        Vec::from_iter(workloads.iter().flat_map(|it| it.rows.iter().map(|row| (row, it.unit))));
    let mut figures = vec![vec![Vec::new(); kinds.len()]; rows.len()];
    for at in report::turns(run.rounds, kinds.len()) {
        let measured = round(workloads, &kinds[at], build, run)?;
        figures.iter_mut().zip(measured).for_each(|(row, figure)| row[at].push(figure));
    }

    for ((row, unit), figures) in rows.into_iter().zip(figures) {
        let ratio = |peer: &Vec<f64>| report::each(&figures[0], peer, |a, b| a / b);
        text += &format!("| {row} | {unit} |");
        text.extend(figures.iter().map(|it| format!(" {:.0} |", report::median(it))));
        text.extend(figures[1..].iter().map(|peer| format!(" {:.2} |", ratio(peer))));
        text += "\n";
    }
    Ok(text)
}

/// A figure for each row. The system runs alone: the peers work in the background for minutes.
fn round(
    workloads: &[&Workload],
    kind: &Kind,
    build: &Build,
    run: &Run,
) -> anyhow::Result<Vec<f64>> {
    let (system, mut figures) = ((kind.start)(build)?, Vec::new());
    for workload in workloads {
        system.wait_until_idle();
        let measured = (workload.run)(&Job::new(&system, run)?)
            .with_context(|| format!("{} on {}", workload.rows[0], kind.name))?;

        for (row, figure) in workload.rows.iter().zip(&measured) {
            eprintln!("{row}, {}: {figure:.0} {}", kind.name, workload.unit);
        }
        figures.extend(measured);
    }
    Ok(figures)
}
