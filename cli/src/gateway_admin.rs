//! Calls a gateway's administration service, and returns plain data. The only file here that uses
//! its generated types.
//!
//! Called by the commands. Must not know how results are printed.

use crate::ui::exit_status::Refusal;
use anyhow::bail;
use serde::Serialize;
use spline_admin::connection::Service;
use spline_admin::plain_message;
use spline_admin::states::{MoveState, SessionState};
use spline_admin::volume_limits::Limits;
use spline_rpc::gateway as pb;
use spline_rpc::gateway::gateway_client::GatewayClient;
use spline_types::{ByteSize, OnUnavailable, VolumeLimits, VolumeName};
use std::path::Path;
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Code, Status};

/// Longest wait for a gateway's status, which it has in memory.
const STATUS_LIMIT: Duration = Duration::from_secs(10);
/// Longest wait for one attempt to open a volume. The gateway gives up earlier.
const OPEN_LIMIT: Duration = Duration::from_secs(30);
/// The service in error messages.
const SERVICE: Service = Service { name: "gateway", flag: "--admin or SPLINE_GATEWAY_ADMIN" };

plain_message! {
    /// A gateway, as `gateway status` shows it.
    #[derive(Clone, PartialEq, Eq, Debug, Serialize)]
    pub(crate) struct GatewayStatus from message: pb::GatewayStatusReply;

    /// The gateway's id, under which it opens sessions.
    pub(crate) id: String,
    /// Its version.
    pub(crate) version: String,
    /// Its process id.
    pub(crate) pid: u32,
    /// The binary that an upgrade starts. Empty if the gateway can not be upgraded.
    pub(crate) binary: String,
    /// When it was started, milliseconds since 1970.
    pub(crate) since_unix_ms: u64,
    /// The volumes that it serves, by name.
    pub(crate) sessions: Vec<VolumeSession> =
        message.sessions.into_iter().map(Into::into).collect(),
    /// Names of the volumes that are being opened or closed.
    pub(crate) busy: Vec<String>,
    /// The cluster of these volumes; empty before the first one is opened.
    pub(crate) cluster_id: String,
    /// The moves that are under way, and the last ones that have ended.
    pub(crate) moves: Vec<VolumeMove> = message.moves.into_iter().map(Into::into).collect(),
}

plain_message! {
    /// The move of a volume.
    #[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
    pub(crate) struct VolumeMove from message: pb::VolumeMove;

    pub(crate) source: String,
    pub(crate) destination: String,
    /// `preparing`, `copying` or `switching`; then `done`, `cancelled`, `failed` or `interrupted`.
    pub(crate) state: MoveState,
    /// Why it has stopped.
    pub(crate) error: String,
    pub(crate) size_bytes: u64,
    /// With holes.
    pub(crate) done_bytes: u64,
    /// Without them.
    pub(crate) copied_bytes: u64,
    /// 0: no limit.
    pub(crate) bytes_per_second: u64,
    /// For how long the switch let no request begin, microseconds.
    pub(crate) pause_us: u64,
}

/// The volume to which a name leads.
#[derive(Debug)]
pub(crate) struct LocatedVolume {
    pub(crate) name: VolumeName,
    pub(crate) size: ByteSize,
    pub(crate) block_size: u32,
    pub(crate) on_unavailable: OnUnavailable,
    pub(crate) limits: VolumeLimits,
}

