//! The file server's own metrics, summed over its file systems. The cluster client has its own.

use prometheus_client::metrics::{counter::Counter, gauge::Gauge, histogram::Histogram};
use prometheus_client::registry::Registry;
use spline_process::metrics::latency_histogram;

/// What the file systems of a server count.
#[derive(Debug)]
pub struct Metrics {
    pub(crate) queries: Counter,
    pub(crate) changes: Counter,
    pub(crate) read_bytes: Counter,
    pub(crate) written_bytes: Counter,
    pub(crate) direct_read_bytes: Counter,
    pub(crate) direct_written_bytes: Counter,
    pub(crate) fences: Counter,
    pub(crate) snapshots: Gauge,
    pub(crate) replays: Counter,
    pub(crate) repeats: Counter,
    pub(crate) commit_waits: Counter,
    pub(crate) invalidations: Counter,
    pub(crate) evictions: Counter,
    pub(crate) freed_bytes: Counter,
    pub(crate) io_errors: Counter,
    pub(crate) protocol_errors: Counter,
    pub(crate) tier_uploads: Counter,
    pub(crate) tier_uploaded_bytes: Counter,
    pub(crate) tier_read_bytes: Counter,
    pub(crate) tier_fetched_bytes: Counter,
    pub(crate) tier_compactions: Counter,
    pub(crate) tier_deleted_objects: Counter,
    pub(crate) tier_unknown_objects: Counter,
    pub(crate) tier_failures: Counter,
    pub(crate) commit_seconds: Histogram,
    pub(crate) checkpoint_seconds: Histogram,
}

impl Metrics {
    /// Makes them, and adds them to `registry`.
    pub fn register(registry: &mut Registry) -> Self {
        let registry = registry.sub_registry_with_prefix("spline_fileserver");
        let (commit_seconds, checkpoint_seconds) = (latency_histogram(), latency_histogram());
        registry.register("commit_seconds", "Time of a commit", commit_seconds.clone());
        registry.register("checkpoint_seconds", "Time of a checkpoint", checkpoint_seconds.clone());
        let snapshots = Gauge::default();
        registry.register("snapshots", "Snapshots that are open for mounts", snapshots.clone());

        let mut counter = |name: &str, help: &str| {
            let counter = Counter::default();
            registry.register(name, help, counter.clone());
            counter
        };
        Self {
            queries: counter("queries", "Requests of mounts that change nothing"),
            changes: counter("changes", "Changes that mounts have asked for"),
            read_bytes: counter("read_bytes", "Bytes that mounts have read"),
            written_bytes: counter("written_bytes", "Bytes that mounts have written"),
            direct_read_bytes: counter("direct_read_bytes", "Of those read, from chunkservers"),
            direct_written_bytes: counter(
                "direct_written_bytes",
                "Of those written, to chunkservers",
            ),
            fences: counter("fences", "Lent epochs that were fenced, so that space is freed"),
            snapshots,
            replays: counter("replays", "Changes that were replayed in a grace period"),
            repeats: counter("repeats", "Changes that came again and got their stored answer"),
            commit_waits: counter("commit_waits", "Answers that have waited for a commit"),
            invalidations: counter("invalidations", "Invalidations that were sent to mounts"),
            evictions: counter("evictions", "Mounts that were evicted"),
            freed_bytes: counter("freed_bytes", "Bytes that were discarded and freed"),
            io_errors: counter("io_errors", "Requests that have met damaged data or metadata"),
            protocol_errors: counter("protocol_errors", "Connections that broke the protocol"),
            tier_uploads: counter("tier_uploads", "Objects that were uploaded"),
            tier_uploaded_bytes: counter("tier_uploaded_bytes", "The data in those objects"),
            tier_read_bytes: counter("tier_read_bytes", "Bytes that mounts have read from objects"),
            tier_fetched_bytes: counter(
                "tier_fetched_bytes",
                "Bytes that were copied back into volumes",
            ),
            tier_compactions: counter(
                "tier_compactions",
                "Objects that were made from mostly dead ones",
            ),
            tier_deleted_objects: counter("tier_deleted_objects", "Dead objects that were deleted"),
            tier_unknown_objects: counter(
                "tier_unknown_objects",
                "Objects that only a listing has found",
            ),
            tier_failures: counter(
                "tier_failures",
                "Uploads, compactions, fetches and deletions that have failed",
            ),
            commit_seconds,
            checkpoint_seconds,
        }
    }
}
