//! Metrics of snapshots and clones.
//!
//! Registered by [`crate::metrics`], counted by [`crate::ops::snapshot::Snapshots`].

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use spline_metadata::snapshots::Tally;
use spline_process::metrics::{declare_metrics, latency_histogram};
use std::time::Duration;

type Label = [(&'static str, &'static str); 1];

declare_metrics! {
    /// The metrics. Clones share them.
    #[derive(Clone, Debug)]
    pub(crate) struct SnapshotMetrics {
        snapshots: Family<Label, Gauge> => "snapshots", "Snapshots, by state";
        clones: Gauge => "clones", "Volumes that need a layer";
        readers: Gauge => "snapshot_readers", "Readers of snapshots with a live lease";
        orders: Gauge
            => "era_orders", "Pairs of copyset and volume with a list or a rollback to do";
        attempts: Family<Label, Counter> => "cuts", "Attempts to cut snapshots, by outcome";
        seconds: Histogram = latency_histogram()
            => "cut_seconds", "Time until snapshots were ready";
    }
}

impl SnapshotMetrics {
    /// Shows the series before their first event.
    pub(super) fn start_at_zero(&self) {
        self.set(Tally::default(), 0);
        self.attempts.get_or_create(&[("outcome", "ready")]).inc_by(0);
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
