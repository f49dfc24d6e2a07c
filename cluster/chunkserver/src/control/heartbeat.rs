//! The heartbeat: reports to the metadata server, and carries out the orders that come back.
//!
//! [`Heartbeat::run`] loops from start to shutdown. [`crate::control::messages`] has the reports and orders,
//! [`transport`] sends them, [`crate::control::address_book`] stores what the metadata server has told, [`usage`]
//! keeps reports short. Must not know: generated types, chunk files. Replicas serve without it.
//! While no metadata server answers, no replica is created, moved or deleted.

mod systemd_unit;
pub mod transport;
pub mod usage;

use super::orders::{Work, eras};
use crate::control::address_book::{Place, Revision, resolve, save};
use crate::control::messages::Usage;
use crate::control::messages::{
    Assignment, CopysetReport, Digests, EraOrder, Operator, Orders, Report,
};
use crate::metrics::Metrics;
use crate::replica::copyset::{Copyset, chunkserver_of, node_of};
use crate::replica::registry::{Copysets, Standing};
use crate::replica::scrub::Scrub;
use crate::replica::server_state::ServerState;
use crate::service::rejected_peers::RejectedPeers;
use crate::state_machine::command::Command;
use bytes::Bytes;
use spline_raft::{Group, NodeId, RaftError, Role};
use spline_types::limits::CHUNK_BYTES;
use spline_types::{ChunkserverId, CopysetId, ReplicaId, VolumeId};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use transport::{MdsClient, MdsError};
use usage::Reported;

/// The allowed interval between heartbeats. The metadata server chooses one.
const INTERVAL: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(50)..=Duration::from_secs(10);
/// The pause after a heartbeat that nobody answered grows by this much each time, up to the
/// interval. Usually a new metadata leader is being elected, and it knows nothing of this server
/// before its report.
const RETRY_STEP: Duration = Duration::from_millis(50);

/// The heartbeat of one chunkserver.
pub struct Heartbeat {
    /// This server.
    pub id: ChunkserverId,
    /// The uuid of its directory.
    pub store_uuid: String,
    /// Connections that were refused.
    pub strangers: Arc<RejectedPeers>,
    /// The address that others use to reach this server.
    pub address: SocketAddr,
    /// The configured failure domain; empty means the one with which it registered.
    pub zone: String,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The replicas.
    pub copysets: Arc<Copysets>,
    /// Checks their blocks.
    pub scrub: Arc<Scrub>,
    /// State that the copysets read: addresses, and which servers are full.
    pub server: Arc<ServerState>,
    /// Counters.
    pub metrics: Arc<Metrics>,
    /// Ends the heartbeat.
    pub stop: CancellationToken,
    /// Changes under way.
    pub tasks: TaskTracker,
}

/// State that is kept between heartbeats.
#[derive(Default)]
pub(super) struct Memory {
    /// Copysets with a change under way. The metadata server repeats its orders until it sees them
    /// done.
    pub(super) busy: Arc<Mutex<HashSet<(CopysetId, Work)>>>,
    /// Deleted volumes whose removal was ordered. It is reported when it is done.
    pub(super) reclaims: BTreeMap<CopysetId, BTreeSet<VolumeId>>,
    pub(super) eras: Arc<eras::Done>,
    /// Removed replicas, and since when they have heard from no leader.
    pub(super) removed: HashMap<CopysetId, Instant>,
    /// Replicas that should be here but do not run.
    pub(super) absent: BTreeMap<CopysetId, (ReplicaId, Standing)>,
    /// For members without a vote of copysets that are led here: how many heartbeats in a row did
    /// not name them.
    pub(super) forsaken: HashMap<(CopysetId, NodeId), u32>,
    /// The copyset that was last relieved.
    pub(super) relieved: Option<CopysetId>,
    pub(super) book: Vec<Place>,
    /// The revision of the metadata that was saved last, and when.
    pub(super) kept: Option<(Revision, Instant)>,
    pub(super) assignments: Arc<[Assignment]>,
    pub(super) digests: Digests,
    pub(super) usage: Reported,
    pub(super) unit: String,
    /// A heartbeat of this process was answered.
    pub(super) was_answered: bool,
    /// Heartbeats in a row that have failed.
    pub(super) failures: u32,
    /// Ends the pause when a change of members, leader or snapshots is done, because the next
    /// change or a user waits for that report.
    pub(super) changed: Arc<Notify>,
}

