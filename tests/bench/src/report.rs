//! Converts the figures of all rounds to a table of medians and ratios. Has no side effects.

use crate::fio::Measurement;
use std::fmt::Write;

/// The results of one server for one workload, over all rounds.
#[derive(Clone, Debug, Default)]
pub struct Series {
    /// Requests per second, one per round.
    pub iops: Vec<f64>,
    /// Mean latency, microseconds.
    pub mean_us: Vec<f64>,
    /// Median latency, microseconds.
    pub p50_us: Vec<f64>,
    /// 99th percentile, microseconds.
    pub p99_us: Vec<f64>,
    /// 99.9th percentile, microseconds.
    pub p999_us: Vec<f64>,
    /// CPU microseconds per request.
    pub cpu_us: Vec<f64>,
}

impl Series {
    /// Adds a round.
    pub fn push(&mut self, figures: Measurement, cpu_seconds: f64) {
        self.iops.push(figures.iops);
        self.mean_us.push(figures.mean_us);
        self.p50_us.push(figures.p50_us);
        self.p99_us.push(figures.p99_us);
        self.p999_us.push(figures.p999_us);
        self.cpu_us.push(cpu_seconds * 1e6 / figures.requests.max(1.0));
    }
}

/// The median. 0 if there are no values.
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    match sorted.len() {
        0 => 0.0,
        n if n % 2 == 1 => sorted[n / 2],
        n => f64::midpoint(sorted[n / 2 - 1], sorted[n / 2]),
    }
}

/// The smallest value that is at least as large as this share of the values. 0 if there are no
/// values.
pub fn percentile(values: &[f64], share: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let rank = (values.len() as f64 * share).ceil() as usize;
    sorted.get(rank.saturating_sub(1)).copied().unwrap_or(0.0)
}

/// The header of a table of [`rows`].
pub const HEAD: &str = "\n\
                        | workload | client | server | IOPS | MB/s | mean µs | p50 µs | p99 µs | \
                        CPU s per 1000 IO | IOPS ratio | CPU ratio |\n\
                        |---|---|---|---:|---:|---:|---:|---:|---:|---:|---:|\n";

/// One workload of one client, with a row for each server. Ratios are computed in each round,
/// against the first server.
pub fn rows(
    workload: &str,
    client: &str,
    block_bytes: u32,
    servers: &[(String, Series)],
) -> String {
    let mut text = String::new();
    let Some((_, first)) = servers.first() else { return text };
    for (name, series) in servers {
        let iops = median(&series.iops);
        // Writing to a String can not fail.
        let _ = writeln!(
            text,
            "| {workload} | {client} | {name} | {iops:.0} | {:.0} | {:.0} | {:.0} | {:.0} | {:.4} \
             | {:.2} | {:.2} |",
            iops * f64::from(block_bytes) / 1e6,
            median(&series.mean_us),
            median(&series.p50_us),
            median(&series.p99_us),
            median(&series.cpu_us) / 1000.0,
            each(&series.iops, &first.iops, |a, b| a / b),
            each(&series.cpu_us, &first.cpu_us, |a, b| a / b),
        );
    }
    text
}

/// The median of the ratios in each round.
pub fn each(ours: &[f64], theirs: &[f64], what: fn(f64, f64) -> f64) -> f64 {
    let rounds = ours.iter().zip(theirs).map(|(a, b)| what(*a, b.max(f64::MIN_POSITIVE)));
    median(&rounds.collect::<Vec<_>>())
}

/// The side of each run, when `sides` take turns for so many rounds. Each round starts with another
/// one, so that none always runs first or last.
pub(crate) fn turns(rounds: usize, sides: usize) -> impl Iterator<Item = usize> {
    (0..rounds).flat_map(move |round| (0..sides).map(move |step| (round + step) % sides))
}

/// The header of a table with this row of titles: workload, system, and then numbers.
pub(crate) fn head(titles: &str) -> String {
    let rule = "|---|---|";
    let numbers = titles.matches('|').count() - rule.matches('|').count();
    format!("{titles}\n{rule}{}\n", "---:|".repeat(numbers))
}

/// The titles of the cells of [`ratios`].
pub(crate) fn ratio_heads<'a>(others: impl Iterator<Item = &'a str>) -> String {
    others.map(|name| format!(" / {name} |")).collect()
}

/// A cell for each of `others`: a figure of `series`, as a multiple of theirs.
pub(crate) fn ratios(
    series: &Series,
    others: &[Series],
    figure: fn(&Series) -> &Vec<f64>,
) -> String {
    let cell =
        |other: &Series| format!(" {:.2} |", each(figure(series), figure(other), |a, b| a / b));
    others.iter().map(cell).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians() {
        assert_eq!(median(&[3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), 2.5);
        assert_eq!(median(&[]), 0.0);
    }

    #[test]
    fn percentiles_are_values_that_were_seen() {
        let values: Vec<f64> = (1..=200).rev().map(f64::from).collect();
        assert_eq!((percentile(&values, 0.5), percentile(&values, 0.99)), (100.0, 198.0));
        assert_eq!(percentile(&values[..30], 0.99), 200.0);
        assert_eq!(percentile(&[], 0.99), 0.0);
    }

    #[test]
    fn ratios_are_taken_round_by_round() {
        let series = |iops: &[f64]| Series {
            iops: iops.to_vec(),
            cpu_us: vec![1.0; iops.len()],
            ..Series::default()
        };
        let rows = [
            ("a".to_owned(), series(&[10.0, 100.0, 10.0])),
            ("b".to_owned(), series(&[20.0, 50.0, 20.0])),
        ];
        let text = super::rows("w", "fio", 4096, &rows);
        assert!(
            text.contains("| w | fio | b | 20 |") && text.contains("| 2.00 | 1.00 |"),
            "{text}"
        );
    }
}
