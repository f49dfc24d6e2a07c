//! The administration service (gRPC, `spline.gateway.v1`): reports open volumes, closes, takes over
//! or moves a volume, and runs a planned upgrade.
//!
//! Called by operators through `spline`. The only module that uses generated types. It listens on a
//! TCP address, and on a unix socket for users of this host. [`spline_rpc::guard`] decides which
//! caller may do what. The socket also passes calls on to the metadata servers.

pub(crate) mod activity_reporter;
pub(crate) mod heartbeat;
mod key_checks;
pub(crate) mod wait_report;
pub(crate) mod watchdog;

use crate::engine::{Engine, OpenError};
use crate::mover::{Mover, Report, State};
use crate::session::Session;
use crate::session::registry::Registry;
use crate::upgrade::{HandoverSender, UpgradeError, Upgraded};
use anyhow::Context;
use futures_util::FutureExt;
use spline_rpc::caller::{Origin, unix};
use spline_rpc::gateway as pb;
use spline_rpc::guard::Guard;
use spline_rpc::router::Router;
use spline_rpc::server::{self, Incoming};
use spline_trust::Acceptor;
use spline_types::VolumeName;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::os::unix::process::parent_id;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::net::UnixStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tracing::{error, info, warn};

/// Longest time for one call. A close waits for links to drain, and the parts of an upgrade have
/// limits of their own.
const CALL_LIMIT: Duration = Duration::from_mins(20);

/// The TCP socket of the service, before it is served.
pub(crate) struct Admin {
    listener: TcpListener,
    address: SocketAddr,
}

impl Admin {
    /// Binds the administration address. Port 0 selects a free one.
    pub(crate) fn bind(listen: SocketAddr) -> anyhow::Result<Self> {
        let listener = TcpListener::bind(listen)
            .with_context(|| format!("can not listen: admin_listen={listen}"))?;
        Ok(Self::over(listener)?)
    }

    /// Uses a socket that listens already.
    pub(crate) fn over(listener: TcpListener) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        Ok(Self { listener, address })
    }

    /// Returns the socket, so that another process can listen on it too.
    pub(crate) fn pass(&self) -> io::Result<OwnedFd> {
        Ok(self.listener.try_clone()?.into())
    }

    pub(crate) const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Accepts calls until either token is cancelled. Calls received by then are still answered.
    pub(crate) async fn serve(self, server: server::Service, over: [CancellationToken; 2]) {
        let listener = tokio::net::TcpListener::from_std(self.listener);
        let gate = listener.map(|listener| Acceptor::new(listener, spline_trust::current()));
        serve(gate.map(server::incoming), server, over).await;
    }
}

/// As [`Admin::serve`], on the unix socket for users of this host.
pub(crate) async fn serve_people(
    listener: UnixListener,
    server: server::Service,
    over: [CancellationToken; 2],
) {
    serve(unix::incoming(listener), server, over).await;
}

/// Removes the unix socket of the process that hands over to this one, which accepts no more
/// calls. Then this process can make its own.
pub(crate) async fn take_from_parent(path: &Path) {
    let peer = UnixStream::connect(path).await.and_then(|stream| stream.peer_cred());
    let parent = i32::try_from(parent_id()).ok();
    if peer.is_ok_and(|peer| peer.pid().is_some() && peer.pid() == parent)
        && let Err(error) = std::fs::remove_file(path)
    {
        warn!(
            %error,
            admin_socket = %path.display(),
            "socket of the previous process can not be replaced"
        );
    }
}

async fn serve(
    incoming: io::Result<Incoming>,
    server: server::Service,
    over: [CancellationToken; 2],
) {
    let incoming = match incoming {
        Ok(incoming) => incoming,
        Err(error) => return error!(%error, "administration service can not start"),
    };
    let over = async move {
        let [one, other] = &over;
        tokio::select! {
            () = one.cancelled() => {}
            () = other.cancelled() => {}
        }
    };
    let served = server::serve(
        tonic::transport::Server::builder().timeout(CALL_LIMIT),
        server,
        incoming,
        Box::pin(over),
    );
    if let Err(error) = served.await {
        error!(%error, "administration service has ended");
    }
}

/// The implementation of the service.
pub(crate) struct Service {
    id: String,
    registry: Arc<Registry>,
    mover: Arc<Mover>,
    since: SystemTime,
    /// `None` if the gateway can not be replaced by another process.
    handover: Option<Arc<HandoverSender>>,
}

#[allow(clippy::unused_async, reason = "a router takes async handlers")]
impl Service {
    pub(crate) fn new(
        id: String,
        registry: Arc<Registry>,
        mover: Arc<Mover>,
        handover: Option<Arc<HandoverSender>>,
    ) -> Self {
        Self { id, registry, mover, since: SystemTime::now(), handover }
    }

