//! The table of speeds: all sides in alternating rounds.

use super::Run;
use super::system::{Side, System};
use crate::fio::{Length, Workload};
use crate::kernel_counters;
use crate::report::{self, Series, median};
use std::fmt::Write;

/// The header of a table of [`rows`].
pub(super) fn head(sides: &[Side]) -> String {
    let ratios = report::ratio_heads(Side::references(sides).iter().map(|side| side.name.as_str()));
    report::head(&format!(
        "| workload | system | IOPS |{ratios} p99 µs |{ratios} p99 / mean | \
         p50 µs | p99.9 µs | CPU µs |"
    ))
}

/// Runs all rounds of a workload. Ratios are computed in each round.
pub(super) fn rows(
    systems: &mut [System],
    name: &str,
    workload: &Workload,
    run: &Run,
) -> anyhow::Result<String> {
    let sides = Side::of(systems, workload);
    let mut all = vec![Series::default(); sides.len()];
    for at in report::turns(run.rounds, sides.len()) {
        let system = sides[at].prepare(systems)?;
        let before = kernel_counters::machine_seconds()?;
        let figures = system.run(workload, run.span, Length::Seconds(run.seconds))?;
        all[at].push(figures, kernel_counters::machine_seconds()? - before);
    }

    let others = &all[..Side::references(&Side::all(systems)).len()];
    let mut text = String::new();
    for (side, series) in sides.iter().zip(&all) {
        writeln!(
            text,
            "| {name} | {} | {:.0} |{} {:.0} |{} {:.1} | {:.0} | {:.0} | {:.0} |",
            side.name,
            median(&series.iops),
            report::ratios(series, others, |it| &it.iops),
            median(&series.p99_us),
            report::ratios(series, others, |it| &it.p99_us),
            report::each(&series.p99_us, &series.mean_us, |a, b| a / b),
            median(&series.p50_us),
            median(&series.p999_us),
            median(&series.cpu_us),
        )?;
    }
    Ok(text)
}
