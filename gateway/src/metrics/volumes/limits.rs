//! Metrics of volumes that have limits: what they are, and what was held back because of them.
//!
//! Used by [`volumes`](super). Volumes that never had limits are left out.

use super::{Counters, OTHERS, Volumes};
use prometheus_client::encoding::{MetricEncoder, NoLabelSet};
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

    fn limits(&self, volume: &str) -> VolumeLimits {
        let limits = self.limits.lock();
        // Volumes that are counted together have no common limits.
        limits.as_ref().filter(|_| volume != OTHERS).map_or(VolumeLimits::NONE, |it| *it.borrow())
    }

    fn shows_held(&self, volume: &str) -> bool {
        self.count() > 0 || self.limits(volume).is_limited()
    }
}

pub(super) fn register(volumes: &Volumes, registry: &mut Registry) {
    registry.register(
        "volume_held_requests",
        "Requests that had to wait because of the volume's limits",
        volumes.metric(MetricType::Counter, held),
    );
    registry.register_with_unit(
        "volume_held",
        "Time for which they had to wait, all together",
        Unit::Seconds,
        volumes.metric(MetricType::Counter, held_time),
    );
    registry.register(
        "volume_iops_limit",
        "Requests per second that the volume may do",
        volumes.metric(MetricType::Gauge, iops),
    );
    registry.register_with_unit(
        "volume_bandwidth_limit",
        "Data that the volume may read and write per second",
        Unit::Bytes,
        volumes.metric(MetricType::Gauge, bandwidth),
    );
}

fn held(encoder: &mut MetricEncoder<'_>, volume: &str, counters: &Counters) -> fmt::Result {
    if counters.limited.shows_held(volume) {
        let labels = [("volume", volume)];
        let held = counters.limited.count();
        encoder.encode_family(&labels)?.encode_counter::<NoLabelSet, _, u64>(&held, None)?;
    }
    Ok(())
}

fn held_time(encoder: &mut MetricEncoder<'_>, volume: &str, counters: &Counters) -> fmt::Result {
    if counters.limited.shows_held(volume) {
        let labels = [("volume", volume)];
        let time =
            Duration::from_nanos(counters.limited.held_nanos.load(Ordering::Relaxed)).as_secs_f64();
        encoder.encode_family(&labels)?.encode_counter::<NoLabelSet, _, u64>(&time, None)?;
    }
    Ok(())
}

fn iops(encoder: &mut MetricEncoder<'_>, volume: &str, counters: &Counters) -> fmt::Result {
    let Some(limit) = counters.limited.limits(volume).iops else { return Ok(()) };
    encoder.encode_family(&[("volume", volume)])?.encode_gauge(&u64::from(limit))
}

fn bandwidth(encoder: &mut MetricEncoder<'_>, volume: &str, counters: &Counters) -> fmt::Result {
    let Some(limit) = counters.limited.limits(volume).bandwidth else { return Ok(()) };
    encoder.encode_family(&[("volume", volume)])?.encode_gauge(&limit.0)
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
