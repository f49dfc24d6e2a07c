//! How long the network takes to a peer and back. Pure.

use std::time::{Duration, Instant};

/// An older sample does not count. A link without messages gets no new one.
const VALID_FOR: Duration = Duration::from_secs(5);

/// That of one connection.
#[derive(Default)]
pub(super) struct RoundTrip {
    /// The last sample, and when it was taken.
    last: Option<(Duration, Instant)>,
    /// The kernel tells none, as over RDMA. The fastest recent answer stands in for it.
    is_unmeasured: bool,
    /// The fastest answer of the period before `last`, or 0 if there was none. So one slow answer
    /// does not count.
    earlier: Duration,
}

impl RoundTrip {
    /// Takes the kernel's smoothed time, in which the peer's process has no part.
    pub(super) fn sample(&mut self, time: Option<Duration>, now: Instant) {
        self.is_unmeasured = time.is_none();
        self.last = time.map(|time| (time, now)).or(self.last);
    }

    /// Notes how long an answer took. The network was no slower than that, even if the kernel's
    /// time still shows that a machine was suspended.
    pub(super) fn note_answer(&mut self, took: Duration, now: Instant) {
        self.last = match self.last {
            Some((time, at)) if !self.is_unmeasured || now < at + VALID_FOR => {
                Some((time.min(took), at))
            }
            expired => {
                let recent = expired.filter(|(_, at)| now < *at + 2 * VALID_FOR);
                self.earlier = recent.map_or(Duration::ZERO, |(time, _)| time);
                self.is_unmeasured.then_some((took, now))
            }
        };
    }

    /// 0 if it is not known.
    pub(super) fn get(&self, now: Instant) -> Duration {
        let valid = self.last.filter(|(_, at)| now < *at + VALID_FOR);
        let time = valid.map_or(Duration::ZERO, |(time, _)| time);
        if self.is_unmeasured { time.min(self.earlier) } else { time }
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
        round_trip.note_answer(900 * MS, now);
        assert_eq!(round_trip.get(now + VALID_FOR - MS), 300 * MS);
        assert_eq!(round_trip.get(now + VALID_FOR), Duration::ZERO);

        round_trip.note_answer(MS, now);
        assert_eq!(round_trip.get(now), MS);
    }

    #[test]
    fn without_the_kernel_the_fastest_recent_answer_counts() {
        let (mut round_trip, now) = (RoundTrip::default(), Instant::now());
        round_trip.sample(None, now);
        round_trip.note_answer(300 * MS, now);
        assert_eq!(round_trip.get(now), Duration::ZERO, "a new link has no time yet");
        round_trip.note_answer(MS, now);

        round_trip.note_answer(300 * MS, now + VALID_FOR);
        assert_eq!(round_trip.get(now + VALID_FOR), MS, "one slow answer says nothing");

        round_trip.note_answer(300 * MS, now + 2 * VALID_FOR);
        assert_eq!(round_trip.get(now + 2 * VALID_FOR), 300 * MS);
    }
}
