//! Follows the metadata leader by a long poll, which carries reports there and orders back.
//!
//! Started by `Portal`. Generated types stop here. While no leader answers, the last orders hold.
//! A portal stays with the first cluster that answers, because ids mean something else in others.

mod conversions;

use crate::listener::Listener;
use crate::{Shared, subsystem};
use anyhow::Context;
use spline_rpc::cluster_id::ClusterId;
use spline_rpc::mds as pb;
use spline_rpc::metadata_leader::{Call, Leader, Repeat};
use spline_rpc::policy_follower::{self, Process};
use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// Pause after a poll has failed: less than an election takes.
const PAUSE: Duration = Duration::from_millis(250);
/// Longest poll. The leader answers after a second.
const CALL_LIMIT: Duration = Duration::from_secs(5);
/// A leader is given up after this, well before the next one would give up this portal.
const SILENCE: Duration = Duration::from_secs(1);
/// Reports that change within this time share one poll.
const BATCH_TIME: Duration = Duration::from_millis(10);
/// News interrupt polls only for so long, or a flood of them would keep all orders away.
const INTERRUPT_LIMIT: Duration = Duration::from_secs(2);
/// Longest wait for the nebds to take new orders. One that hangs must not silence the portal.
const SETTLE_LIMIT: Duration = Duration::from_secs(1);
/// Longest wait for other portals to take over, and then for the nebds to end.
const LEAVE_LIMIT: Duration = Duration::from_secs(10);

pub(crate) struct Service {
    shared: Arc<Shared>,
    leader: Arc<Leader>,
    cluster: Arc<OnceLock<ClusterId>>,
    address: SocketAddr,
    listener: Listener,
    /// That of the orders which the nebds have got.
    version: Option<u64>,
}

impl Service {
    pub(crate) fn new(
        shared: Arc<Shared>,
        mds: Vec<String>,
        address: SocketAddr,
        socket: TcpListener,
    ) -> Self {
        let leader = Arc::new(Leader::new(mds, CALL_LIMIT).with_silence(SILENCE));
        let listener = Listener::start(Arc::clone(&shared), socket);
        Self { shared, leader, cluster: Arc::default(), address, listener, version: None }
    }

    /// Follows until `stop`. Then hands its exports over, and ends its nebds.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let cluster = Arc::clone(&self.cluster);
        let cluster = Box::new(move || cluster.get().cloned());
        let process = Process { name: "portal", listen: None, cluster };
        let policy = policy_follower::follow(Arc::clone(&self.leader), process);
        let _policy = AbortOnDropHandle::new(tokio::spawn(policy));

        stop.run_until_cancelled(self.follow()).await;
        if !matches!(timeout(LEAVE_LIMIT, self.leave()).await, Ok(Ok(()))) {
            tracing::info!("exports were not handed over, the metadata server will move them");
        }

        // The listener is not told: it would refuse initiators, which then never come back.
        drop(self.listener);
        self.shared.exports.set_orders(BTreeMap::new());
        let mut table = self.shared.exports.subscribe();
        drop(timeout(LEAVE_LIMIT, table.wait_for(BTreeMap::is_empty)).await);
    }

    async fn follow(&mut self) {
        let mut trouble = None;
        loop {
            let error = self.round(false).await.err().map(|error| format!("{error:#}"));
            let was_connected = self.shared.metrics.connected.set(error.is_none().into()) == 1;

            if error.is_some() {
                if error != trouble {
                    tracing::warn!(error, "can not get the list of exports, will try again");
                }
                sleep(PAUSE).await;
            } else if !was_connected {
                tracing::info!("the metadata server knows this portal");
            }
            trouble = error;
        }
    }

    async fn leave(&mut self) -> anyhow::Result<()> {
        while !self.round(true).await? {}
        Ok(())
    }

    /// Gets one answer and obeys it. Returns whether this portal may leave.
    async fn round(&mut self, leaving: bool) -> anyhow::Result<bool> {
        let (mut table, begun) = (self.shared.exports.subscribe(), Instant::now());
        let reply = loop {
            let reports = (table.borrow_and_update().iter())
                .filter_map(|(nqn, export)| Some(conversions::report(nqn, export.report.clone()?)))
                .collect();
            let news = async {
                sleep(BATCH_TIME).await;
                table.changed().await
            };

            tokio::select! {
                reply = self.poll(reports, leaving) => break reply?,
                _ = news, if begun.elapsed() < INTERRUPT_LIMIT => {}
            }
        };

        if self.version != Some(reply.version) {
            self.obey(&reply.orders).await?;
            self.version = Some(reply.version);
        }
        Ok(reply.may_leave)
    }

    async fn poll(
        &self,
        reports: Vec<pb::PortalReport>,
        leaving: bool,
    ) -> anyhow::Result<pb::PortalPollReply> {
        let (address, known_version) = (self.address.to_string(), self.version.unwrap_or(0));
        let gateway_socket = self.shared.program.gateway_socket.display().to_string();
        let request =
            pb::PortalPollRequest { address, known_version, leaving, reports, gateway_socket };
        let call = Call { cluster: self.cluster.get(), repeat: Repeat::Harmless };

        let answer = self.leader.ask(call, pb::nvme::Poll, request).await?;
        if let Some(cluster) = answer.cluster {
            self.cluster.get_or_init(|| cluster);
        }
        Ok(answer.message)
    }

    async fn obey(&mut self, messages: &[pb::PortalOrder]) -> anyhow::Result<()> {
        let (mut orders, mut subsystems) = (BTreeMap::new(), BTreeMap::new());
        for message in messages {
            let order = conversions::order(message).with_context(|| {
                format!("can not read an order, upgrade this host: volume={}", message.volume)
            })?;
            subsystems.insert(message.nqn.clone(), order.subsystem.clone());
            orders.insert(message.nqn.clone(), order);
        }

        self.shared.metrics.exports.set(orders.len() as i64);
        for inbox in self.shared.exports.set_orders(orders) {
            tokio::spawn(subsystem::supervise(Arc::clone(&self.shared), inbox));
        }
        self.listener.set(subsystems);

        let mut table = self.shared.exports.subscribe();
        let settled = async {
            self.listener.settled().await;
            drop(table.wait_for(|table| table.values().all(|export| !export.lags)).await);
        };
        if timeout(SETTLE_LIMIT, settled).await.is_err() {
            tracing::debug!("a nebd is slow to take its order");
        }
        Ok(())
    }
}
