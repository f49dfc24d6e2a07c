//! Counters of what heartbeats cost.
//!
//! Registered by [`crate::metrics`], counted by [`crate::ops::chunkservers::Cluster`].

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

/// The counters. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeartbeatMetrics {
    pub(crate) rows: Counter,
    pub(crate) usage_pairs: Counter,
    pub(crate) listed: Counter,
}

impl HeartbeatMetrics {
    /// Registers them.
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let counts = Self::default();
        let Self { rows, usage_pairs, listed } = counts.clone();
        registry.register(
            "spline_mds_heartbeat_rows",
            "Rows of the metadata looked at for heartbeats",
            rows,
        );
        registry.register(
            "spline_mds_usage_pairs",
            "Pairs of volume and copyset whose usage was received",
            usage_pairs,
        );
        registry.register(
            "spline_mds_heartbeat_listed",
            "Addresses and assignments sent to chunkservers",
            listed,
        );
        counts
    }
}
