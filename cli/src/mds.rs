//! Calls the metadata server, and returns plain data. Only this module uses its generated types.
//!
//! Called by the commands. Must not know how results are printed.

pub mod activity;
pub(crate) mod audit;
pub(crate) mod backups;
pub mod disks;
pub(crate) mod hosts;
pub(crate) mod join;
pub mod members;
pub mod recovery;
pub mod snapshots;
pub(crate) mod tasks;

use crate::flags::ADMIN_VARIABLE;
use crate::flags::GATEWAY_ADMIN;
use crate::flags::value::ItsSnapshots;
use crate::gateway_admin::{Admin, GatewayStatus};
use crate::service::Service;
use crate::ui::exit::Refused;
use crate::ui::limits::Limits;
use crate::ui::output::Output;
use anyhow::{anyhow, bail};
use serde::Serialize;
use spline_rpc::cluster_id::{ClusterId, OtherCluster};
use spline_rpc::fault::cause_of;
use spline_rpc::leader::{Answered, Call, Failure, Leader, Repeat, is_passing};
use spline_rpc::mds as pb;
use spline_rpc::mds::cluster_client::ClusterClient;
use spline_rpc::mds::volumes_client::VolumesClient;
use spline_types::{BlockSize, ByteSize, LimitChanges, OnUnavailable, VolumeLimits, VolumeName};
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

/// The service in error messages.
const SERVICE: Service = Service { name: "metadata server", flag: "--mds or SPLINE_MDS" };
/// Longest time for one call, including an election.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A server counts as dead after this much silence, if there are others. The operator's network may
/// be slow.
const SILENCE: Duration = Duration::from_secs(2);
/// Longest wait for a gateway to learn a volume's new size or limits, which it does when it renews
/// its lease: usually every 1.5 s.
const FOLLOWED_LIMIT: Duration = Duration::from_secs(10);
/// Time between two calls while waiting for that.
const FOLLOWED_LOOK: Duration = Duration::from_millis(100);
/// Longest wait for this host's gateway to report its cluster: more than a busy host needs, but
/// short enough that a hanging gateway does not block commands.
const GATEWAY_TIMEOUT: Duration = Duration::from_secs(2);
/// Volumes in one answer. With the longest names, that is far below gRPC's limit of 4 MiB.
const PAGE_VOLUMES: u32 = 1000;
/// Its value if no gateway should be asked.
const NO_GATEWAY: &str = "none";

/// A call that changes nothing. Any cluster may answer it.
const LOOK: Call = Call { cluster: None, repeat: Repeat::Harmless };
/// The warning that another cluster answers is printed only once.
static WARNED: Once = Once::new();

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
    home: Option<Home>,
}

/// The cluster that this host's gateway belongs to.
#[derive(Clone, Debug)]
struct Home {
    cluster: ClusterId,
    /// Where to print a warning about another cluster.
    output: Output,
}

impl MdsClient {
    /// Connects to the first of `addresses` (`host:port`, or the path of a socket) that answers.
    ///
    /// # Errors
    /// If none answers; the message says which were tried.
    pub async fn connect(addresses: &[String]) -> anyhow::Result<Self> {
        let address = SERVICE.find(addresses).await?;
        let mut addresses: Vec<_> =
            addresses.iter().skip_while(|other| **other != address).cloned().collect();
        // The gateway finds the leader by itself, so it is used alone or not at all.
        if let Some(relay) = crate::reach::relay() {
            addresses.retain(|other| (*other == relay) == (address == relay));
        }
        Ok(Self { leader: Arc::new(leader_at(&addresses)), addresses, address, home: None })
    }