impl Memory {
    /// A copy of what a report needs, now that a heartbeat was answered.
    fn known(&self) -> Self {
        let (absent, unit) = (self.absent.clone(), self.unit.clone());
        Self { absent, unit, digests: self.digests, was_answered: true, ..Self::default() }
    }
}

impl Heartbeat {
    /// Sends heartbeats until `stop`.
    pub async fn run(self, mut mds: MdsClient) {
        let mut memory = Memory { unit: systemd_unit::own(), ..Memory::default() };
        let started = Instant::now();
        let mut interval = Duration::from_secs(1);
        loop {
            let mut report = self.report(&memory, started.elapsed());
            // An older metadata server takes all usage for the whole.
            memory.usage.forget(|_| memory.digests == Digests::default());
            memory.usage.shorten(&mut report.copysets);
            let pause = tokio::select! {
                () = self.stop.cancelled() => return,
                answer = mds.heartbeat(report) => match answer {
                    Ok(orders) => {
                        if std::mem::take(&mut memory.failures) > 0 {
                            tracing::info!("metadata server answers again");
                        }
                        interval = orders.interval.clamp(*INTERVAL.start(), *INTERVAL.end());
                        self.take_health(&orders);
                        let (known, seen) = (memory.known(), mds.seen());
                        tokio::select! {
                            biased;
                            () = self.carry_out(&mut memory, orders, seen) => {}
                            () = self.keep_reporting(&mut mds, &known, started, interval) => return,
                        }
                        interval
                    }
                    Err(error) => {
                        self.metrics.heartbeat_failures.inc();
                        memory.failures = memory.failures.saturating_add(1);
                        let pause = retry_after(&error, memory.failures, interval);
                        if memory.failures == 1 || pause == interval {
                            self.tell(&error);
                        }
                        pause
                    }
                },
            };
            self.relieve(&mut memory);
            self.step_aside(&memory);
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = tokio::time::sleep(pause) => {}
                () = memory.changed.notified() => tokio::time::sleep(*INTERVAL.start()).await,
            }
        }
    }

    /// Reports until `stop`, while orders wait for the disk. Other orders are ignored; they are
    /// repeated.
    async fn keep_reporting(
        &self,
        mds: &mut MdsClient,
        known: &Memory,
        started: Instant,
        interval: Duration,
    ) {
        let reporting = async {
            loop {
                tokio::time::sleep(interval).await;
                match mds.heartbeat(self.report(known, started.elapsed())).await {
                    Ok(orders) => self.take_health(&orders),
                    Err(_) => _ = self.metrics.heartbeat_failures.inc(),
                }
            }
        };
        self.stop.run_until_cancelled(reporting).await;
    }

    fn take_health(&self, orders: &Orders) {
        self.copysets.host().set_thresholds(orders.thresholds);
        self.copysets.host().set_demoted(orders.is_demoted);
    }

    fn tell(&self, error: &MdsError) {
        match error {
            MdsError::OtherCluster { .. } => tracing::warn!(
                %error,
                data_dir = %self.data_dir.display(),
                "orders of another cluster's metadata server are ignored, replicas keep serving; \
                 if their own cluster is gone for good, empty data_dir to join the other one"
            ),
            MdsError::Refused(_) => {
                tracing::warn!(%error, "no orders from the metadata server, replicas keep serving")
            }
            MdsError::Unavailable(_) => {
                tracing::warn!(%error, "metadata server does not answer, replicas keep serving");
            }
        }
    }

    fn report(&self, memory: &Memory, running: Duration) -> Report {
        let disk = self.copysets.disk();
        let usage = disk.slabs.usage();
        let full = disk.slabs.full();
        let all = self.copysets.all();
        let here = all.iter().map(|(id, copyset)| report_of(*id, copyset, memory));
        let absent = memory.absent.iter().map(|(id, (replica, standing))| CopysetReport {
            id: *id,
            replica: *replica,
            lost: *standing == Standing::Lost,
            stopped: *standing == Standing::Stopped,
            ..CopysetReport::default()
        });
        let copysets: Vec<_> = here.chain(absent).collect();
        let count = |n: usize| i64::try_from(n).unwrap_or(i64::MAX);
        self.metrics.copysets.set(count(copysets.len()));
        self.metrics.leaders.set(count(copysets.iter().filter(|report| report.leader).count()));
        let chunks = |bytes: u64| i64::try_from(bytes / u64::from(CHUNK_BYTES)).unwrap_or(i64::MAX);
        self.metrics.pool_files.set(chunks(usage.free));
        self.metrics.chunk_files.set(chunks(usage.used));
        self.metrics.open_chunks.set(count(disk.io.cached_chunks()));
        self.metrics.full.set(i64::from(full));
        self.metrics.level.set(disk.level.get().get().into());
        Report {
            id: self.id,
            store_uuid: self.store_uuid.clone(),
            refusals: self.strangers.lately(Instant::now()),
            address: self.address.to_string(),
            zone: self.zone.clone(),
            digests: memory.digests,
            is_first: !memory.was_answered,
            running,
            unit: memory.unit.clone(),
            speed: self.copysets.host().disk_speed(),
            symptom: self.copysets.host().symptom(),
            capacity: usage.capacity,
            used: usage.used,
            full,
            lost_peers: self
                .copysets
                .host()
                .lost_peers()
                .into_iter()
                .map(|host| ChunkserverId::new(host.0))
                .collect(),
            level: disk.level.get(),
            scrub: self.scrub.progress(),
            copysets,
        }
    }
}

