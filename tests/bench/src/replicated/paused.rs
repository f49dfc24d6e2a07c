//! Lone writes with pauses between them, as most copysets of a real cluster get them.

use super::system::{Side, System};
use super::volumes::Frontend;
use super::{LONE_WRITES, Run, is_wanted};
use crate::fio::Length;
use crate::report::{self, Series, median};
use spline_types::limits::CHUNK_BYTES;
use std::fmt::Write;
use std::time::Duration;

/// A pause, and how often it is made in a run.
#[derive(Clone, Copy)]
pub(super) struct Pause {
    length: Duration,
    writes: u32,
}

/// After the first, followers have been told of the commit. The second also outlasts a lease. A
/// run's first write follows a long pause in any case, so the short one needs many writes.
const PAUSES: [Pause; 2] = [
    Pause { length: Duration::from_millis(120), writes: 25 },
    Pause { length: Duration::from_millis(900), writes: 5 },
];

impl Pause {
    /// Those that `wanted` names.
    pub(super) fn chosen(wanted: &str) -> Vec<Self> {
        PAUSES.into_iter().filter(|pause| is_wanted(&pause.name(), wanted)).collect()
    }

    fn name(self) -> String {
        format!("1 volume, paused writes, {} ms", self.length.as_millis())
    }
}

/// Measures systems with one volume, except Ceph.
pub(super) fn table(systems: &mut [System], pauses: &[Pause], run: &Run) -> anyhow::Result<String> {
    let mut sides = Side::all(systems);
    sides.retain(|side| {
        side.frontend == Frontend::Nbd && !matches!(systems[side.system], System::Ceph { .. })
    });
    // Within one chunk, all writes meet the same copyset, so that its pause is the client's.
    let span = run.span.min(CHUNK_BYTES.into());

    let mut text = report::head("| workload | system | p50 µs | mean µs | appends |");
    for pause in pauses {
        eprintln!("measuring {}", pause.name());
        let length = Length::Paused { requests: pause.writes, pause: pause.length };
        let mut all = vec![Series::default(); sides.len()];
        let mut appends = vec![Vec::new(); sides.len()];

        for at in report::turns(run.rounds, sides.len()) {
            let system = sides[at].prepare(systems)?;
            let before = system.replication()?;
            let figures = system.run(&LONE_WRITES, span, length)?;

            // Some appends follow the last write's answer.
            std::thread::sleep(pause.length);
            if let Some((before, after)) = before.zip(system.replication()?) {
                appends[at].push((after.appends - before.appends) / figures.requests);
            }
            all[at].push(figures, 0.0);
        }

        for ((side, series), appends) in sides.iter().zip(&all).zip(&appends) {
            let appends =
                if appends.is_empty() { String::new() } else { format!("{:.1}", median(appends)) };
            let (p50, mean) = (median(&series.p50_us), median(&series.mean_us));
            writeln!(
                text,
                "| {} | {} | {p50:.0} | {mean:.0} | {appends} |",
                pause.name(),
                side.name
            )?;
        }
    }
    Ok(text)
}
