//! Calls the metadata server, and returns plain data. Only this module uses its generated types.
//!
//! Called by the commands. Must not know how results are printed.

pub mod activity;
pub(crate) mod audit;
pub(crate) mod backups;
pub mod disks;
pub mod error;
pub(crate) mod hosts;
pub(crate) mod join;
pub mod members;
pub mod recovery;
pub mod snapshots;
pub(crate) mod tasks;

use crate::mds::error::{Error, Result};
use crate::service::Service;
use crate::ui::limits::Limits;
use serde::Serialize;
use spline_rpc::cluster_id::{ClusterId, OtherCluster};
use spline_rpc::fault::cause_of;
use spline_rpc::leader::{Answered, Call, Failure, Leader, Repeat, is_passing};
use spline_rpc::mds as pb;
use spline_rpc::mds::cluster_client::ClusterClient;
use spline_rpc::mds::volumes_client::VolumesClient;
use spline_types::{BlockSize, ByteSize, LimitChanges, OnUnavailable, VolumeLimits, VolumeName};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

/// The service in error messages.
const SERVICE: Service = Service { name: "metadata server", flag: "--mds or SPLINE_MDS" };
/// Longest time for one call, including an election.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A server counts as dead after this much silence, if there are others. The operator's network may
/// be slow.
const SILENCE: Duration = Duration::from_secs(2);
/// Volumes in one answer. With the longest names, that is far below gRPC's limit of 4 MiB.
const PAGE_VOLUMES: u32 = 1000;

/// A call that changes nothing. Any cluster may answer it.
const LOOK: Call = Call { cluster: None, repeat: Repeat::Harmless };

/// A volume, as `volume ls` and `volume info` show it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Volume {
    /// Never reused.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Size that guests see, bytes.
    pub size_bytes: u64,
    /// What guests are told to align to, bytes.
    pub block_size: u32,
    /// When it was created, milliseconds since 1970.
    pub created_unix_ms: u64,
    /// `wait` or `fail-after:SECONDS`.
    pub on_unavailable: String,
    /// Segments (1 GiB) that are allocated.
    pub segments_allocated: u32,
    /// Bytes of one replica, as last reported.
    pub bytes_stored: u64,
    /// What its clients may do together.
    pub limits: Limits,
    /// Who has it open.
    pub session: Option<Session>,
    /// Number of its snapshots, without hidden ones.
    pub snapshots: u32,
    /// What a clone reads through to: `vm1@a`, `vm1` or `backup ID`. Empty for other volumes.
    pub parent: String,
    /// Length of the chain below a clone.
    pub layers: u32,
    /// Set while it is rolled back.
    pub rollback: Option<snapshots::Rollback>,
}

/// What becomes of the snapshots of a volume that is deleted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnapshotDisposal {
    /// They are deleted too.
    Delete,
    /// They stay, and can be read and cloned.
    Keep,
}

/// Who has a volume open.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Session {
    /// Number of the session. The highest one is valid.
    pub epoch: u64,
    /// The gateway's id.
    pub gateway: String,
    /// Since when, milliseconds since 1970.
    pub since_unix_ms: u64,
    /// What is left of the lease, milliseconds.
    pub lease_left_ms: u64,
}

/// The cluster, as `cluster status` shows it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ClusterStatus {
    /// The cluster's id, created when the metadata server was first started.
    pub cluster_id: String,
    /// Version of the metadata server.
    pub version: String,
    /// Number of volumes.
    pub volumes: u32,
    /// All chunkservers that ever registered.
    pub chunkservers: Vec<Chunkserver>,
    /// All raft groups.
    pub copysets: Vec<Copyset>,
    /// What happens to guests' writes in the worst case: `go_on`, `refused` (if they need new
    /// space), `wait`, or `unknown`. Empty if an older metadata server does not report this.
    pub writes: String,
    /// Problems that need action. Those that affect guests' writes come first.
    pub warnings: Vec<Warning>,
    /// The cluster's level, which decides which versions of its formats are written.
    pub level: u32,
    /// The newest level that the metadata server's build knows; 0 if it does not report one.
    pub newest_level: u32,
    /// Set while replicas are due to be rebuilt.
    pub rebuild: Option<Left>,
}

/// A check of all disks, as `cluster scrub` shows it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Scrub {
    /// Higher for each later check; 0 if none is known.
    pub number: u64,
    /// The volume whose data is checked; `null` for all.
    pub volume_id: Option<u64>,
    /// Most bytes per second that each chunkserver reads; 0: no limit.
    pub bytes_per_second: u64,
    /// All chunkservers, except those that were removed.
    pub chunkservers: Vec<ChunkserverScrub>,
}

