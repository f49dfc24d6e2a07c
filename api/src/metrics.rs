//! The server's metrics.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use spline_process::metrics::{declare_metrics, latency_histogram};

declare_metrics! {
    /// Clones share them.
    #[derive(Clone)]
    pub(crate) struct Metrics {
        pub(crate) requests: Family<[(&'static str, String); 2], Counter>
            => "requests", "Answered requests";
        pub(crate) request_seconds: Histogram = latency_histogram()
            => "request_seconds", "Time until an answer";
        pub(crate) cache_hits: Counter => "cache_hits", "Requests that shared an answer";
        pub(crate) connections: Gauge => "connections", "Open connections";
        pub(crate) refused_connections: Counter => "refused_connections", "Those beyond a limit";
    }

    pub(crate) fn new(registry) with prefix "spline_api";
}
