//! The worker's own metrics. The cluster client and the stores have theirs.

use prometheus_client::metrics::{
    counter::Counter, family::Family, gauge::Gauge, histogram::Histogram,
};
use prometheus_client::registry::Registry;
use spline_process::metrics::{declare_metrics, latency_histogram};

/// Counts by kind and outcome.
pub(crate) type Outcomes = Family<[(&'static str, &'static str); 2], Counter>;

pub(crate) fn count(outcomes: &Outcomes, kind: &'static str, outcome: &'static str) {
    outcomes.get_or_create(&[("kind", kind), ("outcome", outcome)]).inc();
}

declare_metrics! {
    pub(crate) struct Metrics {
        pub(crate) connected: Gauge => "connected", "Whether the metadata server answers";
        pub(crate) running: Gauge => "running_tasks", "Tasks that run here";
        pub(crate) unseen_stores: Gauge
            => "unseen_stores", "Backup stores that this worker does not see";
        pub(crate) attempts: Outcomes => "attempts", "Attempts of tasks that have ended";
        pub(crate) questions: Outcomes => "questions", "Answered questions about stores";
        pub(crate) requests: Outcomes => "requests", "Answered requests for backups";
        pub(crate) request_seconds: Histogram = latency_histogram()
            => "request_seconds", "Time of a request for a backup";
        pub(crate) flattened_bytes: Counter => "flattened_bytes", "Bytes copied into clones";
        pub(crate) mirror_rounds: Outcomes
            => "mirror_rounds", "Rounds and verifications of mirrors that have ended";
        pub(crate) site_sent_bytes: Counter => "site_sent_bytes", "Bytes sent to other sites";
        pub(crate) site_received_bytes: Counter
            => "site_received_bytes", "Bytes received from other sites";
        pub(crate) site_refusals: Counter
            => "site_refusals", "Callers that were not accepted as a site";
    }

    pub(crate) fn register(registry) with prefix "spline_worker";
}
