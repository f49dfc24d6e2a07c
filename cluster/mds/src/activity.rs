//! Keeps the last report of each gateway and chunkserver for `spline top`, and knows whether
//! somebody watches.
//!
//! Called by [`crate::service`]. Has no side effects: callers pass the time. Everything expires
//! within seconds, so a change of leader needs no care. Must never know: what a report contains.
//! Invariant: `bounded`.

use spline_rpc::activity_reporter::{OFTEN, RARELY};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time in which every process reports, learns of a watcher, and reports again; with a margin for
/// the calls.
const ROUND: Duration = RARELY.saturating_add(OFTEN).saturating_add(Duration::from_millis(500));
/// A watcher counts for so long after its last look. `spline top` looks each second, scripts
/// perhaps every ten.
const WATCHED_FOR: Duration = Duration::from_secs(15);
/// Most processes of one kind with a report: ten times the hosts of a large cluster.
const SENDERS_MAX: usize = 10_000;

/// The last report of each sender. One that is older than [`ROUND`] does not count.
#[derive(Debug)]
pub(crate) struct Reports<K, T>(BTreeMap<K, (Instant, Arc<T>)>);

impl<K, T> Default for Reports<K, T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord, T> Reports<K, T> {
    /// Replaces the report of `sender`. That of a new sender is dropped if there are too many.
    pub(crate) fn put(&mut self, sender: K, report: T, now: Instant) {
        if !self.0.contains_key(&sender) {
            self.expire(now);
            if self.0.len() >= SENDERS_MAX {
                return;
            }
        }
        self.0.insert(sender, (now, Arc::new(report)));
    }

    /// The reports that count.
    pub(crate) fn current(&mut self, now: Instant) -> Vec<Arc<T>> {
        self.expire(now);
        self.0.values().map(|(_, report)| Arc::clone(report)).collect()
    }

    fn expire(&mut self, now: Instant) {
        self.0.retain(|_, (at, _)| now - *at <= ROUND);
    }
}

/// The first and the last of a series of looks.
#[derive(Debug, Default)]
pub(crate) struct Watchers(Option<(Instant, Instant)>);

impl Watchers {
    /// Whether somebody has looked lately.
    pub(crate) fn are_there(&self, now: Instant) -> bool {
        self.0.is_some_and(|(_, last)| now - last < WATCHED_FOR)
    }

    /// Notes a look. Returns whether all processes have had the time to report at a watcher's pace.
    pub(crate) fn look(&mut self, now: Instant) -> bool {
        let first = self.0.filter(|_| self.are_there(now)).map_or(now, |(first, _)| first);
        self.0 = Some((first, now));
        now - first >= ROUND
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_are_replaced_and_expire() {
        let (mut reports, start) = (Reports::default(), Instant::now());
        reports.put(1, "old", start);
        reports.put(2, "silent", start);
        reports.put(1, "new", start + RARELY);
        assert_eq!(reports.current(start + RARELY), ["new", "silent"].map(Arc::new));
        assert_eq!(reports.current(start + 2 * RARELY), [Arc::new("new")]);
    }

    #[test]
    fn a_watcher_who_has_left_costs_nothing_and_the_next_one_waits_again() {
        let (mut watchers, start) = (Watchers::default(), Instant::now());
        assert!(!watchers.are_there(start));
        assert!(!watchers.look(start) && watchers.are_there(start + RARELY));
        assert!(watchers.look(start + ROUND));
        let later = start + ROUND + WATCHED_FOR;
        assert!(!watchers.are_there(later) && !watchers.look(later));
    }
}
