//! Counters of what heartbeats cost.
//!
//! Registered by [`crate::metrics`], counted by [`crate::ops::chunkservers::Cluster`].

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use spline_process::metrics::declare_metrics;

declare_metrics! {
    /// The counters. Clones share them.
    #[derive(Clone, Debug)]
    pub(crate) struct HeartbeatMetrics {
        pub(crate) rows: Counter
            => "heartbeat_rows", "Rows of the metadata looked at for heartbeats";
        pub(crate) usage_pairs: Counter
            => "usage_pairs", "Pairs of volume and copyset whose usage was received";
        pub(crate) listed: Counter
            => "heartbeat_listed", "Addresses and assignments sent to chunkservers";
    }
}
