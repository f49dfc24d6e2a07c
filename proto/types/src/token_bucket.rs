//! A token bucket. Pure: its callers say what time it is.

use std::time::{Duration, Instant};

/// Limits how much is taken per second. It counts in time: whatever is taken is paid with the time
/// in which the rate allows as much.
///
/// Something may be taken as soon as everything before it is paid, however large it is. So large
/// requests are never stuck, and the average is exact.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TokenBucket {
    per_second: u64,
    /// Unused time is kept for this long.
    burst: Duration,
    paid_until: Instant,
}

impl TokenBucket {
    /// A full bucket. `per_second` must not be 0.
    pub fn new(per_second: u64, burst: Duration, now: Instant) -> Self {
        Self { per_second, burst, paid_until: earlier(now, burst) }
    }

    /// When something may be taken. It may be now if this is not in the future.
    pub const fn ready_at(&self) -> Instant {
        self.paid_until
    }

    /// Takes `amount`.
    pub fn take(&mut self, amount: u64, now: Instant) {
        self.paid_until = self.paid_until.max(earlier(now, self.burst)) + self.time_of(amount);
    }

    /// The time in which the rate allows `amount`.
    pub fn time_of(&self, amount: u64) -> Duration {
        let nanos = u128::from(amount) * 1_000_000_000 / u128::from(self.per_second);
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }
}

fn earlier(now: Instant, by: Duration) -> Instant {
    now.checked_sub(by).unwrap_or(now)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BURST: Duration = Duration::from_millis(100);

    /// How much is taken in parts of `amount` by somebody who looks every `period` for `time`.
    fn taken(
        bucket: &mut TokenBucket,
        amount: u64,
        start: Instant,
        period: Duration,
        time: Duration,
    ) -> u64 {
        let (mut now, mut taken) = (start, 0);
        while now < start + time {
            while bucket.ready_at() <= now {
                bucket.take(amount, now);
                taken += amount;
            }
            now += period;
        }
        taken
    }

    #[test]
    fn the_rate_is_kept_however_late_the_timers_are() {
        let start = Instant::now();
        for period in [10, 1_000, 7_000, 90_000].map(Duration::from_micros) {
            let mut bucket = TokenBucket::new(500, BURST, start);
            let count = taken(&mut bucket, 1, start, period, Duration::from_secs(10));
            // Ten seconds, the burst at the start, and what the last look may have missed.
            assert!((5000..=5051).contains(&count), "period={period:?} count={count}");
        }
    }

    #[test]
    fn requests_larger_than_the_bucket_pass_and_are_paid_later() {
        let (start, mib) = (Instant::now(), 1 << 20);
        let mut bucket = TokenBucket::new(10 * mib, BURST, start);
        let bytes =
            taken(&mut bucket, 32 * mib, start, Duration::from_millis(1), Duration::from_secs(32));
        assert_eq!(bytes, 320 * mib + 32 * mib, "the last one is not paid yet");
    }

    #[test]
    fn idle_time_is_kept_as_long_as_the_burst() {
        let start = Instant::now();
        let mut bucket = TokenBucket::new(100, Duration::from_secs(2), start);
        let at_once =
            |bucket: &mut TokenBucket, now| taken(bucket, 1, now, BURST, Duration::from_nanos(1));
        assert_eq!(at_once(&mut bucket, start), 201, "it begins full");
        assert_eq!(at_once(&mut bucket, start), 0);
        assert_eq!(at_once(&mut bucket, start + Duration::from_secs(1)), 100);
        assert_eq!(at_once(&mut bucket, start + Duration::from_secs(60)), 201);
    }
}
