//! The portal: one port at which a host serves exports by NVMe over TCP. It supervises confined
//! nebds, one for new connections and one for each export, as the metadata leader orders. It keeps
//! no state, and may be killed at any time.
//!
//! Knows: the host's key, the leader's orders, its child processes. Must never know: NVMe, what
//! initiators send, how volumes are stored.
//!
//! An order goes `service` → `exports` → `subsystem` and `listener` → `nebd`. A connection goes
//! `listener` → `exports` → `subsystem`.

mod config;
mod exports;
mod listener;
mod metrics;
mod nebd;
mod service;
mod subsystem;

pub use config::Config;

use anyhow::Context;
use prometheus_client::registry::Registry;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// After a restart, all initiators connect at once.
const BACKLOG: i32 = 4096;

/// What all parts of a portal use.
struct Shared {
    exports: exports::Exports,
    program: nebd::Program,
    metrics: metrics::Metrics,
}

/// A running portal.
pub struct Portal {
    address: SocketAddr,
    stop: CancellationToken,
    service: JoinSet<()>,
}

impl Portal {
    /// Starts on the current runtime. Connections wait until a metadata server has answered. With
    /// `log_json`, its nebds log JSON.
    ///
    /// # Errors
    /// If a setting is wrong, `spline-nebd` is missing, or the address can not be listened on.
    pub fn start(config: Config, log_json: bool, registry: &mut Registry) -> anyhow::Result<Self> {
        config.check()?;
        let listen = config.listen.context(
            "listen: write this host's address in the storage network, such as \"10.0.0.1:4420\", \
             or use --listen",
        )?;

        let program = nebd::Program::find(config.gateway_socket, log_json)?;
        let socket = TcpListener::bind(listen);
        let socket = socket.with_context(|| format!("can not listen: listen={listen}"))?;
        socket.set_nonblocking(true)?;
        rustix::net::listen(&socket, BACKLOG)?;

        spline_trust::current().register(registry);
        let metrics = metrics::Metrics::register(registry);
        let shared = Arc::new(Shared { exports: exports::Exports::default(), program, metrics });

        let (address, stop) = (config.advertise.unwrap_or(listen), CancellationToken::new());
        let service = service::Service::new(shared, config.mds, address, socket);
        Ok(Self { address, service: JoinSet::from_iter([service.run(stop.clone())]), stop })
    }

    /// The address by which initiators and the cluster know it.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Waits briefly until other portals serve its exports, and stops its nebds.
    pub async fn shutdown(mut self) {
        self.stop.cancel();
        self.service.join_next().await;
    }
}
