//! Metrics of snapshots and clones.
//!
//! Registered by [`crate::metrics`], counted by [`crate::ops::snapshot::Snapshots`].

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use spline_metadata::snapshots::Tally;
use spline_process::metrics::latency_histogram;
use std::time::Duration;

type Label = [(&'static str, &'static str); 1];

/// The metrics. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotMetrics {
    snapshots: Family<Label, Gauge>,
    clones: Gauge,
    readers: Gauge,
    orders: Gauge,
    attempts: Family<Label, Counter>,
    seconds: Histogram,
}

impl SnapshotMetrics {
    /// Registers them.
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let (snapshots, clones, readers, orders, attempts) = Default::default();
        let counts =
            Self { snapshots, clones, readers, orders, attempts, seconds: latency_histogram() };
        let c = counts.clone();
        registry.register("spline_mds_snapshots", "Snapshots, by state", c.snapshots);
        registry.register("spline_mds_clones", "Volumes that need a layer", c.clones);
        registry.register(
            "spline_mds_snapshot_readers",
            "Readers of snapshots with a live lease",
            c.readers,
        );
        registry.register(
            "spline_mds_era_orders",
            "Pairs of copyset and volume with a list or a rollback to do",
            c.orders,
        );
        registry.register("spline_mds_cuts", "Attempts to cut snapshots, by outcome", c.attempts);
        registry.register("spline_mds_cut_seconds", "Time until snapshots were ready", c.seconds);
        counts.set(Tally::default(), 0);
        counts.attempts.get_or_create(&[("outcome", "ready")]).inc_by(0);
        counts
    }

    pub(crate) fn attempt(&self, outcome: &'static str) {
        self.attempts.get_or_create(&[("outcome", outcome)]).inc();
    }

    pub(crate) fn cut(&self, took: Duration) {
        self.attempt("ready");
        self.seconds.observe(took.as_secs_f64());
    }

    pub(crate) fn set(&self, tally: Tally, readers: usize) {
        for (state, count) in [("listed", tally.listed), ("hidden", tally.hidden)] {
            self.snapshots.get_or_create(&[("state", state)]).set(count as i64);
        }
        self.clones.set(tally.clones as i64);
        self.orders.set(tally.orders as i64);
        self.readers.set(readers as i64);
    }
}
