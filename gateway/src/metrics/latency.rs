//! A latency histogram without a lock, because every request of every link is counted here.
//!
//! Called by [`Metrics`](super::Metrics). Has the same buckets as all latencies of Spline
//! ([`latency_histogram`]: 10 µs to 10 s).

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::histogram::exponential_buckets_range;
use prometheus_client::metrics::{MetricType, TypedMetric};
use spline_link::loan_counters::{LATENCIES, OpCounters};
use spline_types::BlockOp;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Upper bounds: steps by a factor of about 2.15 from 10 µs to 10 s.
const BOUNDS: usize = 19;

/// Latencies of one operation. Clones share one histogram.
#[derive(Clone, Debug)]
pub(super) struct Latency(Arc<Buckets>);

#[derive(Debug)]
struct Buckets {
    /// Upper bounds in nanoseconds, ascending.
    bounds: [u64; BOUNDS],
    /// Latencies up to each bound and above the one before. The last number counts those above all
    /// bounds.
    counts: [AtomicU64; LATENCIES],
    /// Sum in nanoseconds, enough for five centuries.
    sum: AtomicU64,
}

impl Default for Latency {
    fn default() -> Self {
        let mut seconds = exponential_buckets_range(10e-6, 10.0, BOUNDS as u16);
        let bounds = std::array::from_fn(|_| (seconds.next().unwrap_or(f64::MAX) * 1e9) as u64);
        let counts = std::array::from_fn(|_| AtomicU64::new(0));
        Self(Arc::new(Buckets { bounds, counts, sum: AtomicU64::new(0) }))
    }
}

impl Latency {
    /// Counts one latency.
    pub(super) fn observe(&self, took: Duration) {
        let nanoseconds = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        let index = self.0.bounds.partition_point(|bound| *bound < nanoseconds);
        self.0.counts[index].fetch_add(1, Ordering::Relaxed);
        self.0.sum.fetch_add(nanoseconds, Ordering::Relaxed);
    }

    /// Adds the counters of a nebd.
    pub(super) fn add(&self, counts: &OpCounters) {
        for (ours, more) in self.0.counts.iter().zip(counts.latencies) {
            ours.fetch_add(more.into(), Ordering::Relaxed);
        }
        self.0.sum.fetch_add(counts.nanoseconds, Ordering::Relaxed);
    }

    /// The number of latencies in each class.
    pub(super) fn counts(&self) -> [u64; LATENCIES] {
        self.0.counts.each_ref().map(|count| count.load(Ordering::Relaxed))
    }

    /// The sum of all latencies.
    pub(super) fn nanoseconds(&self) -> u64 {
        self.0.sum.load(Ordering::Relaxed)
    }

    /// Whether nothing was counted.
    pub(super) fn is_empty(&self) -> bool {
        self.0.counts.iter().all(|count| count.load(Ordering::Relaxed) == 0)
    }
}

impl EncodeMetric for Latency {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let bounds = self.0.bounds.iter().map(|bound| *bound as f64 / 1e9).chain([f64::INFINITY]);
        let counts = self.0.counts.iter().map(|count| count.load(Ordering::Relaxed));
        let buckets: Vec<(f64, u64)> = bounds.zip(counts).collect();
        // The sum of the buckets, not a count of its own: what is shown agrees with itself.
        let count = buckets.iter().map(|(_, count)| count).sum();
        let sum = self.0.sum.load(Ordering::Relaxed) as f64 / 1e9;
        encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        Self::TYPE
    }
}

/// Shows how many latencies each operation has, so that requests need no counter of their own.
#[derive(Clone, Debug)]
pub(super) struct Requests(pub(super) [Latency; BlockOp::ALL.len()]);

impl EncodeMetric for Requests {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for (op, latency) in BlockOp::ALL.iter().zip(&self.0) {
            let count: u64 = latency.counts().iter().sum();
            encoder
                .encode_family(&[("op", op.name())])?
                .encode_counter::<NoLabelSet, _, u64>(&count, None)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Counter
    }
}

impl TypedMetric for Latency {
    const TYPE: MetricType = MetricType::Histogram;
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus_client::encoding::text::encode;
    use prometheus_client::registry::Registry;

    #[test]
    fn a_nebd_counts_by_the_same_bounds() {
        let ours = Latency::default().0.bounds;
        let theirs = spline_link::loan_counters::LATENCY_BOUNDS;
        assert!(
            ours.iter().zip(theirs).all(|(ours, theirs)| ours.abs_diff(theirs) <= 1),
            "{ours:?}"
        );
    }

    /// Encodes in the same way as the library's histogram, which has a lock.
    #[test]
    fn what_is_shown_is_what_the_locked_one_shows() {
        let (ours, theirs) = (Latency::default(), spline_process::metrics::latency_histogram());
        for micros in [0, 1, 9, 10, 11, 21, 22, 1_000, 999_999, 10_000_000, 10_000_001, 60_000_000]
        {
            ours.observe(Duration::from_micros(micros));
            theirs.observe(Duration::from_micros(micros).as_secs_f64());
        }

        let shown = |register: &dyn Fn(&mut Registry)| {
            let (mut registry, mut text) = (Registry::default(), String::new());
            register(&mut registry);
            encode(&mut text, &registry).expect("encodes");
            let lines = text.lines().filter(|line| !line.contains("_sum"));
            // Bounds are whole nanoseconds here.
            lines
                .map(|line| line.rsplit(' ').next().unwrap_or_default().to_owned())
                .collect::<Vec<_>>()
        };

        let mut text = String::new();
        let mut registry = Registry::default();
        registry.register("latency", "it", ours.clone());
        encode(&mut text, &registry).expect("encodes");
        // Prometheus computes no quantile without it.
        assert!(text.contains("le=\"+Inf\"} 12\n"), "{text}");

        let ours_shown = shown(&|registry| registry.register("latency", "it", ours.clone()));
        assert_eq!(
            ours_shown,
            shown(&|registry| registry.register("latency", "it", theirs.clone()))
        );
        assert!(ours_shown.contains(&"12".to_owned()), "{ours_shown:?}");
        assert_eq!(ours.0.sum.load(Ordering::Relaxed), 81_001_074_000);
    }
}
