//! The server's metrics.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use spline_process::metrics::latency_histogram;

/// Clones share them.
#[derive(Clone)]
pub(crate) struct Metrics {
    pub(crate) requests: Family<[(&'static str, String); 2], Counter>,
    pub(crate) request_seconds: Histogram,
    pub(crate) cache_hits: Counter,
    pub(crate) connections: Gauge,
    pub(crate) refused_connections: Counter,
}

impl Metrics {
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let all = Self {
            requests: Family::default(),
            request_seconds: latency_histogram(),
            cache_hits: Counter::default(),
            connections: Gauge::default(),
            refused_connections: Counter::default(),
        };

        let Self { requests, request_seconds, cache_hits, connections, refused_connections } =
            all.clone();
        let registry = registry.sub_registry_with_prefix("spline_api");
        registry.register("requests", "Answered requests", requests);
        registry.register("request_seconds", "Time until an answer", request_seconds);
        registry.register("cache_hits", "Requests that shared an answer", cache_hits);
        registry.register("connections", "Open connections", connections);
        registry.register("refused_connections", "Those beyond a limit", refused_connections);
        all
    }
}