    /// As [`connect`](Self::connect), but compares the cluster with that of this host's gateway. If
    /// they differ, changes are refused and a warning is printed.
    ///
    /// # Errors
    /// If none answers.
    pub async fn connect_at_home(addresses: &[String], output: Output) -> anyhow::Result<Self> {
        let (client, cluster) = tokio::join!(Self::connect(addresses), cluster_of_gateway());
        Ok(Self { home: cluster.map(|cluster| Home { cluster, output }), ..client? })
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
    ) -> anyhow::Result<Volume> {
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
            bail!(
                "the volume was created without its limits, because the metadata server is of an \
                 older build; upgrade that, then run `spline volume set {name} {limits}`: mds={}",
                self.address
            );
        }
        Ok(volume)
    }

    /// Creates a volume that the metadata server deletes if it is left alone before it is renamed.
    pub async fn create_provisional(
        &self,
        name: &VolumeName,
        size: ByteSize,
        block_size: BlockSize,
    ) -> anyhow::Result<()> {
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
    pub async fn list(&self) -> anyhow::Result<Vec<Volume>> {
        let (mut all, mut next) = (Vec::new(), Some(String::new()));
        while let Some(after) = next {
            let (volumes, more) = self.page(after).await?;
            all.extend(volumes);
            next = more;
        }
        Ok(all)
    }

    /// Some volumes whose names follow `after`, and `after` for the next page if there is one.
    pub async fn page(&self, after: String) -> anyhow::Result<(Vec<Volume>, Option<String>)> {
        let reply = self
            .look(pb::ListVolumesRequest { after, limit: PAGE_VOLUMES }, |to, request| async {
                VolumesClient::new(to).list(request).await
            })
            .await?;
        Ok((reply.volumes.into_iter().map(volume).collect(), reply.next))
    }

    /// One volume.
    pub async fn get(&self, name: &VolumeName) -> anyhow::Result<Volume> {
        let request = pb::GetVolumeRequest { name: name.to_string() };
        self.look(request, |to, request| async { VolumesClient::new(to).get(request).await })
            .await
            .map(volume)
    }

    /// One volume, or `None` if there is none of that name.
    pub async fn find(&self, name: &VolumeName) -> anyhow::Result<Option<Volume>> {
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
    pub async fn resize(&self, name: &VolumeName, size: ByteSize) -> anyhow::Result<Volume> {
        let request = pb::ResizeVolumeRequest { name: name.to_string(), size_bytes: size.0 };
        self.ensure(request, |to, request| async { VolumesClient::new(to).resize(request).await })
            .await
            .map(volume)
    }

    /// Changes the limits of a volume.
    pub async fn set_limits(
        &self,
        name: &VolumeName,
        changes: &LimitChanges,
    ) -> anyhow::Result<Volume> {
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
    ) -> anyhow::Result<Volume> {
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
        snapshots: Option<ItsSnapshots>,
    ) -> anyhow::Result<()> {
        let snapshots = match snapshots {
            None => "",
            Some(ItsSnapshots::Delete) => "delete",
            Some(ItsSnapshots::Keep) => "keep",
        };
        let request =
            pb::DeleteVolumeRequest { name: name.to_string(), force, snapshots: snapshots.into() };
        self.change(request, |to, request| async { VolumesClient::new(to).delete(request).await })
            .await
            .map(drop)
    }

    /// Removes a chunkserver whose disk is lost. Returns in how many copysets it had a replica.
    pub async fn lose_chunkserver(&self, id: u32) -> anyhow::Result<u32> {
        let request = pb::RemoveChunkserverRequest { chunkserver_id: id, lost: true };
        let reply = self
            .change(request, |to, request| async { ClusterClient::new(to).remove(request).await })
            .await?;
        Ok(reply.copysets)
    }

    /// Raises the cluster's level. Returns the old and the new one.
    pub async fn upgrade_cluster(&self, force: bool) -> anyhow::Result<(u32, u32)> {
        let request = pb::UpgradeClusterRequest { force };
        let reply = self
            .change(request, |to, request| async { ClusterClient::new(to).upgrade(request).await })
            .await?;
        Ok((reply.from, reply.level))
    }

    /// Begins a check of all disks.
    pub async fn scrub(&self, volume: Option<&VolumeName>, rate: u64) -> anyhow::Result<Scrub> {
        let volume = volume.map(VolumeName::to_string).unwrap_or_default();
        let request = pb::ScrubRequest { volume, bytes_per_second: rate };
        self.change(request, |to, request| async { ClusterClient::new(to).scrub(request).await })
            .await
            .map(scrub)
    }

    /// How far the last check of all disks has come.
    pub async fn scrub_status(&self) -> anyhow::Result<Scrub> {
        self.look(pb::ScrubStatusRequest {}, |to, request| async {
            ClusterClient::new(to).scrub_status(request).await
        })
        .await
        .map(scrub)
    }

    /// Chunkservers and copysets.
    pub async fn status(&self) -> anyhow::Result<ClusterStatus> {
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
    ) -> anyhow::Result<T>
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
    ) -> anyhow::Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let call =
            Call { cluster: self.home.as_ref().map(|home| &home.cluster), repeat: Repeat::Never };
        // Begins at the given address again: only a server on this host can tell which user calls.
        self.explain(leader_at(&self.addresses).ask(call, message, send).await)
    }

    /// As [`change`](Self::change), for a call that succeeds if things are as asked already. It is
    /// repeated if the leader changes.
    async fn ensure<M: Clone, T, F>(
        &self,
        message: M,
        send: impl Fn(Channel, Request<M>) -> F,
    ) -> anyhow::Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let call = Call {
            cluster: self.home.as_ref().map(|home| &home.cluster),
            repeat: Repeat::Harmless,
        };
        self.explain(leader_at(&self.addresses).ask(call, message, send).await)
    }

    fn explain<T>(&self, result: Result<Answered<T>, Failure>) -> anyhow::Result<T> {
        let stranger = |answered: Option<ClusterId>| {
            let home = self.home.as_ref()?;
            Some((home.output, self.not_at_home(&home.cluster.check(answered.as_ref()).err()?)))
        };
        let (address, status) = match result {
            Ok(answer) => {
                if let Some((output, other)) = stranger(answer.cluster) {
                    WARNED.call_once(|| output.warn(&other));
                }
                return Ok(answer.message);
            }
            Err(Failure::OtherCluster { other, .. }) => bail!(self.not_at_home(&other)),
            Err(Failure::Unreachable { tried }) => {
                bail!("metadata server can not answer now: {tried}")
            }
            Err(Failure::Refused { address, status }) => (address, status),
        };
        let answered = ClusterId::named_in(status.metadata());
        // An error of another cluster says nothing about this host's volumes.
        if let Some((_, other)) = stranger(answered.clone()) {
            bail!(other);
        }
        match status.code() {
            Code::Unimplemented => Err(SERVICE.not_understood(&address)),
            _ if is_passing(&status) && answered.is_none() => {
                bail!(
                    "metadata server can not answer now, check whether the change was made: {} \
                     mds={address}",
                    cause_of(&status)
                )
            }
            Code::Unavailable => {
                bail!("metadata server can not answer now: {} mds={address}", status.message())
            }
            code if status.message().is_empty() => bail!("{code} mds={address}"),
            _ => {
                Err(Refused::by(&status)
                    .map_or_else(|| anyhow!("{}", status.message()), Into::into))
            }
        }
    }

    fn not_at_home(&self, OtherCluster { expected, answered }: &OtherCluster) -> String {
        format!(
            "the metadata server belongs to another cluster than this host's gateway; check that \
             its data directory is mounted and that the address is right. To use that cluster, \
             set {ADMIN_VARIABLE}={NO_GATEWAY}: mds={} cluster={answered} gateway={expected}",
            self.address
        )
    }
}

