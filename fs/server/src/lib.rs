//! The file server: serves shared file systems to their mounts. It keeps all their state in their
//! volumes, so any number may run, and any of them may be killed at any time.
//!
//! Knows: the cluster client, the messages of mounts, how a file system lies in its volume and
//! its tier. Must never know: FUSE, raft, how chunks are stored, which server should have a file
//! system.
//!
//! Modules in the order of a request: `listener` → `file_system` → `mounts` → `storage` → `volume`.
//! `service` opens and closes file systems as the metadata server orders, and snapshots as mounts
//! ask for them.

#![forbid(unsafe_code)]

mod cluster_volume;
mod config;
mod file_system;
mod listener;
mod memory_shares;
mod metrics;
mod mounts;
mod rights;
mod service;
mod storage;
mod tier_link;
mod volume;

pub use cluster_volume::{check_snapshot, has_superblock};
pub use config::Config;
pub use file_system::{
    End, FileSystem, Hold, OpenTrees, Opening, SnapshotDirectories, SnapshotLink, State, Status,
};
pub use metrics::Metrics;
pub use rights::{Admission, Rights};
pub use storage::{StorageError, check, format, is_formatted};
pub use tier_link::{
    SnapshotEras, TierEvent, TierLink, TierMode, TierOrder, TierOrders, TierStatus,
};
pub use volume::{Lender, Room, Volume};

use anyhow::Context;
use futures_util::future::BoxFuture;
use prometheus_client::registry::Registry;
use service::Service;
use spline_backup::{KeyTable, Stores};
use spline_client::{ClientConfig, ClusterClient};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// A running file server.
pub struct FileServer {
    address: SocketAddr,
    stop: CancellationToken,
    polling: JoinSet<()>,
    listening: JoinSet<()>,
}

impl FileServer {
    /// Starts, and returns when it listens. It does not wait for a metadata server.
    ///
    /// # Errors
    /// If a setting is wrong, or the address can not be listened on.
    pub fn start(config: Config, registry: &mut Registry) -> BoxFuture<'_, anyhow::Result<Self>> {
        // An `async fn` is compiled in each crate that awaits it, and with it most of this crate.
        Box::pin(Self::open(config, registry))
    }

    async fn open(config: Config, registry: &mut Registry) -> anyhow::Result<Self> {
        config.check()?;

        let Config { mds, listen, advertise, key_dir, fence_every, worker_config, .. } = config;
        let listen = match listen {
            Some(listen) => listen,
            None => service::usual_address(&mds, advertise, listener::PORT).await?,
        };
        let socket = TcpListener::bind(listen).await;
        let socket = socket.with_context(|| format!("can not listen: listen={listen}"))?;
        let address = socket.local_addr()?;

        spline_trust::current().register(registry);
        spline_carrier::metrics::register(registry);
        let client =
            ClusterClient::new(ClientConfig { mds, key_dir, ..Default::default() }, registry);
        let stores = Stores::new(KeyTable { file: worker_config, ..KeyTable::default() }, registry);
        let advertised = advertise.unwrap_or(address);
        let service = Arc::new(Service::new(client, stores, advertised, fence_every, registry));

        let stop = CancellationToken::new();
        let listener = listener::run(Arc::clone(&service), socket);
        let listening = JoinSet::from_iter([Arc::clone(&service).under_policy(listener)]);
        let polling = JoinSet::from_iter([service.run(stop.clone())]);
        Ok(Self { address, stop, polling, listening })
    }

    /// The address at which it serves mounts.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Commits its file systems, and hands them over to other file servers.
    pub async fn shutdown(mut self) {
        // First, so that no mount waits here when it has lost its connection.
        self.listening.shutdown().await;
        self.stop.cancel();
        self.polling.join_next().await;
    }
}