plain_message! {
    /// One volume that a gateway serves.
    #[derive(Clone, PartialEq, Eq, Debug, Serialize)]
    pub(crate) struct VolumeSession from message: pb::VolumeSession;

    /// Its name.
    pub(crate) volume: String,
    /// Names from before a move, by which exports use it.
    pub(crate) aliases: Vec<String>,
    /// `cluster` or `file`.
    pub(crate) engine: String,
    /// Number of the session; 0 for files.
    pub(crate) epoch: u64,
    /// Bytes of the volume.
    pub(crate) size_bytes: u64,
    /// Connections of nebds.
    pub(crate) links: u32,
    /// Those that use shared memory.
    pub(crate) ring_links: u32,
    /// Those whose nebd reads and writes the volume's file itself.
    pub(crate) lent_links: u32,
    /// Requests in flight.
    pub(crate) inflight_requests: u64,
    /// Their data, bytes.
    pub(crate) inflight_bytes: u64,
    /// `serving`; `fenced` if another gateway has the volume; `reopening` after a failed upgrade,
    /// until a metadata server has renewed the session.
    pub(crate) state: SessionState,
    /// The destination of a migration, which only reads so far.
    pub(crate) waiting: bool,
    /// Writes are refused.
    pub(crate) read_only: bool,
    /// The limits that the gateway keeps.
    pub(crate) limits: Limits = Limits::read(&message.limits),
    /// When the session was opened, milliseconds since 1970.
    pub(crate) since_unix_ms: u64,
}

plain_message! {
    /// The result of an upgrade.
    #[derive(Clone, PartialEq, Eq, Debug, Serialize)]
    pub(crate) struct UpgradeReport from message: pb::UpgradeReply;

    /// Version of the new process.
    pub(crate) version: String,
    /// Its process id.
    pub(crate) pid: u32,
    /// Sessions that it has taken over.
    pub(crate) sessions: u32,
    /// Time from the command until the new process served everything, milliseconds.
    pub(crate) took_ms: u64,
    /// Links that were handed over as they are. The nebds of other links have reconnected.
    pub(crate) links: u32,
    /// Longest time for which one of these links was not served, microseconds.
    pub(crate) pause_us: u64,
}

/// The result of a takeover.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct TakeoverReport {
    /// The volume.
    pub(crate) volume: String,
    /// False if this gateway had it already.
    pub(crate) taken: bool,
    /// Number of the session.
    pub(crate) epoch: u64,
}

/// A failure that may pass.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct TryAgain(pub(crate) String);

/// A connection to the service.
#[derive(Clone, Debug)]
pub(crate) struct GatewayAdmin {
    client: GatewayClient,
    address: String,
}

impl GatewayAdmin {
    /// Connects to the first of `addresses` (`host:port`, or the path of a socket) that answers.
    ///
    /// # Errors
    /// If none does.
    pub(crate) async fn connect(addresses: &[String]) -> anyhow::Result<Self> {
        let (channel, address) = SERVICE.connect_to_one(addresses, None).await?;
        Ok(Self { client: GatewayClient::new(channel), address })
    }

    /// Returns the gateway's version and the volumes that it serves.
    ///
    /// # Errors
    /// If it does not answer.
    pub(crate) async fn status(&self) -> anyhow::Result<GatewayStatus> {
        let mut client = self.client.clone();
        let Ok(reply) = timeout(STATUS_LIMIT, client.status(pb::GatewayStatusRequest {})).await
        else {
            bail!(
                "gateway does not answer within {} s, does it hang? admin={}",
                STATUS_LIMIT.as_secs(),
                self.address
            );
        };
        self.explain(reply).map(GatewayStatus::from)
    }

    /// Replaces the gateway, and waits until the new process serves.
    ///
    /// # Errors
    /// Why the gateway was not replaced, in its own words.
    pub(crate) async fn upgrade(&self, binary: Option<&Path>) -> anyhow::Result<UpgradeReport> {
        let binary = match binary.map(|path| path.to_str()) {
            None => String::new(),
            Some(Some(path)) => path.to_owned(),
            Some(None) => bail!("path of the new binary is not valid UTF-8"),
        };
        let reply = self.client.clone().upgrade(pb::UpgradeRequest { binary }).await;
        self.explain(reply).map(UpgradeReport::from)
    }

    /// Gives a volume to the export that waits for it.
    ///
    /// # Errors
    /// [`Refusal`], [`TryAgain`], or what else the gateway says.
    pub(crate) async fn take_over(
        &self,
        volume: &str,
        force: bool,
    ) -> anyhow::Result<TakeoverReport> {
        let mut client = self.client.clone();
        let volume = volume.to_owned();
        let call = client.take_over(pb::TakeOverRequest { volume: volume.clone(), force });
        let pb::TakeOverReply { taken, epoch } = self.attempt(call).await?;
        Ok(TakeoverReport { volume, taken, epoch })
    }

