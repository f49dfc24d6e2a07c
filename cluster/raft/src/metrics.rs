//! The crate's counters and histograms, registered once per host.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

/// Counters of one host; incremented from any task.
#[derive(Debug)]
pub(crate) struct Metrics {
    pub(crate) proposals: Counter,
    pub(crate) proposals_refused: Counter,
    pub(crate) log_waits: Counter,
    pub(crate) propose_seconds: Histogram,
    pub(crate) round_proposals: Histogram,
    pub(crate) applied: Counter,
    pub(crate) replayed: Counter,
    pub(crate) reads_by_lease: Counter,
    pub(crate) reads_by_round: Counter,
    pub(crate) reads_refused: Counter,
    pub(crate) appends_sent: Counter,
    pub(crate) appends_received: Counter,
    pub(crate) entries_sent: Counter,
    pub(crate) elections: Counter,
    pub(crate) votes_withheld: Counter,
    pub(crate) heartbeats_refused: Counter,
    pub(crate) requests_refused: Counter,
    pub(crate) checkpoints: Counter,
    pub(crate) snapshots_sent: Counter,
    pub(crate) proposals_paced: Counter,
    pub(crate) snapshot_items_sent: Counter,
    pub(crate) snapshot_bytes_sent: Counter,
    pub(crate) snapshot_items_received: Counter,
    pub(crate) links_broken: Counter,
    pub(crate) replicas_ended: Counter,
    pub(crate) peers_lost: Gauge,
    pub(crate) applied_early: Counter,
    pub(crate) leader_transfers: Counter,
    pub(crate) sick: Gauge,
}

impl Metrics {
    /// A count that grows while this host reads or writes for clients, as a leader or as a
    /// follower.
    pub(crate) fn client_requests(&self) -> u64 {
        self.applied.get() + self.reads_by_lease.get() + self.reads_by_round.get()
    }

    pub(crate) fn register(registry: &mut Registry) -> Metrics {
        let mut counter = |name: &str, help: &str| {
            let counter = Counter::default();
            registry.register(format!("spline_raft_{name}"), help, counter.clone());
            counter
        };

        let metrics = Metrics {
            proposals: counter("proposals", "Commands proposed here"),
            proposals_refused: counter(
                "proposals_refused",
                "Proposals that ended without an answer",
            ),
            log_waits: counter("log_waits", "Proposals that waited for room in the log"),
            applied: counter("applied", "Commands applied"),
            replayed: counter(
                "replayed",
                "Commands applied that were already in the log at the start",
            ),
            reads_by_lease: counter("reads_by_lease", "Reads allowed by the leader lease alone"),
            reads_by_round: counter("reads_by_round", "Reads that needed a round to the followers"),
            reads_refused: counter("reads_refused", "Reads refused: not the leader, or no quorum"),
            appends_sent: counter("appends_sent", "Append messages sent"),
            appends_received: counter("appends_received", "Append messages received"),
            entries_sent: counter("entries_sent", "Log entries sent to followers"),
            elections: counter("elections", "Elections this host asked for, pre-votes included"),
            votes_withheld: counter(
                "votes_withheld",
                "Votes withheld while a leader had its lease",
            ),
            heartbeats_refused: counter(
                "beats_refused",
                "Heartbeats that a follower refused, sent again for their group alone",
            ),
            requests_refused: counter(
                "requests_refused",
                "Requests of peers refused because too many wait or the log has no room",
            ),
            checkpoints: counter("checkpoints", "Checkpoints completed"),
            snapshots_sent: counter(
                "snapshots_sent",
                "Snapshots that their receiver has installed",
            ),
            proposals_paced: counter(
                "proposals_paced",
                "Proposals that waited because writes outrun the copy of a replica",
            ),
            snapshot_items_sent: counter("snapshot_items_sent", "Snapshot items sent"),
            snapshot_bytes_sent: counter("snapshot_bytes_sent", "Bytes of snapshot items sent"),
            snapshot_items_received: counter("snapshot_items_received", "Snapshot items received"),
            links_broken: counter("links_broken", "Connections to peers that broke"),
            replicas_ended: counter(
                "replicas_ended",
                "Replicas that ended before they were stopped",
            ),
            applied_early: counter(
                "applied_early",
                "Commands answered before this leader's own log had them",
            ),
            leader_transfers: counter(
                "handovers",
                "Leaderships given up because of this host's disk or network",
            ),
            peers_lost: Gauge::default(),
            sick: Gauge::default(),
            // 20 µs to 10 s.
            propose_seconds: Histogram::new(exponential_buckets(20e-6, 2.0, 20)),
            round_proposals: Histogram::new(exponential_buckets(1.0, 2.0, 12)),
        };

        let latency = metrics.propose_seconds.clone();
        registry.register("spline_raft_propose_seconds", "Time from proposal to answer", latency);
        let lost = metrics.peers_lost.clone();
        registry.register("spline_raft_peers_lost", "Peers that do not answer now", lost);
        registry.register(
            "spline_raft_sick",
            "1 while the disk or the network here is far worse than the peers'",
            metrics.sick.clone(),
        );
        let sizes = metrics.round_proposals.clone();
        registry.register(
            "spline_raft_round_proposals",
            "Proposals gathered into one round",
            sizes,
        );
        metrics
    }
}
