//! Metrics of the metadata server, all named `spline_mds_*`.
//!
//! Called by [`crate::storage::state_machine`] (applied commands), [`crate::service`] (requests)
//! and [`crate::ops::chunkservers`] (gauges, on each tick).

pub(crate) mod file_systems;
pub(crate) mod heartbeats;
pub(crate) mod hosts;
pub(crate) mod mirrors;
pub(crate) mod pools;
pub(crate) mod snapshots;
pub(crate) mod tasks;
pub(crate) mod tenants;

use crate::condition::{self, Condition, Writes};
use heartbeats::HeartbeatMetrics;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use spline_metadata::command::Outcome;
use spline_process::metrics::latency_histogram;
use spline_types::Level;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Request {
    method: &'static str,
    code: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Method {
    method: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Applied {
    command: &'static str,
    outcome: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct State {
    state: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Kind {
    kind: &'static str,
}

/// Metrics of applied commands.
#[derive(Clone, Debug)]
pub(crate) struct ApplyMetrics {
    commands: Family<Applied, Counter>,
    seconds: Histogram,
}

impl ApplyMetrics {
    /// Counts an applied command.
    pub(crate) fn applied(&self, command: &'static str, outcome: &Outcome) {
        let outcome = outcome.as_ref().map_or_else(|refusal| refusal.kind.name(), |_| "done");
        self.commands.get_or_create(&Applied { command, outcome }).inc();
    }

    /// Records the time in which a batch was written to the tables.
    pub(crate) fn batch(&self, took: Duration) {
        self.seconds.observe(took.as_secs_f64());
    }
}

/// All metrics of a metadata server.
#[derive(Clone, Debug)]
pub(crate) struct Metrics {
    /// Metrics of applied commands.
    pub apply: ApplyMetrics,
    /// Number of refused calls that were meant for another cluster.
    pub foreign_callers: Counter,
    /// Number of audited calls whose outcome is not in the audit log.
    pub unaudited: Counter,
    /// What heartbeats cost.
    pub heartbeats: HeartbeatMetrics,
    /// Snapshots and clones.
    pub snapshots: snapshots::SnapshotMetrics,
    /// Pools and the trash.
    pub pools: pools::PoolMetrics,
    /// Hosts and their certificates.
    pub hosts: hosts::HostMetrics,
    /// Tasks, workers and schedules.
    pub tasks: tasks::TaskMetrics,
    file_systems: file_systems::FileSystemMetrics,
    tenants: tenants::TenantMetrics,
    mirrors: mirrors::MirrorMetrics,
    requests: Family<Request, Counter>,
    request_seconds: Family<Method, Histogram>,
    operators_started: Family<Method, Counter>,
    volumes: Gauge,
    deletions: Gauge,
    sessions: Gauge,
    waiters: Gauge,
    nvme_exports: Gauge,
    nvme_unserved: Gauge,
    nvme_portals: Gauge,
    operators: Gauge,
    chunkservers: Family<State, Gauge>,
    copysets: Family<State, Gauge>,
    volume_health: Family<State, Gauge>,
    writes: Family<State, Gauge>,
    warnings: Family<Kind, Gauge>,
    level: Gauge,
    leader: Gauge,
    members: Family<State, Gauge>,
}

/// The metadata servers, as their leader sees them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MemberMetrics {
    /// Those that vote.
    pub voters: usize,
    /// Those of them that answer and have caught up.
    pub answering: usize,
    /// Those that do not vote.
    pub learners: usize,
}

/// Values of all gauges.
#[derive(Clone, Debug, Default)]
pub(crate) struct Levels {
    /// Volumes.
    pub volumes: usize,
    /// Deleted volumes whose chunks are not all removed yet.
    pub deletions: usize,
    /// Volumes in the trash.
    pub trash: usize,
    /// The pools whose figures are known.
    pub pools: Vec<pools::PoolLevels>,
    /// All tenants.
    pub tenants: Vec<tenants::TenantLevels>,
    /// All mirrors.
    pub mirrors: Vec<mirrors::MirrorLevels>,
    /// Sessions with a valid lease.
    pub sessions: usize,
    /// Leases of gateways that wait for a volume.
    pub waiters: usize,
    /// NVMe exports.
    pub nvme_exports: usize,
    /// NVMe exports that no portal serves.
    pub nvme_unserved: usize,
    /// NVMe portals that are up.
    pub nvme_portals: usize,
    /// File systems, their servers and mounts.
    pub file_systems: file_systems::FileSystemLevels,
    /// Replacements and transfers in progress.
    pub operators: usize,
    /// Number of chunkservers in each state.
    pub chunkservers: Vec<(&'static str, usize)>,
    /// Number of copysets in each state.
    pub copysets: Vec<(&'static str, usize)>,
    /// Number of volumes with each health.
    pub volume_health: Vec<(&'static str, usize)>,
    /// The condition that `cluster status` shows.
    pub condition: Condition,
    /// The cluster's level.
    pub level: Level,
}

impl Metrics {
    /// Registers all metrics.
    pub(crate) fn new(registry: &mut Registry) -> Self {
        let metrics = Self {
            apply: ApplyMetrics { commands: Family::default(), seconds: latency_histogram() },
            foreign_callers: Counter::default(),
            unaudited: Counter::default(),
            heartbeats: HeartbeatMetrics::new(registry),
            snapshots: snapshots::SnapshotMetrics::new(registry),
            pools: pools::PoolMetrics::new(registry),
            tasks: tasks::TaskMetrics::new(registry),
            hosts: hosts::HostMetrics::new(registry),
            file_systems: file_systems::FileSystemMetrics::new(registry),
            tenants: tenants::TenantMetrics::new(registry),
            mirrors: mirrors::MirrorMetrics::new(registry),
            requests: Family::default(),
            request_seconds: Family::new_with_constructor(latency_histogram),
            operators_started: Family::default(),
            volumes: Gauge::default(),
            deletions: Gauge::default(),
            sessions: Gauge::default(),
            waiters: Gauge::default(),
            nvme_exports: Gauge::default(),
            nvme_unserved: Gauge::default(),
            nvme_portals: Gauge::default(),
            operators: Gauge::default(),
            chunkservers: Family::default(),
            copysets: Family::default(),
            volume_health: Family::default(),
            writes: Family::default(),
            warnings: Family::default(),
            level: Gauge::default(),
            leader: Gauge::default(),
            members: Family::default(),
        };

        registry.register(
            "spline_warning",
            "1 for each kind of warning of the cluster",
            metrics.warnings.clone(),
        );
        let mds = registry.sub_registry_with_prefix("spline_mds");
        let m = metrics.clone();
        mds.register("unaudited_calls", "Calls whose outcome the audit log lacks", m.unaudited);
        mds.register("commands", "Commands applied, by kind and outcome", m.apply.commands);
        mds.register("apply_seconds", "Time to apply a batch and write its rows", m.apply.seconds);
        mds.register("requests", "Requests served, by method and status", m.requests);
        mds.register("request_seconds", "Time to serve a request", m.request_seconds);
        mds.register("operators_started", "Operators started, by kind", m.operators_started);

        mds.register("volumes", "Volumes", m.volumes);
        mds.register("deletions", "Deleted volumes whose chunks are not all removed", m.deletions);
        mds.register("sessions", "Sessions with a live lease", m.sessions);
        mds.register("waiters", "Gateways that wait for a volume, once for each volume", m.waiters);
        mds.register("nvme_exports", "NVMe exports", m.nvme_exports);
        mds.register(
            "nvme_exports_unserved",
            "NVMe exports that no portal serves",
            m.nvme_unserved,
        );
        mds.register("nvme_portals_up", "NVMe portals that are up", m.nvme_portals);
        mds.register("operators", "Operators in flight", m.operators);
        mds.register("chunkservers", "Chunkservers, by state", m.chunkservers);
        mds.register("copysets", "Copysets, by state", m.copysets);
        mds.register(
            "volume_health",
            "Volumes, by the state of their worst copyset",
            m.volume_health,
        );

        mds.register("writes", "1 for what guests' writes do now", m.writes);
        mds.register(
            "warnings",
            "1 for each kind of warning that cluster status shows now",
            m.warnings,
        );
        mds.register(
            "strangers",
            "Calls refused because they are meant for another cluster",
            m.foreign_callers,
        );
        mds.register("cluster_level", "The cluster's level", m.level);
        mds.register("leader", "1 while this server leads", m.leader);
        mds.register("members", "Metadata servers, by state; 0 unless this one leads", m.members);

        metrics
    }

    /// Counts a request and records its time.
    pub(crate) fn request(&self, method: &'static str, code: &'static str, took: Duration) {
        self.requests.get_or_create(&Request { method, code }).inc();
        self.request_seconds.get_or_create(&Method { method }).observe(took.as_secs_f64());
    }

    /// Counts an operator that was started.
    pub(crate) fn operator(&self, method: &'static str) {
        self.operators_started.get_or_create(&Method { method }).inc();
    }

    /// Sets the gauges of the metadata servers; `None` if this one does not lead.
    pub(crate) fn members(&self, counts: Option<MemberMetrics>) {
        self.leader.set(counts.is_some().into());

        let MemberMetrics { voters, answering, learners } = counts.unwrap_or_default();
        for (state, count) in [("voters", voters), ("answering", answering), ("learners", learners)]
        {
            self.members.get_or_create(&State { state }).set(count as i64);
        }
    }

    /// Takes back what the gauges say of the cluster, because only the leader knows it.
    pub(crate) fn clear(&self, level: Level) {
        self.set(&Levels { level, ..Levels::default() });
        self.chunkservers.clear();
        self.copysets.clear();
        self.volume_health.clear();
        self.writes.clear();
    }

    /// Sets the gauges.
    pub(crate) fn set(&self, levels: &Levels) {
        self.volumes.set(levels.volumes as i64);
        self.deletions.set(levels.deletions as i64);
        self.pools.set(&levels.pools, levels.trash);
        self.tenants.set(&levels.tenants);
        self.mirrors.set(&levels.mirrors);
        self.sessions.set(levels.sessions as i64);
        self.waiters.set(levels.waiters as i64);
        self.nvme_exports.set(levels.nvme_exports as i64);
        self.nvme_unserved.set(levels.nvme_unserved as i64);
        self.nvme_portals.set(levels.nvme_portals as i64);
        self.file_systems.set(&levels.file_systems);
        self.operators.set(levels.operators as i64);
        for (state, count) in &levels.chunkservers {
            self.chunkservers.get_or_create(&State { state }).set(*count as i64);
        }
        for (state, count) in &levels.volume_health {
            self.volume_health.get_or_create(&State { state }).set(*count as i64);
        }
        for (state, count) in &levels.copysets {
            self.copysets.get_or_create(&State { state }).set(*count as i64);
        }
        self.level.set(levels.level.get().into());
        let Condition { writes, warnings } = &levels.condition;
        for other in Writes::ALL {
            self.writes
                .get_or_create(&State { state: other.name() })
                .set(i64::from(other == *writes));
        }
        for kind in condition::Kind::ALL {
            let is_shown = warnings.iter().any(|warning| warning.kind == *kind);
            self.warnings.get_or_create(&Kind { kind: kind.name() }).set(i64::from(is_shown));
        }
    }
}
