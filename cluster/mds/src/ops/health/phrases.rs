//! Phrases of the warnings.

use crate::condition::named;
use spline_types::ChunkserverId;
use std::collections::BTreeSet;
use std::time::Duration;

/// Most chunkservers or volumes that one warning names.
pub(super) const NAMED_MAX: usize = 8;
/// Most lines of one kind of warning, so that the status fits on a screen.
pub(super) const LINES_MAX: usize = 4;

/// `chunkserver 1`, or `chunkservers 1, 2 and 3 more`.
pub(super) fn names(ids: &BTreeSet<ChunkserverId>) -> String {
    let plural = if ids.len() == 1 { "" } else { "s" };
    format!("chunkserver{plural} {}", named(&Vec::from_iter(ids)))
}

pub(super) fn are(ids: &BTreeSet<ChunkserverId>) -> String {
    format!("{} {}", names(ids), if ids.len() == 1 { "is" } else { "are" })
}

pub(super) fn have(ids: &BTreeSet<ChunkserverId>) -> String {
    format!("{} {}", names(ids), if ids.len() == 1 { "has" } else { "have" })
}

/// `50 s`, `12 min`, `5 h` or `3 days`.
pub(super) fn span(time: Duration) -> String {
    match time.as_secs() {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

pub(super) fn and_more(text: &str, more: usize) -> String {
    if more == 0 { text.to_owned() } else { format!("{text}, and {more} more") }
}
