//! Supervises the nebd that accepts connections, and passes them on to their exports.
//!
//! Started by `service`. The port stays open while that nebd is replaced. Must not read from a
//! connection.

use crate::Shared;
use crate::nebd::{Nebd, START_INTERVAL};
use spline_export::nvme::{ListenerOrder, Subsystem};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::TcpListener;
use std::os::fd::AsFd;
use std::sync::Arc;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

/// By NQN.
type Subsystems = Arc<BTreeMap<String, Subsystem>>;

/// The supervisor. Dropping it kills the nebd.
pub(crate) struct Listener {
    wanted: watch::Sender<Subsystems>,
    sent: watch::Receiver<Subsystems>,
    _task: AbortOnDropHandle<()>,
}

impl Listener {
    /// Nothing is accepted before the first [`Listener::set`].
    pub(crate) fn start(shared: Arc<Shared>, socket: TcpListener) -> Self {
        let (wanted, sent) = (watch::Sender::default(), watch::Sender::default());
        let supervisor = Supervisor { shared, socket, wanted: wanted.subscribe(), sent };
        let sent = supervisor.sent.subscribe();
        Self { wanted, sent, _task: AbortOnDropHandle::new(tokio::spawn(supervisor.supervise())) }
    }

    /// Replaces all subsystems.
    pub(crate) fn set(&self, subsystems: BTreeMap<String, Subsystem>) {
        self.wanted.send_replace(Arc::new(subsystems));
    }

    /// Waits until the nebd has got them.
    pub(crate) async fn settled(&mut self) {
        let wanted = Arc::clone(&self.wanted.borrow());
        drop(self.sent.wait_for(|sent| Arc::ptr_eq(sent, &wanted)).await);
    }
}

struct Supervisor {
    shared: Arc<Shared>,
    socket: TcpListener,
    wanted: watch::Receiver<Subsystems>,
    sent: watch::Sender<Subsystems>,
}

impl Supervisor {
    async fn supervise(mut self) {
        let Ok(()) = self.wanted.changed().await else { return };
        loop {
            let next_start = tokio::time::sleep(START_INTERVAL);
            let Err(error) = self.run().await;

            let error = format!("{error:#}");
            tracing::warn!(error, "the nebd that listens has failed, starting another");
            self.shared.metrics.restarts.inc();
            self.sent.send_replace(Subsystems::default());
            next_start.await;
        }
    }

    async fn run(&mut self) -> anyhow::Result<Infallible> {
        let mut nebd = self.shared.program.start_listener()?;
        self.send_changes(&nebd).await?;
        nebd.send(&ListenerOrder::Listen, &[self.socket.as_fd()]).await?;

        loop {
            tokio::select! {
                Ok(()) = self.wanted.changed() => self.send_changes(&nebd).await?,
                received = nebd.receive() => {
                    let (arrival, socket) = received?;
                    if !socket.is_some_and(|socket| self.shared.exports.pass_on(arrival, socket)) {
                        self.shared.metrics.dropped_connections.inc();
                    }
                }
            }
        }
    }

    async fn send_changes(&mut self, nebd: &Nebd) -> anyhow::Result<()> {
        let old = Arc::clone(&self.sent.borrow());
        let new = Arc::clone(&self.wanted.borrow_and_update());

        for nqn in old.keys() {
            if !new.contains_key(nqn) {
                nebd.send(&ListenerOrder::Remove(nqn.clone()), &[]).await?;
            }
        }
        for (nqn, subsystem) in new.iter() {
            if old.get(nqn) != Some(subsystem) {
                nebd.send(&ListenerOrder::Set(subsystem.clone().without_secrets()), &[]).await?;
            }
        }

        self.sent.send_replace(new);
        Ok(())
    }
}
