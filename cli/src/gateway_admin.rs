//! Calls a gateway's administration service, and returns plain data. The only file here that uses
//! its generated types.
//!
//! Called by the commands. Must not know how results are printed.

use crate::ui::exit_status::Refusal;
use anyhow::bail;
use serde::Serialize;
use spline_admin::connection::Service;
use spline_admin::volume_limits::Limits;
use spline_rpc::gateway as pb;
use spline_rpc::gateway::gateway_client::GatewayClient;
use std::path::Path;
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Code, Status};

/// Longest wait for a gateway's status, which it has in memory.
const STATUS_LIMIT: Duration = Duration::from_secs(10);
/// Longest wait for one attempt to take a volume over. The gateway gives up earlier.
const TAKE_OVER_LIMIT: Duration = Duration::from_secs(30);
/// The service in error messages.
const SERVICE: Service = Service { name: "gateway", flag: "--admin or SPLINE_GATEWAY_ADMIN" };

/// A gateway, as `gateway status` shows it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct GatewayStatus {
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
    pub(crate) sessions: Vec<VolumeSession>,
    /// Names of the volumes that are being opened or closed.
    pub(crate) busy: Vec<String>,
    /// The cluster of these volumes; empty before the first one is opened.
    pub(crate) cluster_id: String,
}

/// One volume that a gateway serves.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct VolumeSession {
    /// Its name.
    pub(crate) volume: String,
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
    pub(crate) state: String,
    /// The destination of a migration, which only reads so far.
    pub(crate) waiting: bool,
    /// Writes are refused.
    pub(crate) read_only: bool,
    /// The limits that the gateway keeps.
    pub(crate) limits: Limits,
    /// When the session was opened, milliseconds since 1970.
    pub(crate) since_unix_ms: u64,
}

/// The result of an upgrade.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct UpgradeReport {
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
pub(crate) struct TryAgain(String);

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
        let reply = self.explain(reply)?;
        Ok(GatewayStatus {
            id: reply.id,
            version: reply.version,
            pid: reply.pid,
            binary: reply.binary,
            since_unix_ms: reply.since_unix_ms,
            sessions: reply.sessions.into_iter().map(session).collect(),
            busy: reply.busy,
            cluster_id: reply.cluster_id,
        })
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
        let reply =
            self.explain(self.client.clone().upgrade(pb::UpgradeRequest { binary }).await)?;
        let pb::UpgradeReply { version, pid, sessions, took_ms, links, pause_us } = reply;
        Ok(UpgradeReport { version, pid, sessions, took_ms, links, pause_us })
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
        let reply = timeout(
            TAKE_OVER_LIMIT,
            client.take_over(pb::TakeOverRequest { volume: volume.clone(), force }),
        )
        .await;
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
        let pb::TakeOverReply { taken, epoch } = self.explain(reply)?;
        Ok(TakeoverReport { volume, taken, epoch })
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

fn session(pb: pb::VolumeSession) -> VolumeSession {
    VolumeSession {
        volume: pb.volume,
        engine: pb.engine,
        epoch: pb.epoch,
        size_bytes: pb.size_bytes,
        links: pb.links,
        ring_links: pb.ring_links,
        lent_links: pb.lent_links,
        inflight_requests: pb.inflight_requests,
        inflight_bytes: pb.inflight_bytes,
        state: pb.state,
        waiting: pb.waiting,
        read_only: pb.read_only,
        limits: Limits::read(&pb.limits),
        since_unix_ms: pb.since_unix_ms,
    }
}
