//! All replicas of one data directory, and what they share: the WAL, the connections to the peers,
//! the clock.
//!
//! Used by the chunkserver and the metadata server. A group's own state is in `hosted_replica`.

use crate::sole_member::{self, SoleMember};
use fnv::FnvHashMap;
use std::collections::HashMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use openraft::{Config, Raft, SnapshotPolicy};
use prometheus_client::registry::Registry;
use spline_disk::DiskSpeed;
use spline_types::ClusterLevel;
use spline_wire::{Frame, FrameSender, Identity};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::blob_store::BlobStore;
use crate::checkpoints::{Purge, checkpoint};
use crate::codec::message::{ENTRIES_MAX, Request, To};
use crate::error::RaftError;
use crate::follower_lease::{Lease, Promise};
use crate::group::Group;
use crate::heartbeats;
use crate::host_health::{HostHealth, PeerHealth, Symptom, Thresholds};
use crate::hosted_replica::{Member, Timing};
use crate::leader_transfer;
use crate::log_store::LogStore;
use crate::metrics::Metrics;
use crate::network::Factory;
use crate::network::acks::Acks;
use crate::network::peers::{Address, Peers};
use crate::network::snapshot::{Receivers, Throttle};
use crate::openraft_instance::Replica;
use crate::openraft_types::TypeConfig;
use crate::proposal_quota::{self, ProposalQuota};
use crate::receiver;
use crate::request_quota::RequestQuota;
use crate::round_tracker::RoundTracker;
use crate::state_machine::StateMachine;
use crate::state_machine::adapter::Adapter;
use crate::ticker;
use crate::vocabulary::{GroupId, HostId, NodeId};
use crate::wal::{LogSpaceNeeds, Wal, WalConfig, WalDone};
use spline_process::clock::Moment;

/// A learner that is at most this many entries behind has caught up. It gets the rest during the
/// joint change.
pub(crate) const CAUGHT_UP_ENTRIES: u64 = 128;
/// Proposals and messages that may wait for one replica. The senders' windows keep far below this
/// (`bounded`).
const QUEUE_MESSAGES: u64 = 8192;
/// Steps of apply that may wait, each about a hundred bytes. The limit of the log's length lets far
/// fewer commit.
const APPLIES_MAX: u64 = 1 << 18;

/// How long openraft's core may take to end after its state machine has failed.
const CORE_LIMIT: Duration = Duration::from_secs(1);
/// How long a shutdown may spend on checkpoints. Service managers do not wait much longer for a
/// process to end.
const CHECKPOINTS_LIMIT: Duration = Duration::from_secs(5);
/// Checkpoints that a shutdown makes at once. Each syncs many files, but nothing else needs the
/// disk any more.
const CHECKPOINTS_AT_ONCE: usize = 8;
/// If the log past the checkpoint is shorter than this, replaying it takes less time than making a
/// checkpoint.
const REPLAYED_SOON_BYTES: u64 = 64 << 10;

/// How a host runs. The three timings must be the same on all hosts of a group.
#[derive(Clone, Debug)]
pub struct RaftConfig {
    /// The data directory's raft folder, which contains the WAL.
    pub dir: PathBuf,
    /// This host.
    pub host: HostId,
    /// How this host names itself to its peers.
    pub identity: Identity,
    /// The role that the certificates of its peers must have.
    pub peer_role: spline_trust::Role,
    /// How often a leader sends heartbeats.
    pub heartbeat: Duration,
    /// The shortest election timeout.
    pub election_min: Duration,
    /// A silent leader is replaced after this time, and one whose connection has ended after half
    /// of it.
    pub election_max: Duration,
    /// A group is checkpointed when its log since the last checkpoint has more bytes than this.
    pub checkpoint_log_bytes: u64,
    /// The write-ahead log. If it names an IO thread, the groups run there too.
    pub wal: WalConfig,
    /// The cluster's level, which decides in which versions this host writes.
    pub level: ClusterLevel,
    /// Most bytes per second that this host sends as snapshots; 0 means no limit.
    pub snapshot_bytes_per_second: u64,
    /// Saves messages and turns of openraft's core. Followers then apply, and the leader learns
    /// what the slower ones have, up to a heartbeat later.
    pub is_batching: bool,
}

