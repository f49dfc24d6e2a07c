//! Lets something happen only so often. Pure.

use std::time::{Duration, Instant};

/// A count that is renewed in each period.
#[derive(Debug)]
pub(crate) struct RateLimit {
    most: u32,
    period: Duration,
    since: Instant,
    used: u32,
}

impl RateLimit {
    pub(crate) fn new((most, period): (u32, Duration), now: Instant) -> Self {
        Self { most, period, since: now, used: 0 }
    }

    /// Returns whether one was left.
    pub(crate) fn take(&mut self, now: Instant) -> bool {
        if now.duration_since(self.since) >= self.period {
            (self.since, self.used) = (now, 0);
        }
        self.used = self.used.saturating_add(1);
        self.used <= self.most
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_period_has_its_count() {
        let start = Instant::now();
        let mut ration = RateLimit::new((2, Duration::from_secs(10)), start);
        let taken =
            [0, 1, 9, 10, 11, 12].map(|second| ration.take(start + Duration::from_secs(second)));
        assert_eq!(taken, [true, true, false, true, true, false]);
    }
}