    /// The service with its access control.
    pub(crate) fn guarded(self: &Arc<Self>, guard: &Guard) -> server::Service {
        let router = Router::<Self>::new(Arc::clone(self))
            .route(pb::gateway::Status, Self::status)
            .route(pb::gateway::CloseVolume, Self::close_volume)
            .route(pb::gateway::TakeOver, Self::take_over)
            .route(pb::gateway::Locate, Self::locate)
            .route(pb::gateway::StartMove, Self::start_move)
            .route(pb::gateway::CancelMove, Self::cancel_move)
            .route(pb::gateway::ForgetMove, Self::forget_move)
            .route(pb::gateway::Upgrade, Self::upgrade);
        guard.around(router.into_service())
    }

    async fn status(
        &self,
        _: Request<pb::GatewayStatusRequest>,
    ) -> Result<Response<pb::GatewayStatusReply>, Status> {
        let listed = self.registry.listed();
        let mut sessions: Vec<_> = listed.sessions.iter().map(|session| shown(session)).collect();
        sessions.sort_by(|a, b| a.volume.cmp(&b.volume));
        let mut busy: Vec<_> = listed.busy.iter().map(ToString::to_string).collect();
        busy.sort();
        Ok(Response::new(pb::GatewayStatusReply {
            id: self.id.clone(),
            version: spline_process::VERSION.to_owned(),
            since_unix_ms: unix_ms(self.since),
            sessions,
            busy,
            moves: self.mover.reports().into_iter().map(shown_move).collect(),
            cluster_id: self.registry.engines().cluster_id().unwrap_or_default(),
            pid: std::process::id(),
            binary: self
                .handover
                .as_ref()
                .map(|it| it.launch.binary.display().to_string())
                .unwrap_or_default(),
        }))
    }

    async fn close_volume(
        &self,
        request: Request<pb::CloseVolumeRequest>,
    ) -> Result<Response<pb::CloseVolumeReply>, Status> {
        let by = Origin::of(&request);
        let name = self.registry.served_as(&name(&request.get_ref().volume)?);
        let done = self.registry.close_volume(&name).await;
        info!(%by, volume = %name, done, "asked to close a volume");
        if done {
            return Ok(Response::new(pb::CloseVolumeReply {}));
        }
        Err(Status::not_found(format!(
            "volume is not open here: volume={name} gateway={}",
            self.id
        )))
    }

    async fn take_over(
        &self,
        request: Request<pb::TakeOverRequest>,
    ) -> Result<Response<pb::TakeOverReply>, Status> {
        let by = Origin::of(&request);
        let pb::TakeOverRequest { volume, force } = request.into_inner();
        let name = name(&volume)?;

        let registry = Arc::clone(&self.registry);
        let taken = detached(async move {
            let taken = registry.take_over(&registry.served_as(&name), force).await;
            info!(%by, volume = %name, force, done = taken.is_ok(), "asked to take a volume over");
            taken
        })
        .await?;
        Ok(Response::new(pb::TakeOverReply { taken: taken.is_new, epoch: taken.epoch.get() }))
    }

    async fn locate(
        &self,
        request: Request<pb::LocateRequest>,
    ) -> Result<Response<pb::LocateReply>, Status> {
        let (name, mover) = (name(&request.get_ref().volume)?, Arc::clone(&self.mover));
        let counts_data = request.get_ref().count_data;
        let describe = |name: &VolumeName, engine: &dyn Engine| pb::LocateReply {
            volume: name.to_string(),
            size_bytes: engine.geometry().size,
            block_size: engine.geometry().block_size.bytes(),
            on_unavailable: engine.traits().on_unavailable.to_string(),
            limits: engine.limits().borrow().to_string(),
            allocated_bytes: 0,
        };
        let located = async move {
            let mut reply = mover.locate(&name, describe).await?;
            if counts_data {
                reply.allocated_bytes = mover.need_of(&name).await?;
            }
            Ok::<_, OpenError>(reply)
        };
        detached(located).await.map(Response::new)
    }

    async fn start_move(
        &self,
        request: Request<pb::StartMoveRequest>,
    ) -> Result<Response<pb::VolumeMove>, Status> {
        let (by, asked) = (Origin::of(&request), request.into_inner());
        let (source, destination) = (name(&asked.source)?, name(&asked.destination)?);
        info!(%by, %source, %destination, "asked to move a volume");
        let report = self.mover.start(Report::new(source, destination, 0), asked.bytes_per_second);
        Ok(Response::new(shown_move(report.map_err(status_of)?)))
    }

    async fn cancel_move(
        &self,
        request: Request<pb::CancelMoveRequest>,
    ) -> Result<Response<pb::VolumeMove>, Status> {
        let volume = name(&request.get_ref().volume)?;
        info!(by = %Origin::of(&request), %volume, "asked to cancel a move");
        Ok(Response::new(shown_move(self.mover.cancel(&volume).await.map_err(status_of)?)))
    }

