//! The heartbeat: reports to the metadata server, and carries out the orders that come back.
//!
//! [`Heartbeat::run`] loops from start to shutdown. [`crate::control::messages`] has the reports and orders,
//! [`transport`] sends them, [`crate::control::address_book`] stores what the metadata server has told, [`usage`]
//! keeps reports short. Must not know: generated types, chunk files. Replicas serve without it.
//! While no metadata server answers, no replica is created, moved or deleted.

mod eras;
mod systemd_unit;
pub mod transport;
pub mod usage;

use crate::blocking::blocking;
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
/// A removed replica is deleted once it has heard from no leader for this long. A leader that still
/// talks to it relies on it.
const UNHEARD_FOR: Duration = Duration::from_secs(10);
/// How often the revision of the metadata is saved if nothing else has changed.
const KEEP_EVERY: Duration = Duration::from_secs(10);
/// Copysets of which checkpoints are made at once on a full disk.
const RELIEVED_AT_ONCE: usize = 4;
/// A member without a vote is removed if so many heartbeats in a row do not name it. A single
/// answer may be older than the order that added it.
const FORSAKEN_BEATS: u32 = 5;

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

/// Kinds of work on a copyset. One of each kind runs at a time.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Work {
    /// A change of its members or its leader. It may take as long as the copy of a replica.
    Members,
    /// Work that frees disk space or avoids a full disk.
    Space,
    /// Orders about snapshots.
    Eras,
}

/// State that is kept between heartbeats.
#[derive(Default)]
struct Memory {
    /// Copysets with a change under way. The metadata server repeats its orders until it sees them
    /// done.
    busy: Arc<Mutex<HashSet<(CopysetId, Work)>>>,
    /// Deleted volumes whose removal was ordered. It is reported when it is done.
    reclaims: BTreeMap<CopysetId, BTreeSet<VolumeId>>,
    eras: Arc<eras::Done>,
    /// Removed replicas, and since when they have heard from no leader.
    removed: HashMap<CopysetId, Instant>,
    /// Replicas that should be here but do not run.
    absent: BTreeMap<CopysetId, (ReplicaId, Standing)>,
    /// For members without a vote of copysets that are led here: how many heartbeats in a row did
    /// not name them.
    forsaken: HashMap<(CopysetId, NodeId), u32>,
    /// The copyset that was last relieved.
    relieved: Option<CopysetId>,
    book: Vec<Place>,
    /// The revision of the metadata that was saved last, and when.
    kept: Option<(Revision, Instant)>,
    assignments: Arc<[Assignment]>,
    digests: Digests,
    usage: Reported,
    unit: String,
    /// A heartbeat of this process was answered.
    was_answered: bool,
    /// Heartbeats in a row that have failed.
    failures: u32,
    /// Ends the pause when a change of members, leader or snapshots is done, because the next
    /// change or a user waits for that report.
    changed: Arc<Notify>,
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

