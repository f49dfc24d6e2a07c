//! The counters of a disk queue, `spline_disk_*`.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use std::sync::atomic::AtomicU64;

#[derive(Default, Debug)]
pub(crate) struct Metrics {
    pub(crate) reads: Counter,
    pub(crate) read_bytes: Counter,
    pub(crate) writes: Counter,
    pub(crate) written_bytes: Counter,
    pub(crate) syncs: Counter,
    pub(crate) errors: Counter,
    pub(crate) submissions: Counter,
    pub(crate) io_uring: Gauge,
    pub(crate) service_seconds: Gauge<f64, AtomicU64>,
    pub(crate) silent_seconds: Gauge<f64, AtomicU64>,
}

impl Metrics {
    pub(crate) fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("spline_disk");
        registry.register("reads", "reads from the disk", self.reads.clone());
        registry.register("read_bytes", "bytes read from the disk", self.read_bytes.clone());
        registry.register("writes", "writes to the disk", self.writes.clone());
        registry.register("written_bytes", "bytes written to the disk", self.written_bytes.clone());
        registry.register("syncs", "syncs, apart from those of the log", self.syncs.clone());
        registry.register("errors", "reads, writes and syncs that failed", self.errors.clone());

        registry.register(
            "submissions",
            "system calls that submitted requests",
            self.submissions.clone(),
        );
        registry.register(
            "io_uring",
            "1 with io_uring, 0 with a pool of threads",
            self.io_uring.clone(),
        );
        registry.register(
            "service_seconds",
            "busy time for each request, in the last second",
            self.service_seconds.clone(),
        );
        registry.register(
            "silent_seconds",
            "for how long requests have waited without one ending",
            self.silent_seconds.clone(),
        );
    }
}
