//! The time that rebuilds and drains still take: the bytes left, by the speed of the last minute.
//!
//! Called by [`crate::ops::chunkservers`], which passes the time. Has no side effects.

use spline_types::ChunkserverId;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

/// The speed is that of this time.
const WINDOW: Duration = Duration::from_secs(60);
/// Over less time, the speed would only tell when the reports happened to come.
const WINDOW_MIN: Duration = Duration::from_secs(3);

/// What replicas are copied for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Goal {
    /// All copysets have their replicas again.
    Rebuild,
    /// This chunkserver is empty.
    Drain(ChunkserverId),
}

/// The bytes that were left for each goal during the last minute.
#[derive(Debug, Default)]
pub(crate) struct Speeds(BTreeMap<Goal, VecDeque<(Instant, u64)>>);

impl Speeds {
    /// Notes what is left now. Other goals are reached or given up.
    pub(crate) fn note(&mut self, left: &BTreeMap<Goal, u64>, now: Instant) {
        self.0.retain(|goal, _| left.contains_key(goal));
        for (goal, bytes) in left {
            let samples = self.0.entry(*goal).or_default();
            samples.retain(|(at, _)| now.saturating_duration_since(*at) <= WINDOW);
            samples.push_back((now, *bytes));
            // The wait before the first copy says nothing of its speed.
            if samples.iter().is_sorted_by_key(|(_, bytes)| bytes) {
                samples.drain(..samples.len() - 1);
            }
        }
    }

    /// The time that `bytes` take; `None` if nothing was copied lately, or it is too early to tell.
    pub(crate) fn time_for(&self, goal: Goal, bytes: u64) -> Option<Duration> {
        let samples = self.0.get(&goal)?;
        let span = samples.back()?.0.saturating_duration_since(samples.front()?.0);
        // A rise is further work, such as another lost disk, and does not undo what was copied.
        let copied: f64 = samples
            .iter()
            .zip(samples.iter().skip(1))
            .map(|(old, new)| old.1.saturating_sub(new.1) as f64)
            .sum();
        let seconds = (span >= WINDOW_MIN && copied > 0.0)
            .then(|| span.as_secs_f64() * bytes as f64 / copied)?;
        Duration::try_from_secs_f64(seconds.ceil()).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_minute_counts() {
        let (mut speeds, start) = (Speeds::default(), Instant::now());
        let mut left = |second, bytes| {
            speeds.note(&[(Goal::Rebuild, bytes)].into(), start + Duration::from_secs(second));
            speeds.time_for(Goal::Rebuild, bytes).map(|time| time.as_secs())
        };
        assert_eq!((left(0, 1000), left(1, 990)), (None, None));
        assert_eq!(left(10, 900), Some(90));
        assert_eq!(left(20, 2000), Some(400), "another disk is lost");
        assert_eq!(left(80, 1940), Some(1940));
        assert_eq!(left(140, 1940), None, "it stands still");
        assert_eq!((left(170, 1940), left(180, 970)), (None, Some(10)), "the wait does not count");
    }
}
