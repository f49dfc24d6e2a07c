//! Reports what the cluster's volumes do to the metadata server, for `spline top`.
//!
//! Started by the gateway. Takes differences of the counters that the metrics have anyway. A
//! gateway without an open volume of the cluster makes no call. Must not know: links, requests.

use crate::metrics::Metrics;
use crate::metrics::volumes::load::Sample;
use crate::session::registry::Registry;
use spline_link::loan_counters::{LATENCIES, LATENCY_BOUNDS};
use spline_rpc::activity_reporter::{OFTEN, report_volumes};
use spline_rpc::mds as pb;
use spline_rpc::metadata_leader::Leader;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Reports for as long as it is polled.
pub(crate) async fn report(
    gateway: String,
    mds: Arc<Leader>,
    registry: Arc<Registry>,
    metrics: Arc<Metrics>,
) {
    let mut meter = Meter::default();
    let mut since = Instant::now();
    let mut pause = OFTEN;
    loop {
        tokio::time::sleep(pause).await;
        let samples = metrics.samples(|name| registry.engines().is_of_cluster(name));
        let now = Instant::now();
        let volumes = meter.measure(samples, now - since);
        since = now;
        pause = match registry.engines().cluster_id().and_then(|id| id.parse().ok()) {
            Some(cluster) if !volumes.is_empty() => {
                report_volumes(
                    &mds,
                    Some(&cluster),
                    pb::VolumesActivity { gateway: gateway.clone(), volumes },
                )
                .await
            }
            _ => OFTEN,
        };
    }
}

/// The previous sample of each volume, and for how long it had waited by then. Closed volumes are
/// kept as long as their counters.
#[derive(Default)]
struct Meter(HashMap<String, (Sample, Duration)>);

impl Meter {
    /// What the open volumes have done in the `period` since the previous call.
    fn measure(
        &mut self,
        samples: Vec<(String, Sample)>,
        period: Duration,
    ) -> Vec<pb::VolumeActivity> {
        let mut previous = std::mem::take(&mut self.0);
        let mut open = Vec::new();
        for (name, now) in samples {
            let (before, waited) = previous.remove(&name).unwrap_or_default();
            let waits = before.inflight > Some(0)
                && now.inflight > Some(0)
                && before.latencies == now.latencies;
            let waited = if waits { waited + period } else { Duration::ZERO };
            if let Some(inflight) = now.inflight {
                let name = name.clone();
                let waiting_ms = waited.as_millis() as u64;
                open.push(pb::VolumeActivity {
                    name,
                    inflight,
                    waiting_ms,
                    ..between(&before, &now, period)
                });
            }
            self.0.insert(name, (now, waited));
        }
        open
    }
}

fn between(before: &Sample, now: &Sample, period: Duration) -> pb::VolumeActivity {
    let grown = |counter: &dyn Fn(&Sample) -> u64| counter(now).saturating_sub(counter(before));
    let rate = |count: u64| count as f64 / period.as_secs_f64();
    let latencies: [u64; LATENCIES] = std::array::from_fn(|class| grown(&|it| it.latencies[class]));
    let requests = latencies.iter().sum();
    pb::VolumeActivity {
        iops: rate(requests),
        read_iops: rate(grown(&|it| it.requests[0])),
        write_iops: rate(grown(&|it| it.requests[1])),
        read_bytes_per_second: rate(grown(&|it| it.bytes[0])) as u64,
        write_bytes_per_second: rate(grown(&|it| it.bytes[1])) as u64,
        latency_us: (grown(&|it| it.nanoseconds) / 1000).checked_div(requests),
        p99_us: p99(&latencies).map(|nanoseconds| nanoseconds / 1000),
        faults: grown(&|it| it.faults),
        held: grown(&|it| it.held),
        ..Default::default()
    }
}

/// The 99th percentile in nanoseconds, interpolated within its class as Prometheus does.
fn p99(latencies: &[u64; LATENCIES]) -> Option<u64> {
    let mut rank = latencies.iter().sum::<u64>() as f64 * 0.99;
    let mut lower = 0;
    for (class, count) in latencies.iter().map(|count| *count as f64).enumerate() {
        let upper = LATENCY_BOUNDS.get(class).copied().unwrap_or(lower);
        if count > 0.0 && rank <= count {
            return Some(lower + ((upper - lower) as f64 * rank / count) as u64);
        }
        (rank, lower) = (rank - count, upper);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Measures two seconds, at whose end a volume has done `writes` of 4 KiB and 0.8 ms since it
    /// was first opened.
    fn after(meter: &mut Meter, writes: u64, inflight: Option<u64>) -> Option<pb::VolumeActivity> {
        let (requests, bytes, nanoseconds) = ([0, writes], [0, writes * 4096], writes * 800_000);
        let mut sample = Sample { requests, bytes, nanoseconds, inflight, ..Sample::default() };
        sample.latencies[6] = writes;
        meter.measure(vec![("disk".into(), sample)], Duration::from_secs(2)).pop()
    }

    #[test]
    fn metrics_are_those_of_the_last_period_also_after_a_volume_was_closed() {
        let mut meter = Meter::default();
        assert_eq!(after(&mut meter, 5000, None), None);
        let busy = after(&mut meter, 5200, Some(0)).expect("open");
        assert_eq!((busy.iops, busy.read_iops, busy.write_bytes_per_second), (100.0, 0.0, 409_600));
        assert_eq!((busy.latency_us, busy.p99_us), (Some(800), Some(994)));
        let idle = after(&mut meter, 5200, Some(0)).expect("open");
        assert_eq!((idle.iops, idle.latency_us, idle.p99_us), (0.0, None, None));
    }

    #[test]
    fn a_volume_waits_while_requests_are_in_flight_and_none_ends() {
        let mut meter = Meter::default();
        let waited = [(1, 0), (1, 4), (1, 4), (1, 4), (2, 4)].map(|(writes, inflight)| {
            after(&mut meter, writes, Some(inflight)).expect("open").waiting_ms
        });
        assert_eq!(waited, [0, 0, 2000, 4000, 0]);
    }
}