/// The pause after so many failed heartbeats in a row. A refusal lasts until a person acts.
fn retry_after(error: &MdsError, failures: u32, interval: Duration) -> Duration {
    match error {
        MdsError::Unavailable(_) => RETRY_STEP.saturating_mul(failures).min(interval),
        MdsError::Refused(_) | MdsError::OtherCluster { .. } => interval,
    }
}

fn report_of(id: CopysetId, copyset: &Copyset, memory: &Memory) -> CopysetReport {
    let status = copyset.group().status();
    let index =
        |position: Option<spline_raft::LogPosition>| position.map_or(0, |position| position.index);
    let mut report = CopysetReport {
        id,
        replica: ReplicaId::from_raw(copyset.group().node().0),
        leader: status.role == Role::Leader,
        led_by: status.leader.map(chunkserver_of),
        term: status.term,
        applied: index(status.applied),
        log_end: index(status.last_log),
        stopped: status.role == Role::Stopped,
        ..CopysetReport::default()
    };
    if report.leader {
        let ids = |nodes: Vec<NodeId>| {
            nodes.into_iter().map(|node| ReplicaId::from_raw(node.0)).collect()
        };
        let shared = copyset.shared();
        if status.is_settled && !status.is_joint {
            report.members = ids(status.voters);
            report.learners = ids(status.learners);
        }
        report.usage = Usage::whole(shared.store.usage());
        report.awaiting_snapshot = ids(copyset.group().awaiting_snapshot());
        report.copied = copyset.group().copied_bytes();
        report.orders_done = memory.eras.of(id);
        let asked = memory.reclaims.get(&id).into_iter().flatten().copied();
        // Taken last, because `apply` waits for it, and counting shared slots takes long.
        let fence = shared.fence.read().expect("no panic under the lock");
        report.reclaimed = asked.filter(|volume| fence.is_deleted(*volume)).collect();
    }
    report
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unanswered_heartbeat_is_repeated_soon_and_a_refused_one_is_not() {
        let (interval, silence) = (Duration::from_secs(1), MdsError::Unavailable(String::new()));
        let pauses = [1, 2, 5, u32::MAX]
            .map(|failures| retry_after(&silence, failures, interval).as_millis());
        assert_eq!(pauses, [50, 100, 250, 1000]);
        assert_eq!(retry_after(&MdsError::Refused(String::new()), 1, interval), interval);
    }
}
