//! Metrics of backups. Their names are an interface for operators: a change needs a line in the
//! changelog.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use spline_process::metrics::declare_metrics;

declare_metrics! {
    /// The metrics of all stores of a process. Clones share them.
    #[derive(Clone)]
    pub struct Metrics {
        requests: Family<[(&'static str, &'static str); 2], Counter>
            => "requests", "Requests to backup stores, by operation and result";
        pub(crate) sent_bytes: Counter => "sent_bytes", "Bytes written to backup stores";
        pub(crate) received_bytes: Counter => "received_bytes", "Bytes read from backup stores";
        pub(crate) stalled_requests: Counter
            => "stalled_requests", "Requests that were ended because they stood still";
        pub(crate) wrong_answers: Counter
            => "wrong_answers", "Answers that did not show what was written";
        pub(crate) damaged_objects: Counter
            => "damaged_objects", "Objects that were marked as missing or damaged";
    }

    pub fn register(registry) with prefix "spline_backup";
}

impl Metrics {
    pub(crate) fn requested(&self, op: &'static str, is_ok: bool) {
        self.requests
            .get_or_create(&[("op", op), ("result", if is_ok { "ok" } else { "failed" })])
            .inc();
    }
}