    async fn forget_move(
        &self,
        request: Request<pb::ForgetMoveRequest>,
    ) -> Result<Response<pb::ForgetMoveReply>, Status> {
        let (volume, mover) = (name(&request.get_ref().volume)?, Arc::clone(&self.mover));
        info!(by = %Origin::of(&request), %volume, "asked to forget a move");
        let moved_to = detached(async move { mover.forget(&volume).await }).await?;
        let moved_to = moved_to.map(|name| name.to_string()).unwrap_or_default();
        Ok(Response::new(pb::ForgetMoveReply { moved_to }))
    }

    async fn upgrade(
        &self,
        request: Request<pb::UpgradeRequest>,
    ) -> Result<Response<pb::UpgradeReply>, Status> {
        let Some(handover) = self.handover.clone() else {
            return Err(Status::failed_precondition(
                "this gateway is part of another process, which can not be upgraded; restart that \
                 process",
            ));
        };

        let by = Origin::of(&request);
        let binary = request.into_inner().binary;
        // The upgrade logs its outcome itself.
        info!(%by, binary, "asked to upgrade");
        let binary = (!binary.is_empty()).then(|| PathBuf::from(binary));

        // Runs as a task of its own, because the caller may disconnect in the middle.
        let upgraded = tokio::spawn(async move { handover.run(binary).await }.boxed());
        match upgraded.await {
            Ok(Ok(Upgraded { product, pid, sessions, links, pause, took })) => {
                Ok(Response::new(pb::UpgradeReply {
                    version: product,
                    pid,
                    sessions,
                    took_ms: took.as_millis() as u64,
                    links,
                    pause_us: pause.as_micros() as u64,
                }))
            }
            Ok(Err(error @ UpgradeError::Broken { .. })) => {
                Err(Status::internal(error.to_string()))
            }
            Ok(Err(error)) => Err(Status::failed_precondition(error.to_string())),
            Err(error) => Err(Status::internal(format!("upgrade has ended: error={error}"))),
        }
    }
}

fn name(text: &str) -> Result<VolumeName, Status> {
    text.parse().map_err(Status::invalid_argument)
}

/// Runs `work` as a task of its own, because the caller may disconnect in the middle.
async fn detached<T: Send + 'static>(
    work: impl Future<Output = Result<T, OpenError>> + Send + 'static,
) -> Result<T, Status> {
    let ended = |error| Status::internal(format!("the call has ended: error={error}"));
    tokio::spawn(work.boxed()).await.map_err(ended)?.map_err(status_of)
}

fn status_of(error: OpenError) -> Status {
    let why = error.to_string();
    match error {
        OpenError::NotFound(_) => Status::not_found(why),
        OpenError::Held(_) | OpenError::Replaced(_) => Status::failed_precondition(why),
        OpenError::Unavailable(_) | OpenError::Moved(..) => Status::unavailable(why),
        OpenError::Internal(_) => Status::internal(why),
    }
}

fn shown_move(report: Report) -> pb::VolumeMove {
    let (error, pause) = match &report.state {
        State::Stopped(stop) => (stop.to_string(), Duration::ZERO),
        State::Done { pause } => (String::new(), *pause),
        State::Preparing | State::Copying | State::Switching => Default::default(),
    };
    pb::VolumeMove {
        source: report.source.to_string(),
        destination: report.destination.to_string(),
        state: report.state.name().to_owned(),
        error,
        size_bytes: report.size_bytes,
        done_bytes: report.done_bytes,
        copied_bytes: report.copied_bytes,
        bytes_per_second: report.rate,
        pause_us: pause.as_micros() as u64,
    }
}

fn unix_ms(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

fn shown(session: &Session) -> pb::VolumeSession {
    let (inflight_requests, inflight_bytes) = session.admission.inflight();
    let (lent_links, lent_requests, lent_bytes) = session.loans.load();
    let state = match (session.is_lost(), session.lifecycle.is_in_doubt()) {
        (true, _) => "fenced",
        (false, true) => "reopening",
        (false, false) => "serving",
    };

    pb::VolumeSession {
        aliases: session.aliases().iter().map(ToString::to_string).collect(),
        volume: session.name.to_string(),
        engine: session.engine.name().to_owned(),
        epoch: session.engine.traits().epoch.get(),
        size_bytes: session.engine.geometry().size,
        links: session.exports() as u32,
        inflight_requests: inflight_requests + u64::from(lent_requests),
        inflight_bytes: inflight_bytes + lent_bytes,
        state: state.to_owned(),
        since_unix_ms: unix_ms(session.since),
        read_only: session.engine.traits().read_only,
        ring_links: session.rings() as u32,
        lent_links: lent_links as u32,
        waiting: session.engine.waits(),
        limits: session.engine.limits().borrow().to_string(),
    }
}
