//! The chunkserver's metrics, `spline_chunkserver_*`.
//!
//! Updated by every module that has something to count. Must not know: where metrics are served.

use crate::denial::Denial;
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue, LabelValueEncoder};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use spline_process::metrics::latency_histogram;
use spline_types::{ChunkOp, Fault};
use std::fmt::{self, Write};
use std::sync::atomic::AtomicU64;
use std::time::Duration;

/// Labels of the counters of requests.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    op: Text,
    /// `done`, or the name of the fault.
    outcome: Text,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OpLabels {
    op: Text,
}

/// A label value from a closed list.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Text(&'static str);

impl EncodeLabelValue for Text {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> fmt::Result {
        encoder.write_str(self.0)
    }
}

/// The metrics of one chunkserver.
pub struct Metrics {
    requests: Family<RequestLabels, Counter>,
    request_seconds: Family<OpLabels, Histogram, fn() -> Histogram>,
    frames: Family<[(&'static str, &'static str); 1], Counter>,
    denied: Family<[(&'static str, &'static str); 1], Counter>,
    /// Bytes carried by requests and answers.
    pub request_bytes: Counter,
    /// Time to apply one batch of log entries.
    pub apply_seconds: Histogram,
    /// Time to make a copyset's checkpoint durable.
    pub checkpoint_seconds: Histogram,
    /// Bytes of large writes that went directly to their slots.
    pub written_once: Counter,
    /// Blocks that did not match their checksum.
    pub checksum_errors: Counter,
    /// Bytes whose checksums were compared by scrubbing.
    pub scrubbed: Counter,
    /// Chunks in which scrubbing has found other data on another replica.
    pub differing: Counter,
    /// Damaged blocks that were restored from a peer.
    pub repaired: Counter,
    /// Chunks of which parts were missing at a start.
    pub lost_chunks: Counter,
    /// Logged commands that the fence refused.
    pub fenced: Counter,
    /// Snapshots that were sealed for their first read.
    pub seals: Counter,
    /// Rollbacks that replicas have applied.
    pub rollbacks: Counter,
    /// Grants given to sessions.
    pub grants: Counter,
    /// Commands that waited until the grants of an older session had run out.
    pub grant_waits: Counter,
    /// Requests that would have taken a tenant beyond its stored bytes or its ids.
    pub tenant_refusals: Counter,
    /// Reads answered without a lease.
    pub follower_reads: Counter,
    /// Replicas on this server.
    pub copysets: Gauge,
    /// Replicas that lead.
    pub leaders: Gauge,
    /// Space that is ready for use, in chunks.
    pub pool_files: Gauge,
    /// Space in use, in chunks.
    pub chunk_files: Gauge,
    /// Chunks with checksums in memory.
    pub open_chunks: Gauge,
    /// 1 while no more chunks fit.
    pub full: Gauge,
    /// Heartbeats that the metadata server did not answer.
    pub heartbeat_failures: Counter,
    /// Connections that were refused because they were meant for another server.
    pub rejected_peers: Counter,
    /// Seconds for which the IO thread has not answered.
    pub stalled: Gauge<f64, AtomicU64>,
    /// Connections that are relayed to other chunkservers.
    pub relays: Gauge,
    /// The cluster's level.
    pub level: Gauge,
}

impl Metrics {
    /// Registers the metrics.
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self {
            requests: Family::default(),
            request_seconds: Family::new_with_constructor(latency_histogram),
            frames: Family::default(),
            denied: Family::default(),
            request_bytes: Counter::default(),
            apply_seconds: latency_histogram(),
            checkpoint_seconds: latency_histogram(),
            written_once: Counter::default(),
            checksum_errors: Counter::default(),
            scrubbed: Counter::default(),
            differing: Counter::default(),
            repaired: Counter::default(),
            lost_chunks: Counter::default(),
            fenced: Counter::default(),
            seals: Counter::default(),
            rollbacks: Counter::default(),
            grants: Counter::default(),
            grant_waits: Counter::default(),
            tenant_refusals: Counter::default(),
            follower_reads: Counter::default(),
            copysets: Gauge::default(),
            leaders: Gauge::default(),
            pool_files: Gauge::default(),
            chunk_files: Gauge::default(),
            open_chunks: Gauge::default(),
            full: Gauge::default(),
            heartbeat_failures: Counter::default(),
            rejected_peers: Counter::default(),
            stalled: Gauge::default(),
            relays: Gauge::default(),
            level: Gauge::default(),
        };

