//! How long the network takes to a peer and back. Pure.

use std::time::{Duration, Instant};

/// An older sample does not count. A link without messages gets no new one.
const VALID_FOR: Duration = Duration::from_secs(5);

/// The last sample of one connection, and when it was taken.
#[derive(Default)]
pub(super) struct RoundTrip(Option<(Duration, Instant)>);

impl RoundTrip {
    /// Takes the kernel's smoothed time, in which the peer's process has no part.
    pub(super) fn sample(&mut self, time: Option<Duration>, now: Instant) {
        self.0 = time.map(|time| (time, now));
    }

    /// Notes how long an answer took. The network was no slower than that, even if the kernel's
    /// time still shows that a machine was suspended.
    pub(super) fn note_answer(&mut self, took: Duration) {
        self.0 = self.0.map(|(time, at)| (time.min(took), at));
    }

    /// 0 if it is not known.
    pub(super) fn get(&self, now: Instant) -> Duration {
        self.0.filter(|(_, at)| now < *at + VALID_FOR).map_or(Duration::ZERO, |(time, _)| time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn a_sample_expires_and_only_a_faster_answer_changes_it() {
        let (mut round_trip, now) = (RoundTrip::default(), Instant::now());
        round_trip.sample(Some(300 * MS), now);
        round_trip.note_answer(900 * MS);
        assert_eq!(round_trip.get(now + VALID_FOR - MS), 300 * MS);
        assert_eq!(round_trip.get(now + VALID_FOR), Duration::ZERO);

        round_trip.note_answer(MS);
        assert_eq!(round_trip.get(now), MS);
    }
}