/// How far a chunkserver has come with a check.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct ChunkserverScrub {
    /// Its id.
    pub id: u32,
    /// `waiting`, `checking`, `done`, `down`, or `old` if its build can not check.
    pub state: String,
    /// Bytes that were checked.
    pub checked_bytes: u64,
    /// Bytes that there are to check.
    pub total_bytes: u64,
    /// Bytes that could not be read.
    pub unread_bytes: u64,
    /// Damaged blocks that were found.
    pub damaged_blocks: u64,
    /// Those of them that were repaired.
    pub mended_blocks: u64,
    /// Replicas with other data than the leader's, which is here.
    pub differing_chunks: u64,
    /// Replicas that could not be compared with the leader's, which is here.
    pub uncompared_chunks: u64,
}

/// What is still to be copied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Left {
    /// Bytes.
    pub bytes_left: u64,
    /// The time that they take at the speed of the last minute; `null` if nothing was copied in it.
    pub seconds_left: Option<u64>,
}

/// A problem that needs action.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Warning {
    /// A word for programs.
    pub kind: String,
    /// What is wrong, and what to do.
    pub text: String,
}

/// A chunkserver as the metadata server sees it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Chunkserver {
    /// Its id.
    pub id: u32,
    /// Where it serves data.
    pub address: String,
    /// Its failure domain.
    pub zone: String,
    /// The name of its host, or the IP address if the host has not joined; empty if it is not
    /// known.
    pub host: String,
    /// `up`, `down` or `gone`.
    pub state: String,
    /// `ok`, or why it should lead nothing: `slow_disk`, `hanging_disk` or `bad_network`. Empty if
    /// that is not reported.
    pub health: String,
    /// Milliseconds since it last reported.
    pub last_heartbeat_ms: u64,
    /// Bytes it may use.
    pub capacity_bytes: u64,
    /// Bytes it uses.
    pub used_bytes: u64,
    /// There is no space for another chunk.
    pub full: bool,
    /// Replicas it holds.
    pub copysets: u32,
    /// Copysets it leads.
    pub leaders: u32,
    /// Its version.
    pub version: String,
    /// The newest level that its build knows; 0 if that is not reported.
    pub newest_level: u32,
    /// Its replicas that have not caught up.
    pub lagging: u32,
    /// Set while it is drained, and when it is empty.
    pub drain: Option<Left>,
    /// The rest of its maintenance, milliseconds; 0 if it has none.
    pub maintenance_left_ms: u64,
}

/// A copyset as the metadata server sees it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Copyset {
    /// Its id.
    pub id: u32,
    /// Chunkservers that hold a replica.
    pub members: Vec<u32>,
    /// The leader; `None` if it is unknown.
    pub leader: Option<u32>,
    /// Its raft term.
    pub term: u64,
    /// `healthy`, `degraded` or `unavailable`.
    pub state: String,
    /// Why it is not healthy.
    pub reason: Option<String>,
    /// A member has not yet shown the metadata leader that it keeps up.
    pub unproven: bool,
}

/// A connection to the metadata server.
#[derive(Clone, Debug)]
pub struct MdsClient {
    leader: Arc<Leader>,
    /// The given addresses, from the first that answers.
    addresses: Vec<String>,
    address: String,
    expected: Option<ExpectedCluster>,
}

/// The only cluster that may be changed.
#[derive(Clone)]
struct ExpectedCluster {
    id: ClusterId,
    /// Called for each answer of another cluster that is passed on.
    on_other: Arc<dyn Fn(&Error) + Send + Sync>,
}

impl fmt::Debug for ExpectedCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.id, f)
    }
}

impl MdsClient {
    /// Connects to the first of `addresses` (`host:port`, or the path of a socket) that answers.
    /// `relay` is the address of a gateway that passes calls on, and may be one of them.
    ///
    /// # Errors
    /// If none answers; the message says which were tried.
    pub async fn connect(addresses: &[String], relay: Option<&str>) -> Result<Self> {
        let address = SERVICE.find(addresses).await?;
        let mut addresses: Vec<_> =
            addresses.iter().skip_while(|other| **other != address).cloned().collect();

        // The gateway finds the leader by itself, so it is used alone or not at all.
        if let Some(relay) = relay {
            addresses.retain(|other| (other == relay) == (address == relay));
        }
        Ok(Self { leader: Arc::new(leader_at(&addresses)), addresses, address, expected: None })
    }