    /// Describes the volume to which a name leads. This call and the next ones fail like
    /// [`take_over`](Self::take_over).
    pub(crate) async fn locate(&self, volume: &str) -> anyhow::Result<LocatedVolume> {
        let request = pb::LocateRequest { volume: volume.to_owned(), count_data: false };
        let reply = self.attempt(self.client.clone().locate(request)).await?;
        Ok(LocatedVolume {
            name: reply.volume.parse().map_err(anyhow::Error::msg)?,
            size: ByteSize(reply.size_bytes),
            block_size: reply.block_size,
            on_unavailable: reply.on_unavailable.parse().map_err(anyhow::Error::msg)?,
            limits: reply.limits.parse().map_err(anyhow::Error::msg)?,
        })
    }

    /// The bytes that a move of the volume would copy, or fewer if the gateway can not tell.
    pub(crate) async fn allocated_bytes(&self, volume: &VolumeName) -> anyhow::Result<u64> {
        let request = pb::LocateRequest { volume: volume.to_string(), count_data: true };
        Ok(self.attempt(self.client.clone().locate(request)).await?.allocated_bytes)
    }

    /// Begins a move, or changes its rate.
    pub(crate) async fn start_move(
        &self,
        source: &VolumeName,
        destination: &VolumeName,
        bytes_per_second: Option<u64>,
    ) -> anyhow::Result<VolumeMove> {
        let (source, destination) = (source.to_string(), destination.to_string());
        let request = pb::StartMoveRequest { source, destination, bytes_per_second };
        self.attempt(self.client.clone().start_move(request)).await.map(VolumeMove::from)
    }

    /// Ends a move, and returns how it has ended.
    pub(crate) async fn cancel_move(&self, volume: &str) -> anyhow::Result<VolumeMove> {
        let request = pb::CancelMoveRequest { volume: volume.to_owned() };
        self.attempt(self.client.clone().cancel_move(request)).await.map(VolumeMove::from)
    }

    /// Removes the redirect of a volume. Returns where it led; nothing if it had none.
    pub(crate) async fn forget_move(&self, volume: &str) -> anyhow::Result<String> {
        let request = pb::ForgetMoveRequest { volume: volume.to_owned() };
        Ok(self.attempt(self.client.clone().forget_move(request)).await?.moved_to)
    }

    /// Makes a call that opens a volume.
    async fn attempt<T>(
        &self,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> anyhow::Result<T> {
        let reply = timeout(OPEN_LIMIT, call).await;
        let reply = reply.unwrap_or_else(|_| Err(Status::unavailable("gateway does not answer")));
        if let Err(status) = &reply {
            let message = status.message().to_owned();
            match status.code() {
                Code::NotFound => bail!(Refusal::NotFound(message)),
                Code::FailedPrecondition => bail!(Refusal::InUse(message)),
                // The last two stand for a connection that broke.
                Code::Unavailable | Code::Unknown | Code::Cancelled => {
                    bail!(TryAgain(format!("{message} admin={}", self.address)))
                }
                _ => {}
            }
        }
        self.explain(reply)
    }

    fn explain<T>(&self, result: Result<tonic::Response<T>, Status>) -> anyhow::Result<T> {
        match result {
            Ok(response) => Ok(response.into_inner()),
            Err(status) if status.code() == Code::Unimplemented => {
                Err(SERVICE.not_understood(&self.address).into())
            }
            Err(status) if status.message().is_empty() => {
                bail!("{} admin={}", status.code(), self.address)
            }
            Err(status) => bail!("{}", status.message()),
        }
    }
}

impl std::fmt::Display for VolumeMove {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "move of {} to {}: {}", self.source, self.destination, self.state)?;
        let [done, size] = [self.done_bytes, self.size_bytes].map(ByteSize);
        match &self.state {
            MoveState::Copying => write!(f, ", {done} of {size}"),
            MoveState::Failed | MoveState::Interrupted => write!(f, ", {}", self.error),
            _ => Ok(()),
        }
    }
}
