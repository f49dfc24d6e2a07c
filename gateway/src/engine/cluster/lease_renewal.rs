//! Renews the leases of all sessions of a gateway with one call. The answer tells which sessions
//! are lost, and which volumes have grown, were renamed or have other limits. If the metadata
//! server does not answer, requests are still served: chunkservers decide when a session is over,
//! not a clock (`one_writer`).
//!
//! Called by the cluster engine.

use super::ClusterSession;
use futures_util::FutureExt;
use spline_client::{ClusterClient, MetaError, Renewal, SessionState};
use spline_types::lock::Mutex;
use spline_types::{Epoch, VolumeId};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// Renewals during one lease, so that two may fail.
const RENEWALS_PER_LEASE: u32 = 3;
/// Shortest time between renewals, however short the lease is.
const PERIOD_MIN: Duration = Duration::from_millis(100);

/// Longest time between renewals. Operators who resize or limit a volume wait this long for the
/// effect.
const PERIOD_MAX: Duration = Duration::from_millis(1500);

/// The sessions to renew.
pub(super) struct Leases {
    client: ClusterClient,
    gateway: String,
    table: Mutex<Table>,
    /// Notified when a session is added.
    filled: Notify,
    stopped: CancellationToken,
    /// Number of renewals so far, because answers may overtake each other.
    asked: AtomicU64,
}

#[derive(Default)]
struct Table {
    sessions: Vec<Weak<ClusterSession>>,
    /// The lease of the newest renewal, or the shortest one before the first.
    lease: Option<Duration>,
}

impl Leases {
    /// Starts the renewals.
    pub(super) fn start(client: ClusterClient, gateway: String) -> Arc<Self> {
        let table = Mutex::default();
        let filled = Notify::new();
        let stopped = CancellationToken::new();
        let asked = AtomicU64::new(0);
        let leases = Arc::new(Self { client, gateway, table, filled, stopped, asked });
        tokio::spawn(Arc::clone(&leases).run().boxed());
        leases
    }

    pub(super) fn stop(&self) {
        self.stopped.cancel();
    }

    pub(super) fn add(&self, session: &Arc<ClusterSession>, lease: Duration) {
        let mut table = self.table.lock();
        table.sessions.push(Arc::downgrade(session));
        table.lease = Some(table.lease.map_or(lease, |known| known.min(lease)));
        self.filled.notify_one();
    }

    pub(super) fn remove(&self, session: &Arc<ClusterSession>) {
        self.table
            .lock()
            .sessions
            .retain(|known| !std::ptr::eq(known.as_ptr(), Arc::as_ptr(session)));
    }

    /// Whether this process has a session of `volume` that is newer than `epoch`.
    pub(super) fn has_after(&self, volume: VolumeId, epoch: Epoch) -> bool {
        self.held().0.iter().any(|session| session.id == volume && session.epoch() > epoch)
    }

    /// Returns the sessions that are not lost, and the time until their next renewal.
    fn held(&self) -> (Vec<Arc<ClusterSession>>, Duration) {
        let table = self.table.lock();
        let held = table.sessions.iter().filter_map(Weak::upgrade);
        let held = held.filter(|session| !session.status.borrow().lost).collect();
        (held, period(table.lease.unwrap_or_default()))
    }

    async fn run(self: Arc<Self>) {
        let mut away = false;
        loop {
            // Sessions are not held during the pause, because they may end meanwhile.
            let (idle, period) = {
                let (held, period) = self.held();
                (held.is_empty(), period)
            };
            let pause = async {
                if idle {
                    self.filled.notified().await;
                } else {
                    tokio::time::sleep(period).await;
                }
            };
            tokio::select! {
                () = pause => {}
                () = self.stopped.cancelled() => return,
            }
            let (held, _) = self.held();
            if held.is_empty() {
                continue;
            }
            match self.renew(&held).await {
                Ok(()) => {
                    if std::mem::take(&mut away) {
                        info!(sessions = held.len(), "leases are renewed again");
                    }
                }
                Err(error) => {
                    if !std::mem::replace(&mut away, true) {
                        warn!(
                            %error,
                            sessions = held.len(),
                            "leases can not be renewed; requests are still served"
                        );
                    }
                }
            }
        }
    }

    /// Renews the leases of these sessions now, and marks those that are lost.
    ///
    /// # Errors
    /// If no metadata server answers.
    pub(super) async fn renew(&self, held: &[Arc<ClusterSession>]) -> Result<(), MetaError> {
        let sessions: Vec<_> = held.iter().map(|session| (session.id, session.epoch())).collect();
        let number = self.asked.fetch_add(1, Ordering::Relaxed) + 1;
        let renewal = self.client.renew(&self.gateway, &sessions).await?;
        self.table.lock().lease = Some(renewal.lease);
        apply(held, &renewal, number);
        Ok(())
    }
}

/// Time between the renewals of a lease.
pub(super) fn period(lease: Duration) -> Duration {
    (lease / RENEWALS_PER_LEASE).clamp(PERIOD_MIN, PERIOD_MAX)
}

/// Applies the result of a renewal to each session. `number` is the order in which renewals were
/// sent. One volume may have two sessions here: one that is lost but does not know it yet, and one
/// that was opened under the volume's new name.
fn apply(held: &[Arc<ClusterSession>], renewal: &Renewal, number: u64) {
    for renewed in &renewal.sessions {
        let asked = |session: &&Arc<ClusterSession>| {
            session.id == renewed.volume && session.epoch() == renewed.epoch
        };
        let Some(session) = held.iter().find(asked) else { continue };
        match &renewed.state {
            SessionState::Alive { size, name, limits, has_nvme_export } => {
                session.has_nvme_export.store(*has_nvme_export, Ordering::Relaxed);
                session.resized(*size);
                session.described(name, *limits, number);
            }
            SessionState::Lost => session.outlived(),
            SessionState::TakenOver => session.taken_over(),
        }
    }
}

#[cfg(test)]
mod tests;