    async fn carry_out(&self, memory: &mut Memory, orders: Orders, seen: Revision) {
        self.server.full.store(Arc::new(orders.full));
        memory.was_answered = true;
        let had = std::mem::replace(&mut memory.digests, orders.digests);
        // An older metadata server sends everything.
        let is_older = orders.digests == Digests::default();
        memory.usage.forget(|id| orders.usage_wanted.contains(id));
        if is_older || orders.digests.assignments != had.assignments {
            memory.assignments = orders.assignments.into();
        }
        if (is_older || orders.digests.book != had.book) && orders.book != memory.book {
            let places = orders.book.clone();
            let book =
                tokio::task::spawn_blocking(move || resolve(&places)).await.unwrap_or_default();
            self.server.book.store(Arc::new(book.clone()));
            self.copysets.host().set_addresses(book);
            memory.book = orders.book;
            memory.kept = None;
        }
        // The level is saved before anything is written in its versions, so that no older build
        // starts here afterwards.
        let level = &self.copysets.disk().level;
        if orders.level > level.get() {
            memory.kept = None;
        }
        let is_kept = |(kept, at): (Revision, Instant)| {
            kept == seen || (kept.history == seen.history && at.elapsed() < KEEP_EVERY)
        };
        if !memory.kept.is_some_and(is_kept) {
            let newest = orders.level.max(level.get());
            let (dir, book) = (self.data_dir.clone(), memory.book.clone());
            match blocking(move || save(&dir, seen, newest, &book)).await {
                Ok(()) => {
                    if newest > level.get() {
                        tracing::info!(level = %newest, "the cluster has a new level");
                        level.raise(newest);
                    }
                    memory.kept = Some((seen, Instant::now()));
                }
                Err(error) => {
                    tracing::warn!(%error, "could not save what the metadata server has told")
                }
            }
        }
        self.scrub.ask(orders.scrub);
        self.remove(memory, &orders.removed);
        self.copysets.retire_damaged().await;
        memory.absent.clear();
        for assignment in Arc::clone(&memory.assignments).iter() {
            self.assign(memory, assignment).await;
        }
        for (id, replica) in self.copysets.unlogged() {
            // The metadata server names only reported replicas as removed.
            memory.absent.entry(id).or_insert((replica, Standing::Lost));
            if let Err(error) =
                self.copysets.let_go(id, replica, orders.removed.contains(&(id, replica))).await
            {
                tracing::error!(
                    copyset = %id,
                    error = format!("{error:#}"),
                    "could not delete a replica whose log is damaged"
                );
            }
        }
        self.drop_forsaken(memory, &orders.operators);
        for operator in orders.operators {
            self.operate(memory, operator);
        }
        memory.reclaims.clear();
        for (copyset, volume) in orders.reclaims {
            memory.reclaims.entry(copyset).or_default().insert(volume);
            self.reclaim(memory, copyset, volume);
        }
        for (copyset, left) in memory.eras.left(orders.eras) {
            self.log_eras(memory, copyset, left);
        }
    }

    fn log_eras(&self, memory: &Memory, id: CopysetId, orders: Vec<EraOrder>) {
        let Some(copyset) = self.copysets.get(id) else { return };
        if !memory.busy.lock().expect("no panic under the lock").insert((id, Work::Eras)) {
            return;
        }
        let (busy, changed, done) =
            (Arc::clone(&memory.busy), Arc::clone(&memory.changed), Arc::clone(&memory.eras));
        self.tasks.spawn(async move {
            let is_done = done.carry_out(&copyset, orders).await;
            busy.lock().expect("no panic under the lock").remove(&(id, Work::Eras));
            if is_done {
                changed.notify_one();
            }
        });
    }

    async fn assign(&self, memory: &mut Memory, assignment: &Assignment) {
        let Assignment { id, replica, joins, .. } = *assignment;
        let copyset = match self.copysets.get(id) {
            Some(copyset) if copyset.group().node() == node_of(replica) => copyset,
            // Another replica of this copyset is here. If the assigned one joins, the other is
            // removed first. If the assigned one is a member already, it was here and is lost.
            Some(_) if joins => return,
            Some(_) => {
                memory.absent.insert(id, (replica, Standing::Lost));
                return;
            }
            // The previous replica is being deleted.
            None if memory
                .busy
                .lock()
                .expect("no panic under the lock")
                .contains(&(id, Work::Members)) =>
            {
                return;
            }
            None => match self.create(assignment).await {
                Ok(Ok(copyset)) => copyset,
                Ok(Err(standing)) => {
                    memory.absent.insert(id, (replica, standing));
                    return;
                }
                Err(error) => {
                    let error = format!("{error:#}");
                    memory.absent.insert(id, (replica, Standing::Stopped));
                    return tracing::error!(
                        copyset = %id, error, "assigned replica could not be created"
                    );
                }
            },
        };
        copyset.tell_members(&assignment.members);
        let first = assignment.members.first() == Some(&replica);
        if assignment.bootstrap && first && copyset.group().status().voters.is_empty() {
            let members: Vec<_> = assignment.members.iter().copied().map(node_of).collect();
            self.change(memory, id, Work::Members, "bootstrap", move |group: Group| async move {
                group.bootstrap(&members).await
            });
        }
    }