impl RaftConfig {
    /// Returns the defaults for `host`, with the log in `dir`.
    pub fn new(dir: PathBuf, host: HostId) -> RaftConfig {
        RaftConfig {
            dir,
            host,
            identity: Identity::default(),
            peer_role: spline_trust::Role::Chunkserver,
            heartbeat: Duration::from_millis(250),
            election_min: Duration::from_millis(600),
            election_max: Duration::from_millis(1000),
            checkpoint_log_bytes: 64 << 20,
            wal: WalConfig::default(),
            level: ClusterLevel::default(),
            snapshot_bytes_per_second: 256 << 20,
            is_batching: false,
        }
    }
}

/// The raft host of a data directory. Clones share it. Dropping the last one stops the clock;
/// `shutdown` stops the groups.
#[derive(Clone)]
pub struct RaftHost(pub(crate) Arc<HostState>);

impl std::fmt::Debug for RaftHost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftHost").field("id", &self.0.id).finish_non_exhaustive()
    }
}

pub(crate) struct HostState {
    pub(crate) id: HostId,
    pub(crate) timing: Timing,
    pub(crate) checkpoint_log_bytes: u64,
    pub(crate) is_batching: bool,
    pub(crate) wal: Wal,
    level: ClusterLevel,
    pub(crate) peers: Arc<Peers>,
    pub(crate) health: Arc<HostHealth>,
    /// Wakes the clock early, because there is a new group.
    pub(crate) wake: Arc<tokio::sync::Notify>,
    request_quota: Arc<RequestQuota>,
    pub(crate) quota: Arc<ProposalQuota>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) tracker: Arc<RoundTracker>,
    pub(crate) throttle: Arc<Throttle>,
    openraft: Arc<Config>,
    /// Runs the groups and their connections.
    runtime: Handle,
    members: RwLock<FnvHashMap<GroupId, Arc<Member>>>,
    /// Held while a group is started or removed.
    changing: tokio::sync::Mutex<()>,
}

