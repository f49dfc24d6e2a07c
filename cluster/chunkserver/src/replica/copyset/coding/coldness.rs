//! Which index a replica had applied some time ago. The state machine knows the index of each
//! piece's last change, so data is cold if that is no later. Pure.
//!
//! The clock is monotonic, so no step of the date matters. A restart begins the wait again.

use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// Samples within the time after which data is cold. Data may be coded one interval late.
const SAMPLES: u32 = 16;

#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    applied: u64,
}

#[derive(Default)]
pub(super) struct Coldness {
    /// The oldest first.
    samples: VecDeque<Sample>,
    /// The first look at the present index.
    last_change: Option<Sample>,
}

impl Coldness {
    /// Notes the applied index. Data is cold `after` this time, if it is coded at all.
    pub(super) fn note_applied(&mut self, applied: u64, after: Option<Duration>, now: Instant) {
        let sample = Sample { at: now, applied };
        if self.last_change.is_none_or(|last| last.applied != applied) {
            self.last_change = Some(sample);
        }

        let Some(after) = after else { return };
        if self.samples.back().is_none_or(|last| now - last.at >= after / SAMPLES) {
            self.samples.push_back(sample);
        }
        while self.samples.get(1).is_some_and(|second| now - second.at >= after) {
            self.samples.pop_front();
        }
    }

    /// The newest index that is known to have been applied `after` ago.
    pub(super) fn index(&self, after: Duration, now: Instant) -> Option<u64> {
        self.samples.iter().rfind(|sample| now - sample.at >= after).map(|sample| sample.applied)
    }

    /// For how long no entry has been applied.
    pub(super) fn idle_for(&self, now: Instant) -> Duration {
        self.last_change.map_or(Duration::ZERO, |last| now - last.at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_cold_before_its_time_and_few_samples_are_kept() {
        let (start, after) = (Instant::now(), Duration::from_secs(160));
        let mut coldness = Coldness::default();
        for second in 0..1000 {
            let now = start + Duration::from_secs(second);
            coldness.note_applied(second, Some(after), now);
            assert_eq!(coldness.index(after, now), second.checked_sub(160).map(|it| it / 10 * 10));
            assert!(coldness.samples.len() <= SAMPLES as usize + 2);
        }
    }
}
