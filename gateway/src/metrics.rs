//! The gateway's metrics. All names begin with `spline_gateway_`.
//!
//! Called by links, sessions and engines. The handles of each operation and volume are looked up
//! once, not for each request.

mod latency;
mod moves;
pub(crate) mod volumes;

use crate::config::Config;
use latency::{Latency, Requests};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use spline_link::LoanCounters;
use spline_link::loan_counters::LATENCY_BOUNDS;
use spline_process::metrics::{declare_metrics, latency_histogram};
use spline_types::{BlockOp, Fault, VolumeName};
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;
pub(crate) use volumes::VolumeMetrics;
use volumes::Volumes;

type OpLabel = [(&'static str, &'static str); 1];
type FaultLabel = [(&'static str, &'static str); 2];
type ReasonLabel = [(&'static str, &'static str); 1];
type OutcomeLabel = [(&'static str, &'static str); 1];

/// Listens for the metrics page. Returns `None` if the default address is in use, for example by
/// another gateway of this host: nobody asked for the page, and volumes are served without it.
///
/// # Errors
/// If a configured address other than the default can not be bound.
pub(crate) fn bind_page(listen: SocketAddr) -> anyhow::Result<Option<TcpListener>> {
    bind_page_unless(Config::default().metrics_listen == Some(listen), listen)
}

fn bind_page_unless(is_optional: bool, listen: SocketAddr) -> anyhow::Result<Option<TcpListener>> {
    match spline_process::metrics::listen(listen) {
        Err(error) if is_optional => {
            tracing::warn!(
                error = %error.root_cause(),
                metrics_listen = %listen,
                "metrics page is not available, set metrics_listen to a free address"
            );
            Ok(None)
        }
        bound => bound.map(Some),
    }
}

/// A request that takes longer than this counts as a stall, which a guest's file system notices.
const STALL: Duration = Duration::from_millis(100);

declare_metrics! {
    /// Handles of all metrics of one gateway.
    pub(crate) struct Metrics {
        bytes: Family<OpLabel, Counter> => "data", "Data of requests that succeeded", Unit::Bytes;
        inflight: Family<OpLabel, Gauge> => "inflight_requests", "Requests in flight";
        latency: Family<OpLabel, Latency>
            => "request_latency", "From a request's last byte to its answer", Unit::Seconds;
        /// The series of those three for each operation.
        ops: [OpMetrics; BlockOp::ALL.len()] = BlockOp::ALL.map(|op| {
            let label = [("op", op.name())];
            OpMetrics {
                bytes: bytes.get_or_create(&label).clone(),
                inflight: inflight.get_or_create(&label).clone(),
                latency: latency.get_or_create(&label).clone(),
            }
        });
        requests: Requests = Requests(ops.each_ref().map(|op| op.latency.clone()))
            => "requests", "Requests that ended, by operation";
        faults: Family<FaultLabel, Counter>
            => "faults", "Requests that failed, by operation and fault";
        volumes: Volumes => register;

        pub(crate) sessions: Gauge => "sessions", "Open sessions";
        pub(crate) links: Gauge => "links", "Links that are served";
        links_staying: Gauge
            => "links_staying", "Always 0: no link's thread stays on one processor";
        pub(crate) inflight_bytes: Gauge => "inflight", "Data of requests in flight", Unit::Bytes;
        pub(crate) opens_refused: Counter => "opens_refused", "Hellos that were refused";
        pub(crate) sessions_lost: Counter
            => "sessions_lost", "Sessions that were lost to another gateway";
        /// Time to fence the source of a migration.
        pub(crate) takeover: Histogram = latency_histogram()
            => "takeover",
            "Time to take a volume over from the source of a migration", Unit::Seconds;
        pub(crate) takeovers_failed: Counter
            => "takeovers_failed", "Attempts to take a volume over that failed";

        /// Time from the last request that the previous process took, until this one served the
        /// link, or the volume if it had no link.
        pub(crate) upgrade_pause: Histogram = latency_histogram()
            => "upgrade_pause",
            "Time during an upgrade for which a link was not served", Unit::Seconds;
        pub(crate) sessions_handed_over: Counter
            => "sessions_taken_over", "Sessions taken over from the previous process in an upgrade";
        pub(crate) links_handed_over: Counter
            => "links_taken_over",
            "Links taken over from the previous process in an upgrade, without a reconnect";
        pub(crate) link_wakeups: Counter
            => "link_wakeups", "Times that a sleeping nebd was woken for answers in its ring";
        pub(crate) busy_polls: Counter
            => "busy_polls", "Times that a link has looked for work again instead of sleeping";
        pub(crate) borrowed_queues: Gauge => "borrowed_queues", "Virtqueues that nebds have lent";
        queues_returned: Family<ReasonLabel, Counter>
            => "queues_returned", "Virtqueues that were returned to their nebds, by reason";
        pub(crate) joined_requests: Counter
            => "joined_requests", "Requests of returned virtqueues that were not executed again";
        pub(crate) moves: moves::MoveMetrics => add_to;
        upgrades: Family<OutcomeLabel, Counter> => "upgrades", "Planned upgrades, by outcome";
        stalls: Counter => "stalls", "Requests that took more than 100 ms";
    }

    pub(crate) fn new(registry) with prefix "spline_gateway";
}

