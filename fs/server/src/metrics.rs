//! The file server's own metrics, summed over its file systems. The cluster client has its own.

use prometheus_client::metrics::{counter::Counter, gauge::Gauge, histogram::Histogram};
use prometheus_client::registry::Registry;
use spline_process::metrics::{declare_metrics, latency_histogram};

declare_metrics! {
    /// What the file systems of a server count.
    #[derive(Debug)]
    pub struct Metrics {
        pub(crate) queries: Counter => "queries", "Requests of mounts that change nothing";
        pub(crate) changes: Counter => "changes", "Changes that mounts have asked for";
        pub(crate) read_bytes: Counter => "read_bytes", "Bytes that mounts have read";
        pub(crate) written_bytes: Counter => "written_bytes", "Bytes that mounts have written";
        pub(crate) direct_read_bytes: Counter
            => "direct_read_bytes", "Of those read, from chunkservers";
        pub(crate) direct_written_bytes: Counter
            => "direct_written_bytes", "Of those written, to chunkservers";
        pub(crate) fences: Counter
            => "fences", "Lent epochs that were fenced, so that space is freed";
        pub(crate) snapshots: Gauge => "snapshots", "Snapshots that are open for mounts";
        pub(crate) snapshot_queries: Counter
            => "snapshot_queries", "Requests of mounts about `.snapshots`";
        pub(crate) snapshot_timeouts: Counter
            => "snapshot_timeouts", "Of those, the ones that failed because they waited too long";
        pub(crate) replays: Counter => "replays", "Changes that were replayed in a grace period";
        pub(crate) repeats: Counter
            => "repeats", "Changes that came again and got their stored answer";
        pub(crate) commit_waits: Counter => "commit_waits", "Answers that have waited for a commit";
        pub(crate) invalidations: Counter
            => "invalidations", "Invalidations that were sent to mounts";
        pub(crate) overtakes: Counter
            => "overtakes", "Queries and answers that have overtaken a waiting one of their mount";
        pub(crate) create_races: Counter
            => "create_races", "Opens that were sent back, as another mount had made their name";
        pub(crate) quota_names: Counter
            => "quota_names", "Names that were looked at to count or to remove a quota";
        pub(crate) evictions: Counter => "evictions", "Mounts that were evicted";
        pub(crate) freed_bytes: Counter => "freed_bytes", "Bytes that were discarded and freed";
        pub(crate) pool_full_refusals: Counter
            => "pool_full_refusals", "Changes that were refused because a pool or tenant is full";
        pub(crate) reserve_writes: Counter
            => "reserve_writes", "Writes that were sent again for the reserve of a pool or tenant";
        pub(crate) io_errors: Counter
            => "io_errors", "Requests that have met damaged data or metadata";
        pub(crate) protocol_errors: Counter
            => "protocol_errors", "Connections that broke the protocol";

        pub(crate) tier_uploads: Counter => "tier_uploads", "Objects that were uploaded";
        pub(crate) tier_uploaded_bytes: Counter
            => "tier_uploaded_bytes", "The data in those objects";
        pub(crate) tier_read_bytes: Counter
            => "tier_read_bytes", "Bytes that mounts have read from objects";
        pub(crate) tier_fetched_bytes: Counter
            => "tier_fetched_bytes", "Bytes that were copied back into volumes";
        pub(crate) tier_compactions: Counter
            => "tier_compactions", "Objects that were made from mostly dead ones";
        pub(crate) tier_deleted_objects: Counter
            => "tier_deleted_objects", "Dead objects that were deleted";
        pub(crate) tier_unknown_objects: Counter
            => "tier_unknown_objects", "Objects that only a listing has found";
        pub(crate) tier_verified_bytes: Counter
            => "tier_verified_bytes", "Bytes that were read from objects before their eviction";
        pub(crate) tier_scrubbed_bytes: Counter
            => "tier_scrubbed_bytes", "Bytes of cold data that the scrub has read";
        pub(crate) tier_kept_bytes: Counter
            => "tier_kept_bytes", "Bytes that volumes have kept because their objects were lost";
        pub(crate) tier_refused_reads: Counter
            => "tier_refused_reads", "Reads that were too many to wait for a stalled store";
        pub(crate) tier_failures: Counter
            => "tier_failures", "Uploads, compactions, fetches and deletions that have failed";

        pub(crate) commit_seconds: Histogram = latency_histogram()
            => "commit_seconds", "Time of a commit";
        pub(crate) checkpoint_seconds: Histogram = latency_histogram()
            => "checkpoint_seconds", "Time of a checkpoint";
    }

    pub fn register(registry) with prefix "spline_fileserver";
}