        let registry = registry.sub_registry_with_prefix("spline_chunkserver");
        let m = &metrics;
        registry.register(
            "requests",
            "chunk requests by operation and outcome",
            m.requests.clone(),
        );
        registry.register(
            "request_seconds",
            "time to answer chunk requests",
            m.request_seconds.clone(),
        );
        registry.register(
            "request_bytes",
            "bytes of data in chunk requests and answers",
            m.request_bytes.clone(),
        );
        registry.register(
            "apply_seconds",
            "time to apply a batch of log entries",
            m.apply_seconds.clone(),
        );
        registry.register(
            "checkpoint_seconds",
            "time of copyset checkpoints",
            m.checkpoint_seconds.clone(),
        );
        registry.register(
            "written_once_bytes",
            "bytes of large writes that were not written to the log first",
            m.written_once.clone(),
        );

        registry.register("checksum_errors", "damaged blocks found", m.checksum_errors.clone());
        registry.register("scrubbed_bytes", "bytes checked by scrubbing", m.scrubbed.clone());
        registry.register(
            "differing_chunks",
            "chunks that differ between replicas",
            m.differing.clone(),
        );
        registry.register(
            "blocks_mended",
            "damaged blocks written again from a peer",
            m.repaired.clone(),
        );
        registry.register(
            "lost_chunks",
            "chunks with parts missing at a start",
            m.lost_chunks.clone(),
        );

        registry.register("fenced", "logged commands refused by the fence", m.fenced.clone());
        registry.register("seals", "snapshots sealed for their first read", m.seals.clone());
        registry.register("rollbacks", "rollbacks carried out by replicas", m.rollbacks.clone());
        registry.register("grants", "grants to read from a follower", m.grants.clone());
        registry.register(
            "tenant_refusals",
            "requests beyond the stored bytes or the ids of a tenant",
            m.tenant_refusals.clone(),
        );
        registry.register(
            "grant_waits",
            "commands that waited for the grants of an older session",
            m.grant_waits.clone(),
        );
        registry.register(
            "follower_reads",
            "reads answered for a gateway on this host",
            m.follower_reads.clone(),
        );

        registry.register("copysets", "replicas on this server", m.copysets.clone());
        registry.register("relays", "connections relayed to other chunkservers", m.relays.clone());
        registry.register("leaders", "replicas on this server that lead", m.leaders.clone());
        registry.register(
            "pool_files",
            "space ready for use, in chunks of 16 MiB",
            m.pool_files.clone(),
        );
        registry.register(
            "chunk_files",
            "space in use, in chunks of 16 MiB",
            m.chunk_files.clone(),
        );
        registry.register("open_chunks", "chunks with checksums in memory", m.open_chunks.clone());
        registry.register("full", "1 while no more chunks fit", m.full.clone());
        registry.register(
            "heartbeat_failures",
            "heartbeats without answer",
            m.heartbeat_failures.clone(),
        );
        registry.register(
            "refused_connections",
            "connections refused because they were for another server",
            m.rejected_peers.clone(),
        );
        registry.register(
            "received_frames",
            "chunk requests and raft messages by transport",
            m.frames.clone(),
        );
        registry.register(
            "denied_requests",
            "requests that their sender may not make",
            m.denied.clone(),
        );

        // Each series starts at 0, so that its first event shows as an increase.
        let _ = (
            [true, false].map(|is_tls| m.frames(is_tls)),
            [Denial::WrongRole, Denial::ForeignGroup, Denial::ForeignVolume]
                .map(|why| m.denied(why)),
        );
        registry.register(
            "stalled_seconds",
            "time for which the IO thread has not answered",
            m.stalled.clone(),
        );

        registry.register("cluster_level", "the cluster's level", m.level.clone());
        metrics
    }

    /// The counter of the frames that arrive with TLS, or without.
    pub fn frames(&self, is_tls: bool) -> Counter {
        self.frames.get_or_create(&[("transport", if is_tls { "tls" } else { "plain" })]).clone()
    }

    /// The counter of the requests that are refused for this reason.
    pub fn denied(&self, why: Denial) -> Counter {
        self.denied.get_or_create(&[("reason", why.label())]).clone()
    }

    /// Counts an answered request.
    pub fn answered(&self, op: ChunkOp, result: Result<(), Fault>, took: Duration) {
        let op = Text(op.name());
        let outcome = Text(result.err().map_or("done", Fault::name));
        self.request_seconds
            .get_or_create(&OpLabels { op: op.clone() })
            .observe(took.as_secs_f64());
        self.requests.get_or_create(&RequestLabels { op, outcome }).inc();
    }
}