    /// Creates an empty replica if its id was never here, and if it is being added or is one of the
    /// copyset's first replicas. Any other missing replica has lost what it had promised. It is
    /// reported as lost, and then replaced under another id.
    async fn create(
        &self,
        assignment: &Assignment,
    ) -> anyhow::Result<Result<Arc<Copyset>, Standing>> {
        let Assignment { id, replica, joins, .. } = *assignment;
        match self.copysets.standing(id, replica) {
            Standing::New if joins || replica.number() == 0 => {
                self.copysets.create(id, replica).await.map(Ok)
            }
            Standing::Stopped => Ok(Err(Standing::Stopped)),
            Standing::Unlogged => Ok(Err(Standing::Lost)),
            Standing::New | Standing::Lost => {
                tracing::error!(copyset = %id, %replica, "replica is lost, it will be replaced");
                self.copysets.forget(id, replica.number()).await?;
                Ok(Err(Standing::Lost))
            }
        }
    }

    /// Deletes replicas that are no longer members. A replica that no order names is kept, because
    /// the metadata server may not know it.
    fn remove(&self, memory: &mut Memory, removed: &[(CopysetId, ReplicaId)]) {
        let now = Instant::now();
        memory.removed.retain(|id, _| removed.iter().any(|(removed, _)| removed == id));
        for (id, replica) in removed.iter().copied() {
            let Some(copyset) = self.copysets.get(id) else { continue };
            if copyset.group().node() != node_of(replica) || copyset.group().is_in_touch() {
                memory.removed.remove(&id);
                continue;
            }
            let unheard_since = *memory.removed.entry(id).or_insert(now);
            if now.duration_since(unheard_since) < UNHEARD_FOR
                || !memory.busy.lock().expect("no panic under the lock").insert((id, Work::Members))
            {
                continue;
            }
            let copysets = Arc::clone(&self.copysets);
            let busy = Arc::clone(&memory.busy);
            self.tasks.spawn(async move {
                match copysets.remove(id).await {
                    Ok(()) => tracing::info!(
                        copyset = %id, %replica, "replica deleted, it is no longer a member"
                    ),
                    Err(error) => {
                        tracing::error!(
                            copyset = %id,
                            error = format!("{error:#}"),
                            "could not delete a replica"
                        );
                    }
                }
                busy.lock().expect("no panic under the lock").remove(&(id, Work::Members));
            });
        }
    }

    /// Removes members without a vote that no order adds any more: the replacement was given up,
    /// perhaps while another replica led. Completes changes of voters that such a leader left half
    /// done.
    fn drop_forsaken(&self, memory: &mut Memory, operators: &[Operator]) {
        let mut forsaken = HashMap::new();
        for (id, copyset) in self.copysets.all() {
            let status = copyset.group().status();
            if status.role != Role::Leader {
                continue;
            }
            if status.is_joint {
                self.change(
                    memory,
                    id,
                    Work::Members,
                    "complete a change",
                    |group: Group| async move { group.change_members(&[], &[]).await },
                );
                continue;
            }
            let is_ordered = |learner: &NodeId| {
                operators.iter().any(|operator| match operator {
                    Operator::ChangeMembers { copyset, add, .. } => {
                        *copyset == id && add.iter().any(|new| node_of(*new) == *learner)
                    }
                    Operator::Transfer { .. } => false,
                })
            };
            let mut due = Vec::new();
            for learner in status.learners.into_iter().filter(|learner| !is_ordered(learner)) {
                let beats = memory.forsaken.get(&(id, learner)).map_or(1, |beats| beats + 1);
                forsaken.insert((id, learner), beats);
                if beats.is_multiple_of(FORSAKEN_BEATS) {
                    due.push(learner);
                }
            }
            if due.is_empty() {
                continue;
            }
            let group = copyset.group().clone();
            // Runs beside other changes of the copyset, because a change that adds such a member
            // waits until it is removed.
            self.tasks.spawn(async move {
                match group.change_members(&[], &due).await {
                    Ok(()) => {
                        tracing::info!(
                            copyset = %id,
                            learners = ?due,
                            "unneeded members without a vote removed"
                        );
                    }
                    Err(error) => {
                        tracing::warn!(
                            copyset = %id, %error, "members without a vote could not be removed yet"
                        );
                    }
                }
            });
        }
        memory.forsaken = forsaken;
    }

