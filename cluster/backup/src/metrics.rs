//! Metrics of backups. Their names are an interface for operators: a change needs a line in the
//! changelog.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

/// The metrics of all stores of a process. Clones share them.
#[derive(Clone, Default)]
pub struct Metrics {
    requests: Family<[(&'static str, &'static str); 2], Counter>,
    pub(crate) sent_bytes: Counter,
    pub(crate) received_bytes: Counter,
    pub(crate) stalled_requests: Counter,
    pub(crate) wrong_answers: Counter,
    pub(crate) damaged_objects: Counter,
}

impl Metrics {
    /// Makes the metrics, and adds them to `registry`.
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();

        registry.register(
            "spline_backup_requests",
            "Requests to backup stores, by operation and result",
            metrics.requests.clone(),
        );

        for (name, help, counter) in [
            ("spline_backup_sent_bytes", "Bytes written to backup stores", &metrics.sent_bytes),
            (
                "spline_backup_received_bytes",
                "Bytes read from backup stores",
                &metrics.received_bytes,
            ),
            (
                "spline_backup_stalled_requests",
                "Requests that were ended because they stood still",
                &metrics.stalled_requests,
            ),
            (
                "spline_backup_wrong_answers",
                "Answers that did not show what was written",
                &metrics.wrong_answers,
            ),
            (
                "spline_backup_damaged_objects",
                "Objects that were marked as missing or damaged",
                &metrics.damaged_objects,
            ),
        ] {
            registry.register(name, help, counter.clone());
        }

        metrics
    }

    pub(crate) fn requested(&self, op: &'static str, is_ok: bool) {
        self.requests
            .get_or_create(&[("op", op), ("result", if is_ok { "ok" } else { "failed" })])
            .inc();
    }
}
