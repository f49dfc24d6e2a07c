//! The client's metrics. Their names are an interface for operators: a change needs a line in the
//! changelog.

use crate::retry::Reason;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use spline_types::{ChunkOp, Fault};
use std::sync::atomic::AtomicI64;
use std::time::Duration;

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct OpLabel {
    op: &'static str,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct ReasonLabel {
    reason: &'static str,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct FaultLabel {
    fault: &'static str,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct MdsLabel {
    call: &'static str,
    result: &'static str,
}

const OPS: [ChunkOp; 9] = [
    ChunkOp::Read,
    ChunkOp::Write,
    ChunkOp::WriteZeroes,
    ChunkOp::Discard,
    ChunkOp::Status,
    ChunkOp::CopyUp,
    ChunkOp::Bitmap,
    ChunkOp::Changes,
    ChunkOp::Diff,
];

/// The client's metrics. The series of each operation are looked up once.
pub(crate) struct Metrics {
    latency: [Histogram; OPS.len()],
    inflight: Gauge<i64, AtomicI64>,
    faults: Family<FaultLabel, Counter>,
    retries: Family<ReasonLabel, Counter>,
    pub(crate) abandoned: Counter,
    pub(crate) keys_refused: Counter,
    mds_calls: Family<MdsLabel, Counter>,
    fence_seconds: Histogram,
    pub(crate) fenced_copysets: Counter,
    fencing: Gauge<i64, AtomicI64>,
    pub(crate) cuts: Counter,
    pub(crate) held_seconds: Histogram,
    pub(crate) layer_reads: Counter,
    pub(crate) bitmap_hits: Counter,
    pub(crate) local_reads: Counter,
    pub(crate) local_refusals: Counter,
    pub(crate) cache_hits: Counter,
    pub(crate) cache_misses: Counter,
}

impl Metrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let latency = Family::<OpLabel, Histogram>::new_with_constructor(|| {
            // 10 µs to 10 s.
            Histogram::new(exponential_buckets(10e-6, 2.0, 21))
        });
        let of = |op: ChunkOp| latency.get_or_create(&OpLabel { op: op.name() }).clone();
        let metrics = Self {
            latency: OPS.map(of),
            inflight: Gauge::default(),
            faults: Family::default(),
            retries: Family::default(),
            abandoned: Counter::default(),
            keys_refused: Counter::default(),
            mds_calls: Family::default(),
            // 1 ms to 16 s. Opening a volume is given up sooner.
            fence_seconds: Histogram::new(exponential_buckets(1e-3, 2.0, 15)),
            fenced_copysets: Counter::default(),
            fencing: Gauge::default(),
            cuts: Counter::default(),
            // 1 ms to 1 s, the longest hold.
            held_seconds: Histogram::new(exponential_buckets(1e-3, 2.0, 11)),
            layer_reads: Counter::default(),
            bitmap_hits: Counter::default(),
            local_reads: Counter::default(),
            local_refusals: Counter::default(),
            cache_hits: Counter::default(),
            cache_misses: Counter::default(),
        };

        registry.register(
            "spline_client_request_seconds",
            "Time from a span's start to its answer, retries included",
            latency,
        );
        registry.register(
            "spline_client_inflight",
            "Spans that wait for an answer",
            metrics.inflight.clone(),
        );
        registry.register(
            "spline_client_faults",
            "Spans answered with a fault",
            metrics.faults.clone(),
        );
        registry.register(
            "spline_client_retries",
            "Attempts that were made again, by reason",
            metrics.retries.clone(),
        );
        registry.register(
            "spline_client_abandoned_attempts",
            "Attempts given up without knowing whether they were carried out",
            metrics.abandoned.clone(),
        );
        registry.register(
            "spline_client_mds_calls",
            "Calls of the metadata server, by call and result",
            metrics.mds_calls.clone(),
        );
        registry.register(
            "spline_client_fence_seconds",
            "Time for which opening a volume waited until all copysets had shut out older sessions",
            metrics.fence_seconds.clone(),
        );
        registry.register(
            "spline_client_fenced_copysets",
            "Copysets that have shut out older sessions of a volume that was opened",
            metrics.fenced_copysets.clone(),
        );
        registry.register(
            "spline_client_fencing_sessions",
            "Sessions that are served while some copysets have not shut out older sessions yet",
            metrics.fencing.clone(),
        );

        registry.register(
            "spline_client_keys_refused",
            "Opens that failed because a wrapping key was missing, wrong or unreadable",
            metrics.keys_refused.clone(),
        );

        metrics.register_snapshots(registry);
        metrics.register_reads(registry);
        metrics
    }

    fn register_reads(&self, registry: &mut Registry) {
        registry.register(
            "spline_client_local_reads",
            "Reads that a follower on this host has answered",
            self.local_reads.clone(),
        );
        registry.register(
            "spline_client_local_refusals",
            "Reads that such a follower has refused, or not answered in time",
            self.local_refusals.clone(),
        );
        registry.register(
            "spline_client_cache_hits",
            "Reads of a clone's parent that were answered from memory",
            self.cache_hits.clone(),
        );
        registry.register(
            "spline_client_cache_misses",
            "Reads of a clone's parent that went to a chunkserver and were then cached",
            self.cache_misses.clone(),
        );
    }

    fn register_snapshots(&self, registry: &mut Registry) {
        registry.register(
            "spline_client_cuts",
            "Times that a session began a new era for a snapshot",
            self.cuts.clone(),
        );
        registry.register(
            "spline_client_held_seconds",
            "Time for which an answer was held back while several volumes were cut",
            self.held_seconds.clone(),
        );
        registry.register(
            "spline_client_layer_reads",
            "Times that a read or a block status went on to the next layer",
            self.layer_reads.clone(),
        );
        registry.register(
            "spline_client_cover_hits",
            "Times that it did so without a round trip, because the cover was known",
            self.bitmap_hits.clone(),
        );
    }

    /// Counts a span until the returned guard is dropped.
    pub(crate) fn enter(&self) -> GaugeGuard<'_> {
        GaugeGuard::new(&self.inflight)
    }

    /// Counts a session that fences older ones in the background, until the returned guard is
    /// dropped.
    pub(crate) fn fencing(&self) -> GaugeGuard<'_> {
        GaugeGuard::new(&self.fencing)
    }

    pub(crate) fn answered(&self, op: ChunkOp, took: Duration) {
        let position = OPS.iter().position(|&o| o == op).unwrap_or(0);
        self.latency[position].observe(took.as_secs_f64());
    }

    pub(crate) fn failed(&self, fault: Fault) {
        self.faults.get_or_create(&FaultLabel { fault: fault.name() }).inc();
    }

    pub(crate) fn retried(&self, reason: Reason) {
        self.retries.get_or_create(&ReasonLabel { reason: reason.name() }).inc();
    }

    /// Records that an opening volume had this many copysets fence older sessions.
    pub(crate) fn fenced(&self, copysets: usize, took: Duration) {
        self.fence_seconds.observe(took.as_secs_f64());
        self.fenced_copysets.inc_by(copysets as u64);
    }

    pub(crate) fn mds_called(&self, call: &'static str, result: &'static str) {
        self.mds_calls.get_or_create(&MdsLabel { call, result }).inc();
    }
}

/// Is counted by a gauge until it is dropped.
pub(crate) struct GaugeGuard<'a>(&'a Gauge<i64, AtomicI64>);

impl<'a> GaugeGuard<'a> {
    fn new(gauge: &'a Gauge<i64, AtomicI64>) -> Self {
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for GaugeGuard<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}