struct OpMetrics {
    bytes: Counter,
    inflight: Gauge,
    latency: Latency,
}

impl Metrics {
    /// Counts a planned upgrade that ended as `refused`, `failed`, `done` or `broken`.
    pub(crate) fn upgrade_ended(&self, outcome: &'static str) {
        self.upgrades.get_or_create(&[("outcome", outcome)]).inc();
    }

    /// Counts a virtqueue that was returned.
    pub(crate) fn queue_returned(&self, reason: &'static str) {
        self.queues_returned.get_or_create(&[("reason", reason)]).inc();
    }

    /// Returns the counters of a volume. The caller holds them as long as the volume is served.
    pub(crate) fn of_volume(&self, name: &VolumeName) -> Arc<VolumeMetrics> {
        self.volumes.of(name)
    }

    /// The present counters of the volumes that are `wanted`, by label.
    pub(crate) fn samples(
        &self,
        wanted: impl Fn(&VolumeName) -> bool,
    ) -> Vec<(String, volumes::load::Sample)> {
        self.volumes.samples(wanted)
    }

    /// Counts a new request with `bytes` of data.
    pub(crate) fn started(&self, op: BlockOp, bytes: u64) {
        self.ops[op.index()].inflight.inc();
        self.inflight_bytes.inc_by(bytes as i64);
    }

    /// Counts a request that was answered.
    pub(crate) fn ended(
        &self,
        volume: &VolumeMetrics,
        op: BlockOp,
        bytes: u64,
        fault: Option<Fault>,
        took: Duration,
    ) {
        self.dropped(op, bytes);
        volume.ended(op, fault, took);
        let metrics = &self.ops[op.index()];
        metrics.latency.observe(took);
        if took > STALL {
            self.stalls.inc();
        }
        match fault {
            None => {
                metrics.bytes.inc_by(bytes);
                volume.moved(op, bytes);
            }
            Some(fault) => {
                self.faults.get_or_create(&[("op", op.name()), ("fault", fault.name())]).inc();
            }
        }
    }

