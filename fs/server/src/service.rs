//! Works for the metadata server: polls it for orders, starts a `session` for each, and reports
//! what has become of these `assignments`. `activity` reports their load. `snapshots` need no
//! order.
//!
//! Called by `FileServer`. Generated types stop here and in the modules below. File systems are
//! served on while the metadata server is away: a server that gets one meanwhile fences this one.

mod activity;
mod address;
mod assignments;
mod cluster_tier;
mod renewable_volume;
mod session;
mod snapshots;

pub(crate) use address::usual_address;
pub(crate) use snapshots::SnapshotId;

use crate::metrics::Metrics;
use assignments::Assignments;
use futures_util::FutureExt;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use session::Session;
use snapshots::Snapshots;
use spline_backup::Stores;
use spline_client::ClusterClient;
use spline_rpc::cluster_id::ClusterId;
use spline_rpc::fault::fault_of;
use spline_rpc::mds as pb;
use spline_rpc::metadata_leader::{Call, Failure, Repeat};
use spline_rpc::policy_follower::{self, Process};
use spline_types::{Fault, Level};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Pause after a poll has failed: less than an election takes.
const PAUSE: Duration = Duration::from_millis(250);
/// Longest wait for the last poll. Without it, file systems move some seconds later.
const LEAVE_LIMIT: Duration = Duration::from_secs(2);

pub(crate) struct Service {
    client: ClusterClient,
    stores: Arc<Stores>,
    /// The advertised one. The metadata server knows this server and its sessions by it.
    address: SocketAddr,
    /// The first that has answered. Ids mean something else in every other cluster.
    cluster: OnceLock<ClusterId>,
    pub(crate) assignments: Assignments,
    pub(crate) snapshots: Snapshots,
    fence_every: Duration,
    metrics: Arc<Metrics>,
    connected: Gauge,
}

impl Service {
    pub(crate) fn new(
        client: ClusterClient,
        stores: Stores,
        address: SocketAddr,
        fence_every: Duration,
        registry: &mut Registry,
    ) -> Self {
        let connected = Gauge::default();
        let help = "1 while the metadata server answers the polls of this file server";
        registry.register("spline_fileserver_connected", help, connected.clone());
        let (metrics, stores) = (Arc::new(Metrics::register(registry)), Arc::new(stores));
        Self {
            snapshots: Snapshots::new(client.clone(), Arc::clone(&stores), Arc::clone(&metrics)),
            client,
            stores,
            address,
            cluster: OnceLock::new(),
            assignments: Assignments::default(),
            fence_every,
            metrics,
            connected,
        }
    }

    /// Follows the cluster's policy, and runs `listener` once there is one.
    pub(crate) async fn under_policy(self: Arc<Self>, listener: impl Future<Output = ()>) {
        let (leader, listen) = (self.client.metadata_leader(), Some(self.address));
        let cluster = Box::new(move || self.cluster.get().cloned());
        let process = Process { name: "fileserver", listen, cluster };
        policy_follower::follow_and_serve(leader, process, listener).await;
    }

    /// Follows orders until `stop`, and then hands all file systems over.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut sessions = JoinSet::new();
        let holder = self.address.to_string();
        tokio::select! {
            () = stop.cancelled() => {}
            () = self.follow_orders(&mut sessions) => {}
            () = activity::report(&self.client, &holder, &self.assignments) => {}
            () = self.client.report_waits(&holder, Vec::new) => {}
        }

        self.assignments.follow(Vec::new());
        self.snapshots.stop().await;
        while sessions.join_next().await.is_some() {}

        let leave = self.poll(pb::FileServerPollRequest { leaving: true, ..Default::default() });
        if !matches!(tokio::time::timeout(LEAVE_LIMIT, leave).await, Ok(Ok(_))) {
            tracing::info!("the metadata server was not told of the stop, it will notice it");
        }
    }

    async fn follow_orders(&self, sessions: &mut JoinSet<()>) {
        let (mut known_version, mut trouble) = (0, None);
        loop {
            while sessions.try_join_next().is_some() {}

            let request = pb::FileServerPollRequest { known_version, ..Default::default() };
            let polled = tokio::select! {
                biased;
                polled = self.poll(request) => polled,
                () = self.assignments.changed() => continue,
            };

            match polled {
                Ok(reply) => {
                    if self.connected.set(1) == 0 {
                        tracing::info!("the metadata server knows this file server");
                    }
                    (known_version, trouble) = (reply.version, None);
                    for assignment in self.assignments.follow(reply.orders) {
                        let session = Session {
                            assignment,
                            client: self.client.clone(),
                            stores: Arc::clone(&self.stores),
                            snapshots: self.snapshots.clone(),
                            holder: self.address.to_string(),
                            fence_every: self.fence_every,
                            metrics: Arc::clone(&self.metrics),
                        };
                        sessions.spawn(session.run().boxed());
                    }
                }
                Err(failure) => {
                    self.connected.set(0);
                    if trouble.replace(failure.to_string()) != trouble {
                        log(&failure);
                    }
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
    }

    async fn poll(
        &self,
        request: pb::FileServerPollRequest,
    ) -> Result<pb::FileServerPollReply, Failure> {
        let request = pb::FileServerPollRequest {
            address: self.address.to_string(),
            reports: self.assignments.reports(),
            version: spline_process::VERSION.into(),
            newest_level: Level::newest().get(),
            ..request
        };
        let call = Call { cluster: self.cluster.get(), repeat: Repeat::Harmless };
        let answer =
            self.client.metadata_leader().ask(call, pb::file_systems::Poll, request).await?;

        if let Some(cluster) = answer.cluster {
            self.cluster.get_or_init(|| cluster);
        }
        Ok(answer.message)
    }
}

fn log(error: &Failure) {
    match error {
        Failure::Refused { status, .. } if fault_of(status.code()) == Fault::Unsupported => {
            tracing::info!("the metadata server knows no file systems, waiting for its upgrade");
        }
        Failure::OtherCluster { .. } => {
            tracing::warn!(%error, "another cluster answers; to serve it, restart the file server");
        }
        _ => tracing::warn!(%error, "can not ask the metadata server for orders, will try again"),
    }
}
