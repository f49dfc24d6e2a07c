//! Metrics of volumes that have limits: what they are, and what was held back because of them.
//!
//! Used by [`volumes`](super). Volumes that never had limits are left out.

use super::{OTHERS, Volumes};
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::{Registry, Unit};
use spline_types::VolumeLimits;
use spline_types::lock::Mutex;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// What is counted for one volume.
#[derive(Debug, Default)]
pub(super) struct LimitCounters {
    /// Requests that were held back, and for how many nanoseconds together.
    held: AtomicU64,
    held_nanos: AtomicU64,
    limits: Mutex<Option<watch::Receiver<VolumeLimits>>>,
}

impl LimitCounters {
    pub(super) fn held(&self, time: Duration) {
        self.held.fetch_add(1, Ordering::Relaxed);
        self.held_nanos.fetch_add(time.as_nanos() as u64, Ordering::Relaxed);
    }

    pub(super) fn count(&self) -> u64 {
        self.held.load(Ordering::Relaxed)
    }

    pub(super) fn follow(&self, limits: watch::Receiver<VolumeLimits>) {
        *self.limits.lock() = Some(limits);
    }

    fn limits(&self) -> VolumeLimits {
        self.limits.lock().as_ref().map_or(VolumeLimits::NONE, |limits| *limits.borrow())
    }
}

pub(super) fn register(volumes: &Volumes, registry: &mut Registry) {
    let shown = |what| LimitMetric { volumes: volumes.clone(), what };
    registry.register(
        "volume_held_requests",
        "Requests that had to wait because of the volume's limits",
        shown(LimitMetricKind::Held),
    );
    registry.register_with_unit(
        "volume_held",
        "Time for which they had to wait, all together",
        Unit::Seconds,
        shown(LimitMetricKind::HeldTime),
    );
    registry.register(
        "volume_iops_limit",
        "Requests per second that the volume may do",
        shown(LimitMetricKind::Iops),
    );
    registry.register_with_unit(
        "volume_bandwidth_limit",
        "Data that the volume may read and write per second",
        Unit::Bytes,
        shown(LimitMetricKind::Bandwidth),
    );
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LimitMetricKind {
    Held,
    HeldTime,
    Iops,
    Bandwidth,
}

/// One metric of all volumes.
#[derive(Debug)]
struct LimitMetric {
    volumes: Volumes,
    what: LimitMetricKind,
}

impl EncodeMetric for LimitMetric {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for (volume, counters) in self.volumes.shown() {
            let (counters, limits) = (&counters.limited, counters.limited.limits());
            let held = counters.held.load(Ordering::Relaxed);
            let labels = [("volume", volume.as_str())];
            // Volumes that are counted together have no common limits.
            let has_limits = volume != OTHERS && limits.is_limited();
            let gauge = match self.what {
                LimitMetricKind::Held | LimitMetricKind::HeldTime if held == 0 && !has_limits => {
                    continue;
                }
                LimitMetricKind::Held => {
                    let mut encoder = encoder.encode_family(&labels)?;
                    encoder.encode_counter::<NoLabelSet, _, u64>(&held, None)?;
                    continue;
                }
                LimitMetricKind::HeldTime => {
                    let time = Duration::from_nanos(counters.held_nanos.load(Ordering::Relaxed))
                        .as_secs_f64();
                    encoder
                        .encode_family(&labels)?
                        .encode_counter::<NoLabelSet, _, u64>(&time, None)?;
                    continue;
                }
                LimitMetricKind::Iops => limits.iops.map(u64::from),
                LimitMetricKind::Bandwidth => limits.bandwidth.map(|bandwidth| bandwidth.0),
            };
            if let Some(limit) = gauge.filter(|_| has_limits) {
                encoder.encode_family(&labels)?.encode_gauge(&limit)?;
            }
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        match self.what {
            LimitMetricKind::Held | LimitMetricKind::HeldTime => MetricType::Counter,
            LimitMetricKind::Iops | LimitMetricKind::Bandwidth => MetricType::Gauge,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_volumes_with_limits_are_shown() {
        let volumes = Volumes::default();
        let [limited, free] = ["a", "b"].map(|name| volumes.of(&name.parse().expect("a name")));
        let set = watch::Sender::new("iops=500 bandwidth=1M".parse().expect("limits"));
        limited.follow(set.subscribe());
        free.follow(watch::Sender::new(VolumeLimits::NONE).subscribe());
        limited.held(Duration::from_millis(1500));

        let page = || super::super::tests::page(&volumes);
        for line in [
            "volume_held_requests_total{volume=\"a\"} 1\n",
            "volume_held_seconds_total{volume=\"a\"} 1.5\n",
            "volume_iops_limit{volume=\"a\"} 500\n",
            "volume_bandwidth_limit_bytes{volume=\"a\"} 1048576\n",
        ] {
            assert!(page().contains(line), "{line} in {}", page());
        }
        let is_of_limits = |line: &str| line.contains("held") || line.contains("limit");
        assert!(
            !page().lines().any(|line| line.contains("volume=\"b\"") && is_of_limits(line)),
            "{}",
            page()
        );

        set.send_replace(VolumeLimits::NONE);
        assert!(
            !page().contains("limit{") && page().contains("held_requests_total{volume=\"a\"} 1\n")
        );
    }
}
