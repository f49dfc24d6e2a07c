//! Limits how often something happens. Pure: the caller brings the time.

use std::time::{Duration, Instant};

const SECOND: Duration = Duration::from_secs(1);

/// Admits a number of events each second, all at once if there were none in the second before.
#[derive(Debug)]
pub struct RateLimit {
    cost: Duration,
    /// When all that was admitted is paid for.
    paid: Option<Instant>,
}

impl RateLimit {
    /// A limit of `events` a second, at least one.
    pub fn per_second(events: u32) -> Self {
        Self { cost: SECOND / events.max(1), paid: None }
    }

    /// Whether one more may happen now. If so, it is counted.
    pub fn admit(&mut self, now: Instant) -> bool {
        let paid = self.paid.map_or(now, |paid| paid.max(now)) + self.cost;
        let is_admitted = paid <= now + SECOND;
        if is_admitted {
            self.paid = Some(paid);
        }
        is_admitted
    }
}
