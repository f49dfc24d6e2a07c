//! How long the log's syncs take, including one that has not ended. A histogram learns nothing of a
//! disk that hangs.
//!
//! Written by the committer once for each batch. Read by the metrics page and by the owner of the
//! log.

use super::LogSpaceNeeds;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use spline_types::lock::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The syncs of a period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Syncs {
    /// How many have ended.
    pub count: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Their time, all together.
    pub time: Duration,
    /// The time of the slowest.
    pub slowest: Duration,
    /// When the one began that has not ended.
    pub running_since: Option<Instant>,
}

/// Times syncs. As a metric it is the age of the running one.
#[derive(Clone, Debug, Default)]
pub(super) struct SyncTimer(Arc<Mutex<Syncs>>);

impl SyncTimer {
    /// Runs `sync`, which writes `bytes`. Returns its result and its time.
    pub(super) async fn time<T>(
        &self,
        bytes: usize,
        sync: impl Future<Output = T>,
    ) -> (T, Duration) {
        let started = Instant::now();
        self.0.lock().running_since = Some(started);
        let result = sync.await;
        let took = started.elapsed();
        let mut syncs = self.0.lock();
        syncs.running_since = None;
        syncs.count += 1;
        syncs.bytes += bytes as u64;
        syncs.time += took;
        syncs.slowest = syncs.slowest.max(took);
        (result, took)
    }

    fn take(&self) -> Syncs {
        let mut syncs = self.0.lock();
        let next = Syncs { running_since: syncs.running_since, ..Syncs::default() };
        std::mem::replace(&mut syncs, next)
    }
}

impl LogSpaceNeeds {
    /// Returns the log's syncs since the previous call. Does not wait for the disk.
    pub fn take_syncs(&self) -> Syncs {
        self.0.metrics.syncs.take()
    }
}

impl EncodeMetric for SyncTimer {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> std::fmt::Result {
        let since = self.0.lock().running_since;
        encoder.encode_gauge(&since.map_or(0.0, |since| since.elapsed().as_secs_f64()))
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Gauge
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_sync_is_seen_while_it_runs_and_counted_once() {
        let timer = SyncTimer::default();
        let (meanwhile, took) = timer.time(512, async { [timer.take(), timer.take()] }).await;
        assert!(meanwhile.iter().all(|syncs| syncs.count == 0 && syncs.running_since.is_some()));
        assert_eq!(
            timer.take(),
            Syncs { count: 1, bytes: 512, time: took, slowest: took, running_since: None }
        );
        assert_eq!(timer.take(), Syncs::default());
    }
}
