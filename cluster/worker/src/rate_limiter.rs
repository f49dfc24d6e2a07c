//! Limits the bytes per second that tasks copy, so that guests keep their share of disks and
//! network.
//!
//! Called by the tasks. Must not know what is copied.

use spline_types::{ByteSize, TokenBucket};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

/// Unused time that is made up for: enough to even out late timers.
const BURST: Duration = Duration::from_millis(100);

/// A rate that several tasks share. They take turns.
pub(crate) struct RateLimiter(Option<Mutex<TokenBucket>>);

impl RateLimiter {
    /// 0 means no limit.
    pub(crate) fn new(per_second: ByteSize) -> Self {
        let bucket = || TokenBucket::new(per_second.0, BURST, Instant::now().into_std());
        Self((per_second.0 > 0).then(|| Mutex::new(bucket())))
    }

    pub(crate) fn has_limit(&self) -> bool {
        self.0.is_some()
    }

    /// Waits until all earlier bytes are paid for, then counts these. A wait that is dropped costs
    /// the others nothing.
    pub(crate) async fn take(&self, bytes: u64) {
        let Some(bucket) = self.0.as_ref().filter(|_| bytes > 0) else { return };
        let mut bucket = bucket.lock().await;
        sleep_until(bucket.ready_at().into()).await;
        bucket.take(bytes, Instant::now().into_std());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn tasks_share_the_rate_and_a_cancelled_one_leaves_no_debt() {
        let (rate_limiter, begun) = (RateLimiter::new(ByteSize(1000)), Instant::now());
        futures_util::future::join_all((0..10).map(|_| rate_limiter.take(1000))).await;
        assert!(tokio::time::timeout(BURST, rate_limiter.take(1 << 30)).await.is_err());
        rate_limiter.take(1).await;
        assert_eq!((begun.elapsed() + BURST).as_secs(), 10);
    }
}
