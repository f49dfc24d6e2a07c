//! Shows on standard error how far a long command is, and lets Ctrl-C end it in good order.
//!
//! Called by commands that wait or copy. Must not know what they do.

use crate::ui::output::Output;
use anyhow::Context;
use spline_process::signals::Stop;
use spline_types::{ByteSize, duration};
use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt;

/// Time between two reports, and before the first: short commands show none.
const REPORT_EVERY: Duration = Duration::from_millis(500);
/// Takes a terminal to the start of the line, and clears that.
const CLEAR_LINE: &str = "\r\x1b[K";

/// Whether to show progress. Without these flags it is shown on a terminal, unless the output is
/// JSON.
#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub(crate) struct ProgressFlags {
    /// Report progress on standard error even if that is no terminal, line by line; with --json as
    /// JSON
    #[arg(long, conflicts_with = "no_progress")]
    pub(crate) progress: bool,
    /// Do not show progress
    #[arg(long)]
    pub(crate) no_progress: bool,
}

/// What is counted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Unit {
    /// Bytes.
    Bytes,
    /// Things of this name, such as "copysets".
    Things(&'static str),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Style {
    Silent,
    InPlace,
    Lines,
    Json,
}

/// The progress of one piece of work. Its line leaves the terminal when it is dropped.
#[derive(Debug)]
pub(crate) struct Progress {
    what: String,
    unit: Unit,
    style: Style,
    /// The first count that was seen, and when. A task may have begun long before.
    first: Option<(u64, Instant)>,
    due: Instant,
}

impl Progress {
    /// `what` begins each line, such as "saving vm1@a".
    pub(crate) fn new(
        what: impl Into<String>,
        unit: Unit,
        flags: ProgressFlags,
        output: Output,
    ) -> Self {
        let style = match (flags.progress, output.json) {
            _ if flags.no_progress => Style::Silent,
            (_, false) if std::io::stderr().is_terminal() => Style::InPlace,
            (true, false) => Style::Lines,
            (true, true) => Style::Json,
            (false, _) => Style::Silent,
        };
        let due = Instant::now() + if flags.progress { Duration::ZERO } else { REPORT_EVERY };
        Self { what: what.into(), unit, style, first: None, due }
    }

    /// Takes note of a new count. May be called often.
    pub(crate) fn show(&mut self, done: u64, total: Option<u64>) {
        let now = Instant::now();
        let (first, since) = *self.first.get_or_insert((done, now));
        if now < self.due {
            return;
        }
        self.due = now + REPORT_EVERY;
        let per_second = (done.saturating_sub(first) as f64 / (now - since).as_secs_f64()) as u64;
        let line = format!("{}: {}", self.what, describe(self.unit, done, total, per_second));
        tell(&match self.style {
            Style::Silent => return,
            Style::InPlace => format!("{CLEAR_LINE}{line}"),
            Style::Lines => line + "\n",
            Style::Json => {
                format!(
                    "{}\n",
                    serde_json::json!({ "progress": self.what, "done": done, "total": total })
                )
            }
        });
    }

    /// Takes its line off the terminal, so that something else can be printed.
    pub(crate) fn clear(&self) {
        if self.style == Style::InPlace {
            tell(CLEAR_LINE);
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.clear();
    }
}

fn tell(text: &str) {
    // The work goes on if nobody watches any more.
    let _ = std::io::stderr().write_all(text.as_bytes());
}

fn describe(unit: Unit, done: u64, total: Option<u64>, per_second: u64) -> String {
    let amount = |count: u64| match unit {
        Unit::Bytes => ByteSize(count).to_string(),
        Unit::Things(name) => format!("{count} {name}"),
    };
    let total = total.filter(|total| *total > 0);
    let mut parts = vec![match total {
        Some(total) => {
            format!(
                "{} % of {}",
                u128::from(done.min(total)) * 100 / u128::from(total),
                amount(total)
            )
        }
        None => amount(done),
    }];
    if unit == Unit::Bytes && per_second > 0 {
        parts.push(format!("{}/s", amount(per_second)));
        let left =
            total.map(|total| Duration::from_secs(total.saturating_sub(done).div_ceil(per_second)));
        parts.extend(left.map(|left| format!("{} left", duration::format(left))));
    }
    parts.join(", ")
}

/// Ctrl-C, SIGTERM and SIGHUP. Once this exists they no longer end the process.
#[derive(Debug)]
pub(crate) struct Interrupt(tokio::net::UnixStream);

impl Interrupt {
    /// Catches the signals.
    ///
    /// # Errors
    /// Those of the system.
    pub(crate) fn catch() -> anyhow::Result<Self> {
        let socket =
            Stop::install().and_then(Stop::into_socket).and_then(tokio::net::UnixStream::from_std);
        socket.map(Self).context("can not handle SIGTERM and SIGINT")
    }

    /// Does `work`, or drops it and returns `None` at the next signal.
    pub(crate) async fn or<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            _ = self.0.read_u8() => None,
            done = work => Some(done),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_says_what_is_known() {
        assert_eq!(
            describe(Unit::Bytes, 1 << 30, Some(4 << 30), 128 << 20),
            "25 % of 4 GiB, 128 MiB/s, 24s left"
        );
        assert_eq!(describe(Unit::Bytes, 1 << 30, None, 1 << 20), "1 GiB, 1 MiB/s");
        assert_eq!(describe(Unit::Bytes, 0, Some(0), 0), "0 B");
        assert_eq!(describe(Unit::Things("copysets"), 4, Some(3), 9), "100 % of 3 copysets");
    }
}
