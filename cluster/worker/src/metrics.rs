//! The worker's own metrics. The cluster client and the stores have theirs.

use prometheus_client::metrics::{
    counter::Counter, family::Family, gauge::Gauge, histogram::Histogram,
};
use prometheus_client::registry::Registry;
use spline_process::metrics::latency_histogram;

/// Counts by kind and outcome.
#[derive(Default)]
pub(crate) struct Outcomes(Family<[(&'static str, &'static str); 2], Counter>);

impl Outcomes {
    pub(crate) fn count(&self, kind: &'static str, outcome: &'static str) {
        self.0.get_or_create(&[("kind", kind), ("outcome", outcome)]).inc();
    }
}

pub(crate) struct Metrics {
    pub(crate) connected: Gauge,
    pub(crate) running: Gauge,
    pub(crate) unseen_stores: Gauge,
    pub(crate) attempts: Outcomes,
    pub(crate) questions: Outcomes,
    pub(crate) requests: Outcomes,
    pub(crate) request_seconds: Histogram,
    pub(crate) flattened_bytes: Counter,
    pub(crate) mirror_rounds: Outcomes,
    pub(crate) site_sent_bytes: Counter,
    pub(crate) site_received_bytes: Counter,
    pub(crate) site_refusals: Counter,
}

impl Metrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let all = Self {
            connected: Gauge::default(),
            running: Gauge::default(),
            unseen_stores: Gauge::default(),
            attempts: Outcomes::default(),
            questions: Outcomes::default(),
            requests: Outcomes::default(),
            request_seconds: latency_histogram(),
            flattened_bytes: Counter::default(),
            mirror_rounds: Outcomes::default(),
            site_sent_bytes: Counter::default(),
            site_received_bytes: Counter::default(),
            site_refusals: Counter::default(),
        };

        let registry = registry.sub_registry_with_prefix("spline_worker");
        registry.register(
            "connected",
            "Whether the metadata server answers",
            all.connected.clone(),
        );
        registry.register("running_tasks", "Tasks that run here", all.running.clone());
        registry.register(
            "unseen_stores",
            "Backup stores that this worker does not see",
            all.unseen_stores.clone(),
        );
        registry.register("attempts", "Attempts of tasks that have ended", all.attempts.0.clone());
        registry.register("questions", "Answered questions about stores", all.questions.0.clone());
        registry.register("requests", "Answered requests for backups", all.requests.0.clone());
        registry.register(
            "request_seconds",
            "Time of a request for a backup",
            all.request_seconds.clone(),
        );
        registry.register(
            "flattened_bytes",
            "Bytes copied into clones",
            all.flattened_bytes.clone(),
        );
        registry.register(
            "mirror_rounds",
            "Rounds and verifications of mirrors that have ended",
            all.mirror_rounds.0.clone(),
        );
        for (name, help, counter) in [
            ("site_sent_bytes", "Bytes sent to other sites", &all.site_sent_bytes),
            ("site_received_bytes", "Bytes received from other sites", &all.site_received_bytes),
            ("site_refusals", "Callers that were not accepted as a site", &all.site_refusals),
        ] {
            registry.register(name, help, counter.clone());
        }

        all
    }
}