    fn operate(&self, memory: &Memory, operator: Operator) {
        match operator {
            Operator::ChangeMembers { copyset, add, remove } => {
                let [add, remove] =
                    [add, remove].map(|ids| ids.into_iter().map(node_of).collect::<Vec<_>>());
                self.change(
                    memory,
                    copyset,
                    Work::Members,
                    "change members",
                    move |group: Group| async move { group.change_members(&add, &remove).await },
                );
            }
            Operator::Transfer { copyset, to } => {
                self.change(
                    memory,
                    copyset,
                    Work::Members,
                    "transfer leader",
                    move |group: Group| async move {
                        let status = group.status();
                        let member = status
                            .voters
                            .into_iter()
                            .filter(|voter| chunkserver_of(*voter) == to)
                            .max();
                        match member {
                            Some(member) => group.transfer_leadership(member).await,
                            None => Err(RaftError::Refused(format!(
                                "no member there: chunkserver={to}"
                            ))),
                        }
                    },
                );
            }
        }
    }

    fn reclaim(&self, memory: &Memory, id: CopysetId, volume: VolumeId) {
        let Some(copyset) = self.copysets.get(id) else { return };
        let gone =
            copyset.shared().fence.read().expect("no panic under the lock").is_deleted(volume);
        if gone || !memory.busy.lock().expect("no panic under the lock").insert((id, Work::Space)) {
            return;
        }
        let busy = Arc::clone(&memory.busy);
        self.tasks.spawn(async move {
            if let Err(fault) = copyset.propose(Command::DeleteVolume(volume), Bytes::new()).await {
                tracing::info!(
                    copyset = %id, %volume, %fault, "could not remove a deleted volume yet"
                );
            }
            busy.lock().expect("no panic under the lock").remove(&(id, Work::Space));
        });
    }

    /// Runs `work` on a copyset's group, unless other work of that kind is under way.
    fn change<F>(
        &self,
        memory: &Memory,
        id: CopysetId,
        kind: Work,
        what: &'static str,
        work: impl FnOnce(Group) -> F + Send + 'static,
    ) where
        F: Future<Output = Result<(), RaftError>> + Send + 'static,
    {
        let Some(copyset) = self.copysets.get(id) else { return };
        if !memory.busy.lock().expect("no panic under the lock").insert((id, kind)) {
            return;
        }
        let busy = Arc::clone(&memory.busy);
        let changed = Arc::clone(&memory.changed);
        self.tasks.spawn(async move {
            let outcome = work(copyset.group().clone()).await;
            match &outcome {
                Ok(()) => tracing::info!(copyset = %id, what, "copyset changed"),
                Err(error) => {
                    tracing::warn!(copyset = %id, what, %error, "copyset could not be changed yet")
                }
            }
            busy.lock().expect("no panic under the lock").remove(&(id, kind));
            if outcome.is_ok() && kind == Work::Members {
                changed.notify_one();
            }
        });
    }

    /// If an entry here waits for disk space, clients of this leader wait too. So a replica that
    /// has room is asked to lead.
    fn step_aside(&self, memory: &Memory) {
        let full = self.server.full.load_full();
        for (id, copyset) in self.copysets.all() {
            if !copyset.shared().starved.load(Ordering::Acquire) {
                continue;
            }
            if copyset.group().status().role == Role::Leader {
                let me = self.id;
                let full = Arc::clone(&full);
                self.change(
                    memory,
                    id,
                    Work::Space,
                    "step aside, the disk is full",
                    move |_| async move {
                        copyset.hand_on_for_room(|id| id != me && !full.contains(&id)).await
                    },
                );
            }
        }
    }

    /// Makes checkpoints of some copysets, in turn, if changes wait for slots that only checkpoints
    /// free.
    fn relieve(&self, memory: &mut Memory) {
        self.copysets.disk().keep_files();
        if !self.copysets.disk().slabs.needs_checkpoints() {
            return;
        }
        let all = self.copysets.all();
        let after =
            |(id, _): &&(CopysetId, Arc<Copyset>)| memory.relieved.is_none_or(|last| *id > last);
        let (later, before): (Vec<_>, Vec<_>) = all.iter().partition(after);
        let next: Vec<_> =
            later.into_iter().chain(before).map(|(id, _)| *id).take(RELIEVED_AT_ONCE).collect();
        for id in next {
            memory.relieved = Some(id);
            self.change(memory, id, Work::Space, "checkpoint", move |group: Group| async move {
                group.checkpoint().await
            });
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
