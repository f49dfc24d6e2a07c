//! A leader that a gateway does not reach, or whose tables hang, should let another server lead.
//! But each change of the leader costs all callers a pause.
//!
//! These timers decide when it is due. They have no side effects: callers pass the time.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

/// A leader hands over if it has applied nothing for so long although it could. Raft notices a log
/// that hangs sooner.
const STUCK_AFTER: Duration = Duration::from_secs(2);
/// A leader hands over for a gateway only after so long. The time doubles with each such hand-over,
/// in case no server is reached by all.
const LEADS_AT_LEAST: RangeInclusive<Duration> = Duration::from_secs(10)..=Duration::from_secs(600);

/// How long this server leads before it hands over for a gateway.
pub(super) struct Backoff {
    leads_since: Instant,
    at_least: Duration,
}

impl Backoff {
    pub(super) fn new(now: Instant) -> Self {
        Self { leads_since: now, at_least: *LEADS_AT_LEAST.start() }
    }

    /// Notes that this server does not lead.
    pub(super) fn note_following(&mut self, now: Instant) {
        self.leads_since = now;
    }

    /// Whether it has led for long enough.
    pub(super) fn is_over(&self, now: Instant) -> bool {
        now.duration_since(self.leads_since) >= self.at_least
    }

    /// Doubles the time, or makes it the shortest again if this server has led for long.
    pub(super) fn note_handed_over(&mut self, now: Instant) {
        let (shortest, longest) = LEADS_AT_LEAST.into_inner();
        let is_relapse = now.duration_since(self.leads_since) < 2 * longest;
        self.at_least = if is_relapse { (2 * self.at_least).min(longest) } else { shortest };
        self.leads_since = now;
    }
}

/// Notices that this server applies nothing although it could.
pub(super) struct StallDetector {
    applied: Option<u64>,
    since: Instant,
}

impl StallDetector {
    pub(super) fn new(now: Instant) -> Self {
        Self { applied: None, since: now }
    }

    /// Notes the last applied index. Returns whether it has stood still for too long.
    pub(super) fn observe(
        &mut self,
        applied: Option<u64>,
        could_apply: bool,
        now: Instant,
    ) -> bool {
        if !could_apply || applied != self.applied {
            *self = Self { applied, since: now };
        }
        now.duration_since(self.since) >= STUCK_AFTER
    }

    /// Begins the wait anew.
    pub(super) fn restart(&mut self, now: Instant) {
        self.since = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn the_backoff_doubles_up_to_its_limit_and_ends_after_a_long_lead() {
        let mut now = Instant::now();
        let mut backoff = Backoff::new(now);
        for seconds in [10, 20, 40, 80, 160, 320, 600, 600] {
            assert!(!backoff.is_over(now + (seconds - 1) * SECOND), "{seconds}");
            now += seconds * SECOND;
            assert!(backoff.is_over(now), "{seconds}");
            backoff.note_handed_over(now);
        }

        now += 1200 * SECOND;
        backoff.note_handed_over(now);
        assert!(backoff.is_over(now + 10 * SECOND));
    }

    #[test]
    fn the_time_as_a_follower_does_not_count() {
        let start = Instant::now();
        let mut backoff = Backoff::new(start);
        backoff.note_following(start + 100 * SECOND);
        assert!(!backoff.is_over(start + 109 * SECOND));
        assert!(backoff.is_over(start + 110 * SECOND));
    }

    #[test]
    fn only_a_leader_that_could_apply_and_does_not_is_stalled() {
        let start = Instant::now();
        let mut stall = StallDetector::new(start);
        for (second, applied, could_apply, is_stalled) in [
            (0, 1, true, false),
            (5, 1, false, false),
            (6, 1, true, false),
            (7, 1, true, true),
            (8, 2, true, false),
        ] {
            let now = start + second * SECOND;
            assert_eq!(stall.observe(Some(applied), could_apply, now), is_stalled, "{second}");
        }
    }
}