    /// Lets only the cluster `id` make changes. Another one still answers calls that change
    /// nothing, and `on_other` is called for each such answer.
    pub fn expecting(
        self,
        id: ClusterId,
        on_other: impl Fn(&Error) + Send + Sync + 'static,
    ) -> Self {
        Self { expected: Some(ExpectedCluster { id, on_other: Arc::new(on_other) }), ..self }
    }

    /// The given addresses, from the first that answers.
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Creates a volume.
    ///
    /// # Errors
    /// The server's error, or that it does not answer. The same holds for every call below.
    pub async fn create(
        &self,
        name: &VolumeName,
        size: ByteSize,
        block_size: u32,
        on_unavailable: OnUnavailable,
        limits: VolumeLimits,
    ) -> Result<Volume> {
        let request = pb::CreateVolumeRequest {
            name: name.to_string(),
            size_bytes: size.0,
            block_size,
            on_unavailable: on_unavailable.to_string(),
            limits: limits.to_string(),
            provisional: false,
        };
        let volume = volume(
            self.change(request, |to, request| async {
                VolumesClient::new(to).create(request).await
            })
            .await?,
        );
        if volume.limits != limits.into() {
            return Err(Error::LimitsIgnored {
                volume: name.to_string(),
                limits: limits.to_string(),
                address: self.address.clone(),
            });
        }
        Ok(volume)
    }

    /// Creates a volume that the metadata server deletes if it is left alone before it is renamed.
    pub async fn create_provisional(
        &self,
        name: &VolumeName,
        size: ByteSize,
        block_size: BlockSize,
    ) -> Result<()> {
        let request = pb::CreateVolumeRequest {
            name: name.to_string(),
            size_bytes: size.0,
            block_size: block_size.bytes(),
            provisional: true,
            ..Default::default()
        };
        self.change(request, |to, request| async { VolumesClient::new(to).create(request).await })
            .await
            .map(drop)
    }

    /// All volumes.
    pub async fn list(&self) -> Result<Vec<Volume>> {
        let (mut all, mut next) = (Vec::new(), Some(String::new()));
        while let Some(after) = next {
            let (volumes, more) = self.page(after).await?;
            all.extend(volumes);
            next = more;
        }
        Ok(all)
    }

    /// Some volumes whose names follow `after`, and `after` for the next page if there is one.
    pub async fn page(&self, after: String) -> Result<(Vec<Volume>, Option<String>)> {
        let reply = self
            .look(pb::ListVolumesRequest { after, limit: PAGE_VOLUMES }, |to, request| async {
                VolumesClient::new(to).list(request).await
            })
            .await?;
        Ok((reply.volumes.into_iter().map(volume).collect(), reply.next))
    }

    /// One volume.
    pub async fn get(&self, name: &VolumeName) -> Result<Volume> {
        let request = pb::GetVolumeRequest { name: name.to_string() };
        self.look(request, |to, request| async { VolumesClient::new(to).get(request).await })
            .await
            .map(volume)
    }

    /// One volume, or `None` if there is none of that name.
    pub async fn find(&self, name: &VolumeName) -> Result<Option<Volume>> {
        let request = pb::GetVolumeRequest { name: name.to_string() };
        match self
            .leader
            .ask(LOOK, request, |to, request| async { VolumesClient::new(to).get(request).await })
            .await
        {
            Err(Failure::Refused { status, .. }) if status.code() == Code::NotFound => Ok(None),
            result => self.explain(result).map(volume).map(Some),
        }
    }

    /// Grows a volume.
    pub async fn resize(&self, name: &VolumeName, size: ByteSize) -> Result<Volume> {
        let request = pb::ResizeVolumeRequest { name: name.to_string(), size_bytes: size.0 };
        self.ensure(request, |to, request| async { VolumesClient::new(to).resize(request).await })
            .await
            .map(volume)
    }

    /// Changes the limits of a volume.
    pub async fn set_limits(&self, name: &VolumeName, changes: &LimitChanges) -> Result<Volume> {
        let request = pb::SetLimitsRequest { name: name.to_string(), changes: changes.to_string() };
        self.change(request, |to, request| async {
            VolumesClient::new(to).set_limits(request).await
        })
        .await
        .map(volume)
    }

    /// Renames a volume; with `force` even if the gateway that has it open does not respond.
    pub async fn rename(
        &self,
        name: &VolumeName,
        new_name: &VolumeName,
        force: bool,
    ) -> Result<Volume> {
        let (name, new_name) = (name.to_string(), new_name.to_string());
        let request = pb::RenameVolumeRequest { name, new_name, force };
        self.change(request, |to, request| async { VolumesClient::new(to).rename(request).await })
            .await
            .map(volume)
    }

