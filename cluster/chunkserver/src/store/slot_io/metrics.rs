//! The counters of the write buffer and the caches.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The counters.
#[derive(Default)]
pub struct Metrics {
    pub(super) buffered_bytes: Gauge,
    pub(super) buffer_waits: Counter,
    pub(super) cached_bytes: Gauge,
    pub(super) changed_bytes: Gauge,
    pub(super) logged_bytes: Counter,
    pub(super) page_reads: Counter,
    pub(super) page_writes: Counter,
    pub(crate) block_hits: Counter,
}

impl Metrics {
    /// Registers them.
    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "write_buffer_bytes",
            "applied data that waits for the flusher",
            self.buffered_bytes.clone(),
        );
        registry.register(
            "write_buffer_waits",
            "changes that waited for the flusher",
            self.buffer_waits.clone(),
        );
        registry.register(
            "cache_bytes",
            "memory of cached checksums and blocks",
            self.cached_bytes.clone(),
        );
        registry.register(
            "checksum_changes_bytes",
            "memory of checksums whose pages are not written yet",
            self.changed_bytes.clone(),
        );

        registry.register(
            "checksum_log_bytes",
            "bytes appended to the checksum log",
            self.logged_bytes.clone(),
        );
        registry.register(
            "checksum_page_reads",
            "pages of checksums read from the disk",
            self.page_reads.clone(),
        );
        registry.register(
            "checksum_page_writes",
            "pages of checksums written to the disk",
            self.page_writes.clone(),
        );
        registry.register(
            "cache_block_hits",
            "blocks of snapshots served from the cache",
            self.block_hits.clone(),
        );
    }
}