impl HostState {
    pub(crate) fn members(&self) -> Vec<Arc<Member>> {
        self.members.read().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    /// Makes checkpoints of the groups whose logs would take long to replay.
    async fn checkpoint_all(&self, members: &[Arc<Member>]) {
        let is_due = |member: &&Arc<Member>| {
            let bytes = member.log.bytes_since_checkpoint();
            member.is_running() && member.has_unsaved() && bytes >= REPLAYED_SOON_BYTES
        };
        let due = stream::iter(members.iter().filter(is_due));
        let purge = Purge::Usual(self.checkpoint_log_bytes);
        due.for_each_concurrent(CHECKPOINTS_AT_ONCE, |member| async move {
            if let Err(error) = checkpoint(member, purge).await {
                tracing::warn!(group = %member.id, %error, "checkpoint was not made");
            }
        })
        .await;
    }

    /// What peers are told.
    fn health(&self) -> PeerHealth {
        let thresholds = self.health.thresholds();
        let speed = self.wal.queue().speed(thresholds.stall_after);
        PeerHealth {
            service_time: speed.recent.max(speed.current),
            is_demoted: self.health.is_last_choice(),
            unreached: self.peers.unreached(&thresholds),
        }
    }

    async fn stop_member(&self, id: GroupId) {
        let member = self.members.write().unwrap_or_else(PoisonError::into_inner).remove(&id);
        if let Some(member) = member {
            member.stop().await;
        }
    }

    fn member(&self, id: GroupId) -> Option<Arc<Member>> {
        self.members.read().unwrap_or_else(PoisonError::into_inner).get(&id).cloned()
    }
}

/// The parts of a running replica that are outside openraft.
pub(crate) struct Parts {
    log: LogStore,
    acks: Arc<Acks>,
    receivers: Arc<Receivers>,
    promise: Arc<Promise>,
    /// Closes when the state machine has ended.
    machine: oneshot::Receiver<Infallible>,
}

impl HostState {
    /// Starts openraft with the group's log. The peers and the clock do not know the replica yet.
    pub(crate) async fn start_raft(
        &self,
        id: GroupId,
        node: NodeId,
        machine: Box<dyn StateMachine>,
    ) -> Result<(Raft<TypeConfig, Adapter>, Parts), RaftError> {
        // It reads the group's last entry from the disk.
        let wal = self.wal.clone();
        let level = self.level.clone();
        let log = tokio::task::spawn_blocking(move || LogStore::open(wal, id, level))
            .await
            .map_err(std::io::Error::from)??;

        let (alive, machine_gone) = oneshot::channel();
        let started = Arc::new(AtomicBool::new(false));
        let adapter =
            Adapter::new(id, machine, log.clone(), started.clone(), self.metrics.clone(), alive)?;
        let acks = Arc::<Acks>::default();
        let receivers = Arc::<Receivers>::default();
        let promise = Arc::new(Promise::new(self.timing.lease, log.vote()));
        let network = Factory {
            group: id,
            acks: acks.clone(),
            receivers: receivers.clone(),
            promise: promise.clone(),
            peers: self.peers.clone(),
            throttle: self.throttle.clone(),
            is_batching: self.is_batching,
        };
        let raft = Raft::new(node.0, self.openraft.clone(), network, log.clone(), adapter).await;
        let raft = raft.map_err(|fatal| {
            if log.is_damaged() {
                RaftError::Io(std::io::Error::new(
                    std::io::ErrorKind::InvalidData,
                    fatal.to_string(),
                ))
            } else {
                RaftError::Stopped(fatal.to_string())
            }
        })?;
        // openraft's core answers this after it has published what it recovered. The group's first
        // status must show the members.
        raft.is_initialized().await.map_err(|fatal| RaftError::Stopped(fatal.to_string()))?;
        started.store(true, Ordering::Release);
        Ok((raft, Parts { log, acks, receivers, promise, machine: machine_gone }))
    }

