//! Starts the parts of an agent, and answers `spline upgrade`.

mod reporter;
mod webhook_caller;

use crate::config::Config;
use crate::metrics::Metrics;
use crate::services::{Installation, Service, State};
use crate::targets::Discovery;
use anyhow::Context;
use prometheus_client::registry::Registry;
use reporter::Reporter;
use spline_rpc::agent as pb;
use spline_rpc::caller::Origin;
use spline_rpc::guard::Guard;
use spline_rpc::metadata_leader::Leader;
use spline_rpc::policy_follower::{self, Process};
use spline_rpc::router::Router;
use spline_rpc::{listen_address, server};
use spline_trust::Acceptor;
use spline_types::lock::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

const PORT: u16 = 6740;
/// Longest call to the metadata leader, with an election.
const CALL_LIMIT: Duration = Duration::from_secs(5);
/// Longest wait at a stop for the answers that are due, such as that to its own restart.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

/// An agent that runs.
pub struct Agent {
    address: SocketAddr,
    discovery: Arc<Mutex<Discovery>>,
    stop: CancellationToken,
    serving: JoinHandle<()>,
}

impl Agent {
    /// Listens, and begins to report. It does not wait for the metadata servers.
    ///
    /// # Errors
    /// If the address is in use.
    pub async fn start(config: Config, registry: &mut Registry) -> anyhow::Result<Self> {
        let listen = match config.listen {
            Some(listen) => listen,
            None => listen_address::usual(&config.mds, None, PORT).await,
        };
        // Nobody could upgrade this host. systemd tries again, until the network is up.
        anyhow::ensure!(
            config.listen.is_some()
                || !listen.ip().is_loopback()
                || spline_trust::current().host().is_none(),
            "no network leads to the metadata servers; if they are on loopback, set listen"
        );
        let listener = TcpListener::bind(listen).await;
        let listener = listener.with_context(|| format!("can not listen: listen={listen}"))?;
        let address = listener.local_addr()?;

        let metrics = Metrics::new(registry);
        let upgrader = Upgrader {
            installation: Installation::of_this_program()?,
            listing: tokio::sync::Mutex::default(),
            restarting: tokio::sync::Mutex::default(),
            metrics: metrics.clone(),
        };
        let routes = Router::new(upgrader).route(pb::agent::List, list);
        let routes = routes.route(pb::agent::Restart, restart).into_service();
        let routes = Guard::new(registry).around(routes);

        let leader = Arc::new(Leader::new(config.mds.clone(), CALL_LIMIT));
        let discovery = Arc::default();
        let reporter = Reporter::new(&config, address.ip(), &leader, &discovery, metrics);
        tokio::spawn(reporter.run());

        let stop = CancellationToken::new();
        let serving = tokio::spawn(serve(leader, listener, routes, stop.clone()));
        Ok(Self { address, discovery, stop, serving })
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the JSON from which Prometheus discovers all targets, if that is known.
    pub fn targets(&self) -> Box<dyn Fn() -> Option<String> + Send> {
        let discovery = Arc::clone(&self.discovery);
        Box::new(move || discovery.lock().json())
    }

    /// Takes no more calls.
    pub async fn shutdown(self) {
        self.stop.cancel();
        let _ = tokio::time::timeout(ANSWER_LIMIT, self.serving).await;
    }
}

async fn serve(
    leader: Arc<Leader>,
    listener: TcpListener,
    routes: server::Service,
    stop: CancellationToken,
) {
    let listen = listener.local_addr().ok();
    let process = Process { name: Service::Agent.name(), listen, cluster: Box::new(|| None) };
    let has_ended = CancellationToken::new();
    let calls = async {
        let incoming = server::incoming(Acceptor::new(listener, spline_trust::current()));
        let stop = Box::pin(stop.cancelled_owned());
        if let Err(error) = server::serve(Server::builder(), routes, incoming, stop).await {
            tracing::error!(%error, "the agent takes no more calls");
        }
        has_ended.cancel();
    };
    has_ended.run_until_cancelled(policy_follower::follow_and_serve(leader, process, calls)).await;
}

struct Upgrader {
    installation: Installation,
    listing: tokio::sync::Mutex<()>,
    restarting: tokio::sync::Mutex<()>,
    metrics: Metrics,
}

async fn list(
    upgrader: &Upgrader,
    _: Request<pb::ListServicesRequest>,
) -> Result<Response<pb::ListServicesReply>, Status> {
    // Each call starts programs, and any user may make it.
    let _alone = upgrader.listing.lock().await;
    let installed = upgrader.installation.build().await.map_err(untouched)?;
    let services = upgrader.installation.services().await.map_err(untouched)?;

    let message = |(service, state): (Service, State)| pb::HostService {
        name: service.name().into(),
        state: state.name().into(),
    };
    let services = services.into_iter().map(message).collect();
    Ok(Response::new(pb::ListServicesReply { installed, services }))
}

async fn restart(
    upgrader: &Upgrader,
    request: Request<pb::RestartServiceRequest>,
) -> Result<Response<pb::RestartServiceReply>, Status> {
    let (origin, asked) = (Origin::of(&request), request.into_inner());
    if !origin.is_known() {
        return Err(Status::permission_denied("only a host that has joined may upgrade others"));
    }
    let service = Service::named(&asked.name).ok_or_else(|| {
        Status::invalid_argument(format!(
            "this agent knows no such service: name={:.40}",
            asked.name
        ))
    })?;

    let _alone = upgrader.restarting.try_lock().map_err(|_| {
        Status::failed_precondition("another upgrade is at work there, wait for its end")
    })?;
    upgrader.installation.check(service).await.map_err(untouched)?;
    if !asked.only_check {
        tracing::info!(%service, by = %origin, "restarting for an upgrade");
        let restarted = upgrader.installation.restart(service).await;
        upgrader.metrics.count_restart(service.name(), restarted.is_ok());
        restarted.map_err(|error| Status::aborted(format!("{error:#}")))?;
    }
    Ok(Response::new(pb::RestartServiceReply {}))
}

fn untouched(error: anyhow::Error) -> Status {
    Status::failed_precondition(format!("{error:#}"))
}