    /// Deletes a volume; `force` as in [`rename`](Self::rename).
    pub async fn delete(
        &self,
        name: &VolumeName,
        force: bool,
        snapshots: Option<SnapshotDisposal>,
    ) -> Result<()> {
        let snapshots = match snapshots {
            None => "",
            Some(SnapshotDisposal::Delete) => "delete",
            Some(SnapshotDisposal::Keep) => "keep",
        };
        let request =
            pb::DeleteVolumeRequest { name: name.to_string(), force, snapshots: snapshots.into() };
        self.change(request, |to, request| async { VolumesClient::new(to).delete(request).await })
            .await
            .map(drop)
    }

    /// Removes a chunkserver whose disk is lost. Returns in how many copysets it had a replica.
    pub async fn lose_chunkserver(&self, id: u32) -> Result<u32> {
        let request = pb::RemoveChunkserverRequest { chunkserver_id: id, lost: true };
        let reply = self
            .change(request, |to, request| async { ClusterClient::new(to).remove(request).await })
            .await?;
        Ok(reply.copysets)
    }

    /// Raises the cluster's level. Returns the old and the new one.
    pub async fn upgrade_cluster(&self, force: bool) -> Result<(u32, u32)> {
        let request = pb::UpgradeClusterRequest { force };
        let reply = self
            .change(request, |to, request| async { ClusterClient::new(to).upgrade(request).await })
            .await?;
        Ok((reply.from, reply.level))
    }

    /// Begins a check of all disks.
    pub async fn scrub(&self, volume: Option<&VolumeName>, rate: u64) -> Result<Scrub> {
        let volume = volume.map(VolumeName::to_string).unwrap_or_default();
        let request = pb::ScrubRequest { volume, bytes_per_second: rate };
        self.change(request, |to, request| async { ClusterClient::new(to).scrub(request).await })
            .await
            .map(scrub)
    }

    /// How far the last check of all disks has come.
    pub async fn scrub_status(&self) -> Result<Scrub> {
        self.look(pb::ScrubStatusRequest {}, |to, request| async {
            ClusterClient::new(to).scrub_status(request).await
        })
        .await
        .map(scrub)
    }

    /// Chunkservers and copysets.
    pub async fn status(&self) -> Result<ClusterStatus> {
        let reply = self
            .look(pb::StatusRequest {}, |to, request| async {
                ClusterClient::new(to).status(request).await
            })
            .await?;
        Ok(ClusterStatus {
            cluster_id: reply.cluster_id,
            version: reply.version,
            volumes: reply.volumes,
            chunkservers: reply.chunkservers.into_iter().map(chunkserver).collect(),
            copysets: reply.copysets.into_iter().map(copyset).collect(),
            writes: reply.writes,
            warnings: (reply.warnings.into_iter())
                .map(|pb::Warning { kind, text }| Warning { kind, text })
                .collect(),
            level: reply.level,
            newest_level: reply.newest_level,
            rebuild: reply.rebuild.map(left),
        })
    }