    /// Makes a running replica known to the peers and to the clock, and watches for its end.
    pub(crate) fn enter(
        &self,
        id: GroupId,
        node: NodeId,
        replica: Arc<dyn Replica>,
        parts: Parts,
    ) -> Group {
        let Parts { log, acks, receivers, promise, machine } = parts;
        let core = replica.gone();
        let member = Arc::new(Member::new(self, id, node, replica, log, acks, receivers, promise));
        tokio::spawn(watch(Arc::downgrade(&member), core, machine));
        self.members.write().unwrap_or_else(PoisonError::into_inner).insert(id, member.clone());
        self.wake.notify_one();
        Group { member, wal: self.wal.clone(), quota: self.quota.clone() }
    }
}

/// Waits until a replica has lost its core or its state machine, then stops the rest of it.
async fn watch(
    member: Weak<Member>,
    mut core: BoxFuture<'static, ()>,
    machine: oneshot::Receiver<Infallible>,
) {
    let core_is_gone = tokio::select! {
        () = &mut core => true,
        _ = machine => false,
    };
    let Some(member) = member.upgrade().filter(|member| member.falls_silent()) else { return };
    if !core_is_gone {
        // The core learns that its state machine has failed. It then ends by itself and logs the
        // reason.
        let _ = tokio::time::timeout(CORE_LIMIT, core).await;
    }
    member.ended().await;
}

fn openraft_config(config: &RaftConfig) -> Result<Config, RaftError> {
    let times = [config.heartbeat, config.election_min, config.election_max];
    if !times.is_sorted_by(|shorter, longer| shorter < longer) {
        return Err(RaftError::Refused(format!(
            "raft timings do not fit together, they must grow: {times:?}"
        )));
    }

    // The longest election timeout is the core's lease. Without its ticks, the other two times only
    // limit how long it waits for answers, so they are as long as it allows.
    let lease = (Lease::Half.of(config.election_max).as_millis() as u64).max(3);
    let config = Config {
        cluster_name: "spline".to_owned(),
        heartbeat_interval: lease - 2,
        election_timeout_min: lease - 1,
        election_timeout_max: lease,
        max_payload_entries: ENTRIES_MAX,
        replication_lag_threshold: CAUGHT_UP_ENTRIES,
        // `checkpoints` decides about checkpoints and purges.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // `ticker` is the clock.
        enable_tick: false,
        enable_elect: true,
        enable_pre_vote: Some(true),
        // A restarted leader must be elected again. Otherwise entries that it had sent but not
        // synced could get a second meaning in the same term.
        enable_leader_restore: Some(false),
        broadcast_submitted_on_append: Some(true),
        api_channel_size: Some(QUEUE_MESSAGES),
        notification_channel_size: Some(QUEUE_MESSAGES),
        // A core that waits for space in this channel answers no requests, so the channel must hold
        // all commits while apply waits for disk space.
        state_machine_channel_size: Some(APPLIES_MAX),
        ..Config::default()
    };
    config
        .validate()
        .map_err(|e| RaftError::Refused(format!("raft timings do not fit together: {e}")))
}

impl RaftHost {
    /// Opens the WAL of `config.dir` and recovers it.
    ///
    /// # Errors
    /// `Io` with the WAL's reason; `Refused` if the timings contradict each other.
    #[expect(
        clippy::unused_async,
        reason = "needs a runtime for its clock; callers must not rely on it being quick"
    )]
    pub async fn open(config: RaftConfig, metrics: &mut Registry) -> Result<RaftHost, RaftError> {
        let openraft = Arc::new(openraft_config(&config)?);
        let timing = Timing {
            heartbeat: config.heartbeat,
            election_min: config.election_min,
            lease: config.election_max,
        };

        // Recovery reads the whole log and blocks. Nothing else runs on this host yet, but other
        // hosts of the same process may.
        let wal_config = WalConfig { level: config.level.clone(), ..config.wal.clone() };
        let wal = Wal::open(&config.dir, wal_config, metrics);
        let (wal, _recovered) = wal.map_err(std::io::Error::other)?;

        let metrics = Arc::new(Metrics::register(metrics));
        let share = proposal_quota::share(config.wal.queue_bytes);
        let runtime =
            config.wal.queue.as_ref().map_or_else(Handle::current, |queue| queue.runtime().clone());
        let state = Arc::new(HostState {
            id: config.host,
            timing,
            checkpoint_log_bytes: config.checkpoint_log_bytes,
            is_batching: config.is_batching,
            request_quota: RequestQuota::new(share, wal.clone()),
            wal,
            level: config.level,
            peers: Arc::new(Peers::new(config.identity, config.peer_role, metrics.clone())),
            health: Arc::default(),
            wake: Arc::default(),
            quota: Arc::new(ProposalQuota::new(share)),
            metrics,
            throttle: Arc::new(Throttle::new(config.snapshot_bytes_per_second)),
            openraft,
            runtime,
            tracker: Arc::default(),
            members: RwLock::default(),
            changing: tokio::sync::Mutex::new(()),
        });

        state.runtime.spawn(ticker::run(Arc::downgrade(&state)));
        state.runtime.spawn(leader_transfer::run(Arc::downgrade(&state)));
        Ok(RaftHost(state))
    }

    /// From now on, the log leaves large data of commands to `blob_store`. Must be called before
    /// any group is started.
    pub fn attach(&self, blob_store: Arc<dyn BlobStore>) {
        self.0.wal.attach(blob_store);
    }

    /// Starts this host's replica `node` of a group.
    ///
    /// # Errors
    /// `AlreadyStarted`; `Io` if its log can not be read.
    pub fn start_group(
        &self,
        id: GroupId,
        node: NodeId,
        machine: Box<dyn StateMachine>,
    ) -> BoxFuture<'_, Result<Group, RaftError>> {
        let host = self.0.clone();
        // openraft starts its tasks on the runtime that calls it.
        let starting = self.0.runtime.spawn(async move {
            let _one = host.changing.lock().await;
            if host.member(id).is_some() {
                return Err(RaftError::AlreadyStarted(id.0));
            }
            let (raft, parts) = host.start_raft(id, node, machine).await?;
            Ok(host.enter(id, node, Arc::new(raft), parts))
        });
        // An `async fn` is compiled in each crate that awaits it, and with it all of openraft.
        Box::pin(
            async move { starting.await.map_err(|error| RaftError::Stopped(error.to_string()))? },
        )
    }

    /// Stops the replica and deletes its log. The user deletes what its state machine has stored.
    ///
    /// # Errors
    /// `Io` if the deletion could not be made durable.
    pub async fn remove_group(&self, id: GroupId) -> Result<(), RaftError> {
        let host = &self.0;
        let _one = host.changing.lock().await;
        host.stop_member(id).await;
        let (done, outcome) = WalDone::oneshot();
        host.wal.remove_group(id, done);
        outcome.await.map_err(|_| RaftError::Stopped("write-ahead log is closed".to_owned()))??;
        Ok(())
    }

    /// Stops the replica, and keeps its log.
    pub async fn stop_group(&self, id: GroupId) {
        let _one = self.0.changing.lock().await;
        self.0.stop_member(id).await;
    }

    /// Changes the log of a stopped replica so that it is the only member at its next start.
    ///
    /// # Errors
    /// `AlreadyStarted`; `Io` if the log can not be read or written.
    pub fn make_sole_member(
        &self,
        id: GroupId,
        member: SoleMember,
    ) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move {
            let host = &self.0;
            let _one = host.changing.lock().await;
            if host.member(id).is_some() {
                return Err(RaftError::AlreadyStarted(id.0));
            }
            Ok(sole_member::append(&host.wal, &host.level, id, member).await?)
        })
    }

    /// The number of batches that the log has synced in its life. A copy of the directory from
    /// before any of them has a lower number.
    pub fn log_sequence(&self) -> u64 {
        self.0.wal.sequence()
    }

    /// Replaces the address book. Peers that are not in it can not be reached.
    pub fn set_addresses(&self, book: HashMap<HostId, Address>) {
        self.0.peers.set_addresses(book);
    }

    /// Returns the peers that this host tries to reach without success.
    pub fn lost_peers(&self) -> Vec<HostId> {
        self.0.peers.lost()
    }

    /// Whether there is a connection to the replica's host now. A host that stops answering loses
    /// its connection within seconds.
    pub fn is_connected(&self, node: NodeId) -> bool {
        self.0.peers.peer(node.host()).is_up()
    }

    /// Sets when this host's disk and links count as bad.
    pub fn set_thresholds(&self, thresholds: Thresholds) {
        self.0.health.set_thresholds(thresholds);
    }

    /// While a host is demoted, it stands last for election, and its peers transfer leadership to
    /// it only if they must.
    pub fn set_demoted(&self, is_demoted: bool) {
        self.0.health.is_demoted.store(is_demoted, Ordering::Relaxed);
    }

    /// Why this host transfers its leaderships, now or in the last seconds.
    pub fn symptom(&self) -> Option<Symptom> {
        self.0.health.symptom()
    }

    /// Returns when this host next gives up work because of its disk. The callers that wait here
    /// should then be sent elsewhere.
    pub fn withdrawn(&self) -> impl Future<Output = ()> {
        self.0.health.withdrawn.notified()
    }

    /// How fast the log's disk is. Does not wait for it.
    pub fn disk_speed(&self) -> DiskSpeed {
        self.0.wal.queue().speed(self.0.health.thresholds().stall_after)
    }

    /// Returns the groups of which the log has any record.
    pub fn logged(&self) -> Vec<GroupId> {
        self.0.wal.groups()
    }

    /// Whether the log has any record of a group, which means that this host had a replica of it.
    pub fn has_log(&self, id: GroupId) -> bool {
        self.0.wal.group(id).is_some()
    }

    /// Handles a `RaftRequest` frame from the process's wire listener. The reply goes to `replies`.
    /// Never waits for a group.
    #[expect(clippy::unused_async, reason = "the caller must allow for back-pressure here")]
    pub async fn handle(&self, frame: Frame, replies: &FrameSender) {
        self.handle_if(frame, replies, |_| true);
    }

    /// Like [`RaftHost::handle`], for a peer that may speak only in some groups. `may_speak` is
    /// asked for each group that the frame names and that has a replica here.
    pub fn handle_if(
        &self,
        frame: Frame,
        replies: &FrameSender,
        may_speak: impl Fn(GroupId) -> bool,
    ) {
        let number = frame.request;
        match Request::from_frame(frame) {
            Ok((_, Request::Heartbeats(heartbeats, lease))) => {
                self.0.health.note_call(Moment::now());
                let find = |group| self.0.member(group).filter(|_| may_speak(group));
                let reply = heartbeats::receive(find, &heartbeats, lease, self.0.health());
                // A full queue means that the peer does not read. It then gets no promise.
                let _ = replies.try_send(reply.into_frame(number, replies.level()));
            }
            Ok((to, request)) => {
                match self.0.member(to.group).filter(|member| member.node == to.node) {
                    Some(_) if !may_speak(to.group) => {
                        let reason =
                            format!("the sender is not known as a member here: group={}", to.group);
                        receiver::refuse(number, reason, replies);
                    }
                    Some(member) => {
                        receiver::dispatch(
                            member,
                            request,
                            number,
                            replies.clone(),
                            &self.0.request_quota,
                        );
                    }
                    None => {
                        let To { group, node } = to;
                        receiver::refuse(
                            number,
                            format!("replica is not here: group={group} replica={node}"),
                            replies,
                        )
                    }
                }
            }
            Err(error) => {
                tracing::warn!(%error, "raft request could not be decoded");
                receiver::refuse(number, error.to_string(), replies);
            }
        }
    }

    /// Whether the log can not grow, or is far longer than its limit.
    pub fn is_overgrown(&self) -> bool {
        self.0.wal.is_overgrown()
    }

    /// Returns what the log needs of its disk. Other users of the disk must leave that much free.
    pub fn log_space_needs(&self) -> LogSpaceNeeds {
        self.0.wal.room()
    }

    /// Waits until the WAL has failed, and returns the reason. All groups have then stopped for
    /// good, and the process must end.
    pub async fn failed(&self) -> String {
        self.0.wal.failed().await
    }

    /// Stops all groups and closes the WAL. Groups are first checkpointed for a limited time, so
    /// that the next start has little to replay. Requests of peers are refused from the beginning,
    /// and groups that are led here send no more heartbeats, so that the peers elect other leaders
    /// meanwhile.
    pub async fn shutdown(&self) {
        let host = &self.0;
        let _one = host.changing.lock().await;
        let members: Vec<Arc<Member>> = host
            .members
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .drain()
            .map(|(_, member)| member)
            .collect();
        if tokio::time::timeout(CHECKPOINTS_LIMIT, host.checkpoint_all(&members)).await.is_err() {
            tracing::warn!(
                limit = ?CHECKPOINTS_LIMIT,
                "checkpoints take too long, the next start replays the rest"
            );
        }
        futures_util::future::join_all(members.iter().map(|member| member.stop())).await;
        host.peers.close();
        let wal = host.wal.clone();
        // A panic in there has been reported already.
        let _ = tokio::task::spawn_blocking(move || wal.close()).await;
    }
}
