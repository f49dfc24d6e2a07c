//! Decides which entries stay in memory: the newest ones, up to a number of bytes.
//!
//! Called by the log's state. Knows the order of appends but not the entries, which are in the
//! cells.

use std::collections::VecDeque;

use crate::vocabulary::GroupId;

/// Lines of entries that are gone are removed once there are this many more lines than twice the
/// cached entries.
const SLACK: usize = 1024;

/// One line per cached entry. The entry is still cached if its cell has this stamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Line {
    pub(super) group: GroupId,
    pub(super) index: u64,
    pub(super) stamp: u64,
}

/// The list of cached entries, oldest first.
#[derive(Debug, Default)]
pub(super) struct TailCache {
    lines: VecDeque<Line>,
    bytes: u64,
    limit: u64,
    clean_at: usize,
}

impl TailCache {
    pub(super) fn new(limit: u64) -> TailCache {
        TailCache { limit, clean_at: SLACK, ..TailCache::default() }
    }

    pub(super) fn add(&mut self, line: Line, cost: u64) {
        self.lines.push_back(line);
        self.bytes += cost;
    }

    /// Entries have left the cache.
    pub(super) fn subtract(&mut self, cost: u64) {
        self.bytes -= cost;
    }

    /// Evicts the oldest entries until the cache is within its limit. `evict` removes an entry and
    /// returns its cost: 0 if the entry is gone already, or `None` if it is not on disk yet and
    /// must stay.
    pub(super) fn shrink(&mut self, mut evict: impl FnMut(Line) -> Option<u64>) {
        while self.bytes > self.limit
            && let Some(line) = self.lines.front()
            && let Some(cost) = evict(*line)
        {
            self.bytes -= cost;
            self.lines.pop_front();
        }
    }

    /// Removes the lines of entries that are gone. Does so only from time to time.
    pub(super) fn clean(&mut self, mut is_cached: impl FnMut(Line) -> bool) {
        if self.lines.len() >= self.clean_at {
            self.lines.retain(|line| is_cached(*line));
            self.clean_at = self.lines.len() * 2 + SLACK;
        }
    }
}
