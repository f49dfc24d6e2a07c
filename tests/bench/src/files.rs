//! A shared file system beside CephFS and MooseFS, each with three replicas and two mounts.
//!
//! Called by `main`. Needs root.

mod pauses;
mod systems;
mod workloads;

use crate::builds::Build;
use crate::report;
use anyhow::{Context, ensure};
use systems::System;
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
    let has_pauses = is_wanted(&"pauses");
    ensure!(has_pauses || !workloads.is_empty(), "no such workload, try tar or pauses: {filter}");

    let mut text = "\n## Shared file systems\n".to_owned();
    if !workloads.is_empty() {
        let mut systems = vec![System::spline(build)?];
        if has_peers {
            systems.extend([System::ceph()?, System::moosefs()?]);
        }
        text += &table(&workloads, &systems, run)?;
    }
    if has_pauses {
        text += &pauses::table(build, run.rounds)?;
    }
    Ok(text)
}

fn table(workloads: &[&Workload], systems: &[System], run: &Run) -> anyhow::Result<String> {
    let names = String::from_iter(systems.iter().map(|it| format!(" {} |", it.name)));
    let ratios = report::ratio_heads(systems[1..].iter().map(|it| it.name));
    let mut text = format!(
        "\n{}\n\n{}",
        workloads::method(run),
        report::head(&format!("| workload | unit |{names}{ratios}"))
    );

    for workload in workloads {
        for (row, figures) in workload.rows.iter().zip(rounds(workload, systems, run)?) {
            let ratio = |peer: &Vec<f64>| report::each(&figures[0], peer, |a, b| a / b);
            text += &format!("| {row} | {} |", workload.unit);
            text.extend(figures.iter().map(|it| format!(" {:.0} |", report::median(it))));
            text.extend(figures[1..].iter().map(|peer| format!(" {:.2} |", ratio(peer))));
            text += "\n";
        }
    }
    Ok(text)
}

/// The figures by row, system and round.
fn rounds(
    workload: &Workload,
    systems: &[System],
    run: &Run,
) -> anyhow::Result<Vec<Vec<Vec<f64>>>> {
    let mut figures = vec![vec![Vec::new(); systems.len()]; workload.rows.len()];
    for at in report::turns(run.rounds, systems.len()) {
        let system = &systems[at];
        systems::wait_until_idle(systems);
        let measured = (workload.run)(&Job::new(system, run)?)
            .with_context(|| format!("{} on {}", workload.rows[0], system.name))?;

        for (row, figure) in measured.into_iter().enumerate() {
            eprintln!("{}, {}: {figure:.0} {}", workload.rows[row], system.name, workload.unit);
            figures[row][at].push(figure);
        }
    }
    Ok(figures)
}
