//! Finds the last error in the log of a nebd that does not serve, as one sentence.
//!
//! Called while waiting for a nebd. Pure, except that it reads the log. Must not know why a nebd
//! may end.

use spline_atomic_file::links;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// How much of the log's end is read, bytes: far more than an error with all its causes.
const TAIL_BYTES: u64 = 16 << 10;

/// Returns the error that was written to the log at `path` after its first `start` bytes; empty if
/// there is none.
pub(crate) fn of(path: &Path, start: u64) -> String {
    sentence(&tail(path, start))
}

/// The end of a log, without its first `start` bytes; empty if it can not be read.
pub(crate) fn tail(path: &Path, start: u64) -> String {
    let Ok(log) = links::open(File::options().read(true), path) else { return String::new() };
    let length = log.metadata().map_or(0, |file| file.len());
    let start = start.max(length.saturating_sub(TAIL_BYTES));
    let mut bytes = vec![0; usize::try_from(length.saturating_sub(start)).unwrap_or(0)];
    match log.read_exact_at(&mut bytes, start) {
        Ok(()) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(_) => String::new(),
    }
}

/// Returns the error with which a process ended, followed by its causes, or else the message of the
/// last line.
fn sentence(log: &str) -> String {
    let mut lines = log.lines().skip_while(|line| !line.starts_with("Error: "));
    let Some(error) = lines.next() else {
        let last = log.lines().rfind(|line| !line.trim().is_empty()).unwrap_or_default();
        return message(last).to_owned();
    };
    let causes = lines.take_while(|line| !line.starts_with("Stack backtrace:"));
    let causes = causes
        .map(|line| unnumbered(line.trim()))
        .filter(|line| !line.is_empty() && *line != "Caused by:");
    let parts: Vec<&str> =
        std::iter::once(error.trim_start_matches("Error: ")).chain(causes).collect();
    parts.join(": ")
}

/// A line of the log without its time, level and origin: `2026-01-01T00:00:00Z INFO
/// spline_nebd::backend::link: message`.
fn message(line: &str) -> &str {
    let is_logged = line
        .split_whitespace()
        .nth(1)
        .is_some_and(|level| ["ERROR", "WARN", "INFO", "DEBUG", "TRACE"].contains(&level));
    match line.split_once(": ") {
        Some((_, message)) if is_logged => message,
        _ => line,
    }
}

/// A cause without its number: `0: message`.
fn unnumbered(cause: &str) -> &str {
    match cause.split_once(": ") {
        Some((number, rest)) if number.bytes().all(|byte| byte.is_ascii_digit()) => rest,
        _ => cause,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_one_sentence_whatever_stands_behind_it() {
        let info = "2026-12-18T05:53:29.910576Z  INFO spline_process::logs: started \
                    process=\"nebd\" pid=1\n";
        let error =
            "Error: take the file: path=/a\n\nCaused by:\n    0: it is taken\n    1: really\n";
        let trace = "\nStack backtrace:\n   0: anyhow::kind\n             at /root/x.rs:10:14\n";
        for log in [format!("{info}{error}{trace}"), format!("{info}{error}")] {
            assert_eq!(sentence(&log), "take the file: path=/a: it is taken: really");
        }
        let single = "Error: no such volume: volume=a\n\nCaused by:\n    none there\n";
        assert_eq!(sentence(single), "no such volume: volume=a: none there");
        assert_eq!(sentence(info), "started process=\"nebd\" pid=1");
        assert_eq!(
            sentence("spline-nebd: no such user: user=x\n\n"),
            "spline-nebd: no such user: user=x"
        );
        assert_eq!(sentence(""), "");
    }

    #[test]
    fn what_an_earlier_process_said_is_left_out() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("log");
        assert_eq!(of(&path, 0), "");
        std::fs::write(&path, "Error: old\nError: new\n").expect("writes");
        assert_eq!(of(&path, 11), "new");
        assert_eq!(of(&path, 22), "");
    }
}
