//! The log's counters.
//!
//! Written by the committer and the preparer, read by the metrics endpoint.

use super::sync_latency::SyncTimer;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use spline_process::metrics::declare_metrics;

use super::segments::Segments;

declare_metrics! {
    /// Counters, histograms and gauges of one log.
    pub(super) struct Metrics {
        pub(super) sync_seconds: Histogram = Histogram::new(exponential_buckets(20e-6, 2.0, 18))
            => "spline_wal_sync_seconds", "Durable write of one batch";
        /// The recent durable writes, and the running one.
        pub(super) syncs: SyncTimer
            => "spline_wal_sync_running_seconds", "Age of the running write";
        pub(super) batch_records: Histogram = Histogram::new(exponential_buckets(1.0, 2.0, 12))
            => "spline_wal_batch_records", "Records per batch";
        pub(super) batch_bytes: Histogram = Histogram::new(exponential_buckets(512.0, 4.0, 9))
            => "spline_wal_batch_bytes", "Bytes per batch with padding";
        pub(super) written_bytes: Counter
            => "spline_wal_written_bytes", "Bytes written with padding";
        /// Entries read from the disk because they were no longer in memory.
        pub(super) disk_reads: Counter => "spline_wal_disk_reads", "Entries read from the disk";
        pub(super) damaged_reads: Counter
            => "spline_wal_damaged_reads", "Reads that met a damaged or unreadable entry";
        pub(super) truncations: Counter
            => "spline_wal_truncations", "Ends of logs that were cut off";
        live: Gauge => "spline_wal_segments_live", "Segments with needed records";
        ready: Gauge => "spline_wal_segments_ready", "Segments prepared for use";
        free: Gauge => "spline_wal_segments_free", "Segments to be reused or deleted";
    }

    pub(super) fn new(registry);
}

impl Metrics {
    /// Sets the segment gauges.
    pub(super) fn segments(&self, segments: &Segments) {
        self.live.set(segments.live.len() as i64);
        self.ready.set(segments.ready.len() as i64);
        self.free.set(segments.free.len() as i64);
    }
}