    /// Makes a call that changes nothing.
    async fn look<M: Clone, T, F>(
        &self,
        message: M,
        send: impl Fn(Channel, Request<M>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.explain(self.leader.ask(LOOK, message, send).await)
    }

    /// Makes a call that changes something. It names the cluster that is meant, so that another one
    /// refuses it.
    async fn change<M: Clone, T, F>(
        &self,
        message: M,
        send: impl Fn(Channel, Request<M>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let call = Call { cluster: self.expected_id(), repeat: Repeat::Never };
        // Begins at the given address again: only a server on this host can tell which user calls.
        self.explain(leader_at(&self.addresses).ask(call, message, send).await)
    }

    /// As [`change`](Self::change), for a call that succeeds if things are as asked already. It is
    /// repeated if the leader changes.
    async fn ensure<M: Clone, T, F>(
        &self,
        message: M,
        send: impl Fn(Channel, Request<M>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let call = Call { cluster: self.expected_id(), repeat: Repeat::Harmless };
        self.explain(leader_at(&self.addresses).ask(call, message, send).await)
    }

    fn expected_id(&self) -> Option<&ClusterId> {
        self.expected.as_ref().map(|expected| &expected.id)
    }

    /// Takes the message out of an answer, or says why there is none.
    fn explain<T>(&self, result: Result<Answered<T>, Failure>) -> Result<T> {
        match result {
            Ok(answer) => {
                if let Some(expected) = &self.expected
                    && let Err(clusters) = expected.id.check(answer.cluster.as_ref())
                {
                    (expected.on_other)(&self.other_cluster(clusters));
                }
                Ok(answer.message)
            }
            Err(Failure::OtherCluster { other, .. }) => Err(self.other_cluster(other)),
            Err(Failure::Unreachable { tried }) => Err(Error::Unavailable(tried.to_string())),
            Err(Failure::Refused { address, status }) => Err(self.refusal(address, &status)),
        }
    }

    fn refusal(&self, address: String, status: &Status) -> Error {
        // An error of another cluster says nothing about the expected one's volumes.
        let answered = ClusterId::named_in(status.metadata());
        if let Some(Err(clusters)) = self.expected_id().map(|id| id.check(answered.as_ref())) {
            return self.other_cluster(clusters);
        }

        match status.code() {
            Code::Unimplemented => SERVICE.not_understood(&address),
            _ if is_passing(status) && answered.is_none() => {
                Error::OutcomeUnknown { cause: cause_of(status), address }
            }
            Code::Unavailable => Error::Unavailable(format!("{} mds={address}", status.message())),
            code if status.message().is_empty() => {
                Error::Refused { code, message: format!("{code} mds={address}") }
            }
            _ => Error::refusal(status),
        }
    }

    fn other_cluster(&self, clusters: OtherCluster) -> Error {
        Error::OtherCluster { address: self.address.clone(), clusters }
    }
}

fn leader_at(addresses: &[String]) -> Leader {
    let user = spline_rpc::caller::name_or_number(rustix::process::geteuid().as_raw());
    Leader::new(addresses.to_vec(), CALL_TIMEOUT).with_silence(SILENCE).as_user(user)
}

fn volume(pb: pb::Volume) -> Volume {
    Volume {
        id: pb.id,
        name: pb.name,
        size_bytes: pb.size_bytes,
        block_size: pb.block_size,
        created_unix_ms: pb.created_unix_ms,
        on_unavailable: pb.on_unavailable,
        segments_allocated: pb.segments_allocated,
        bytes_stored: pb.bytes_stored,
        limits: Limits::read(&pb.limits),
        snapshots: pb.snapshots,
        parent: pb.parent,
        layers: pb.layers,
        rollback: pb.rollback.map(snapshots::rollback),
        session: pb.session.map(|s| Session {
            epoch: s.epoch,
            gateway: s.gateway,
            since_unix_ms: s.since_unix_ms,
            lease_left_ms: s.lease_left_ms,
        }),
    }
}

fn left(pb: pb::CopiesLeft) -> Left {
    Left { bytes_left: pb.bytes, seconds_left: pb.seconds }
}

fn chunkserver(pb: pb::ChunkserverStatus) -> Chunkserver {
    Chunkserver {
        id: pb.id,
        address: pb.address,
        zone: pb.zone,
        host: pb.host,
        state: pb.state,
        health: pb.health,
        last_heartbeat_ms: pb.last_heartbeat_ms,
        capacity_bytes: pb.capacity_bytes,
        used_bytes: pb.used_bytes,
        full: pb.full,
        copysets: pb.copysets,
        leaders: pb.leaders,
        newest_level: pb.newest_level,
        lagging: pb.lagging,
        drain: pb.drain.map(left),
        maintenance_left_ms: pb.maintenance_left_ms,
        version: pb.version,
    }
}

fn scrub(pb: pb::ScrubReply) -> Scrub {
    let asked = pb.asked.unwrap_or_default();
    let chunkserver = |pb: pb::ChunkserverScrub| {
        let report = pb.report.unwrap_or_default();
        ChunkserverScrub {
            id: pb.chunkserver_id,
            state: pb.state,
            checked_bytes: report.checked_bytes,
            total_bytes: report.total_bytes,
            damaged_blocks: report.damaged_blocks,
            mended_blocks: report.mended_blocks,
            differing_chunks: report.differing_chunks,
            uncompared_chunks: report.uncompared_chunks,
            unread_bytes: report.unread_bytes,
        }
    };
    Scrub {
        number: asked.number,
        volume_id: Some(asked.volume_id).filter(|id| *id > 0),
        bytes_per_second: asked.bytes_per_second,
        chunkservers: pb.chunkservers.into_iter().map(chunkserver).collect(),
    }
}

fn copyset(pb: pb::CopysetStatus) -> Copyset {
    let leader = (pb.leader != 0).then_some(pb.leader);
    let reason = Some(pb.reason).filter(|reason| !reason.is_empty());
    Copyset {
        id: pb.id,
        members: pb.members,
        leader,
        term: pb.term,
        state: pb.state,
        reason,
        unproven: pb.unproven,
    }
}