    /// Adds what a nebd reports about a borrowed file.
    pub(crate) fn reported(&self, volume: &VolumeMetrics, counts: &LoanCounters) {
        for (op, counts) in BlockOp::ALL.into_iter().zip(&counts.ops) {
            let metrics = &self.ops[op.index()];
            metrics.bytes.inc_by(counts.bytes);
            metrics.latency.add(counts);
            volume.reported(op, counts);
            let late = LATENCY_BOUNDS.iter().chain([&u64::MAX]).zip(&counts.latencies);
            let late = late.filter(|(bound, _)| u128::from(**bound) > STALL.as_nanos());
            self.stalls.inc_by(late.map(|(_, count)| u64::from(*count)).sum());
            for (fault, count) in
                Fault::ALL.iter().zip(counts.faults).filter(|(_, count)| *count > 0)
            {
                let label = [("op", op.name()), ("fault", fault.name())];
                self.faults.get_or_create(&label).inc_by(count.into());
            }
        }
    }

    /// Counts a request that ended without an answer.
    pub(crate) fn dropped(&self, op: BlockOp, bytes: u64) {
        self.ops[op.index()].inflight.dec();
        self.inflight_bytes.dec_by(bytes as i64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_that_nobody_asked_for_keeps_no_gateway_from_starting() {
        let taken = TcpListener::bind("127.0.0.1:0").expect("binds");
        let address = taken.local_addr().expect("has one");
        assert!(bind_page_unless(true, address).expect("goes on without").is_none());
        let refused = bind_page_unless(false, address).expect_err("was asked for").to_string();
        assert!(refused.contains(&format!("metrics_listen={address}")), "{refused}");
        drop(taken);
        assert!(bind_page_unless(true, address).expect("is free").is_some());
    }

    #[test]
    fn a_gateway_has_a_page_unless_told_otherwise() {
        assert!(Config::default().metrics_listen.is_some_and(|listen| listen.ip().is_loopback()));
    }

    /// The counters come from nebd, which a guest may have taken over.
    #[test]
    fn failures_that_a_nebd_reports_take_no_time_each() {
        let metrics = Metrics::new(&mut Registry::default());
        let disk = metrics.of_volume(&"disk".parse().expect("a name"));
        let mut counts = LoanCounters::default();
        for op in &mut counts.ops {
            op.faults = op.faults.map(|_| u32::MAX);
        }
        // One by one this would take hours.
        metrics.reported(&disk, &counts);
        let label = [("op", BlockOp::Read.name()), ("fault", Fault::NoSpace.name())];
        assert_eq!(metrics.faults.get_or_create(&label).get(), u64::from(u32::MAX));
    }

    #[test]
    fn what_is_counted_is_shown() {
        let mut registry = Registry::default();
        let metrics = Metrics::new(&mut registry);

        for op in BlockOp::ALL {
            metrics.started(op, 512);
        }
        let disk = metrics.of_volume(&"disk".parse().expect("a name"));
        metrics.ended(&disk, BlockOp::Read, 512, None, Duration::from_millis(1));
        metrics.ended(&disk, BlockOp::Write, 512, Some(Fault::NoSpace), Duration::from_millis(101));
        metrics.upgrade_ended("done");

        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).expect("encodes");
        for line in [
            "spline_gateway_requests_total{op=\"read\"} 1\n",
            "spline_gateway_data_bytes_total{op=\"read\"} 512\n",
            "spline_gateway_data_bytes_total{op=\"write\"} 0\n",
            "spline_gateway_inflight_requests{op=\"read\"} 0\n",
            "spline_gateway_inflight_requests{op=\"flush\"} 1\n",
            "spline_gateway_faults_total{op=\"write\",fault=\"no_space\"} 1\n",
            "spline_gateway_stalls_total 1\n",
            "spline_gateway_upgrades_total{outcome=\"done\"} 1\n",
            "spline_gateway_upgrade_pause_seconds_count 0\n",
            "spline_gateway_inflight_bytes 2560\n",
            "spline_gateway_request_latency_seconds_count{op=\"read\"} 1\n",
            "spline_gateway_volume_request_latency_seconds_count{volume=\"disk\",op=\"read\"} 1\n",
            "spline_gateway_volume_faults_total{volume=\"disk\",fault=\"no_space\"} 1\n",
        ] {
            assert!(text.contains(line), "{line} in {text}");
        }
    }
}