fn leader_at(addresses: &[String]) -> Leader {
    let user = spline_rpc::caller::name_or_number(rustix::process::geteuid().as_raw());
    Leader::new(addresses.to_vec(), CALL_TIMEOUT).with_silence(SILENCE).as_user(user)
}

/// The cluster that this host's gateway belongs to. A gateway that is away, or has opened no volume
/// yet, does not know it.
async fn cluster_of_gateway() -> Option<ClusterId> {
    gateway_at_home().await?.cluster_id.parse().ok()
}

/// Waits until this host's gateway serves a changed volume with its new size and limits, if it
/// serves the volume at all. It learns them when it renews its lease.
pub async fn until_followed(volume: &Volume) {
    let deadline = Instant::now() + FOLLOWED_LIMIT;
    while Instant::now() < deadline
        && let Some(gateway) = gateway_at_home().await
        && let Some(session) = gateway.sessions.iter().find(|session| session.volume == volume.name)
        && (session.size_bytes < volume.size_bytes || session.limits != volume.limits)
    {
        tokio::time::sleep(FOLLOWED_LOOK).await;
    }
}

async fn gateway_at_home() -> Option<GatewayStatus> {
    let told = spline_process::environment::variable(ADMIN_VARIABLE);
    let addresses: Vec<String> = match &told {
        Some(told) if told == NO_GATEWAY => return None,
        Some(told) => told.to_string_lossy().split(',').map(str::to_owned).collect(),
        None => GATEWAY_ADMIN.map(str::to_owned).into(),
    };
    let asked = async { Admin::connect(&addresses).await?.status().await };
    tokio::time::timeout(GATEWAY_TIMEOUT, asked).await.ok()?.ok()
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
