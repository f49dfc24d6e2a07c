//! The file systems that the metadata server has given this server, and how far each has come.
//!
//! Changed by the orders and by each `session`; read for reports and by the listener. Must never
//! know how a file system is opened.

use super::cluster_tier;
use crate::file_system::{FileSystem, State, Status};
use crate::rights::{Admission, Rights};
use crate::tier_link::TierStatus;
use spline_rpc::mds as pb;
use spline_types::{Epoch, VolumeId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// Most file systems of a server. Each has a thread, a cache, and a call that waits for cuts.
const OPEN_MAX: usize = 64;
/// How long a connection waits for the order of its file system. Its mount may have heard first.
const ORDER_LIMIT: Duration = Duration::from_millis(250);
/// How long it then waits for the session. After that its mount is told why, and asks again.
const OPENING_LIMIT: Duration = Duration::from_secs(2);

pub(super) enum Phase {
    /// There is no session yet.
    Opening {
        obstacle: Option<String>,
    },
    Open {
        file_system: FileSystem,
        epoch: Epoch,
    },
    /// Only a new assignment opens it again. With an obstacle, other servers are tried first.
    Closed {
        obstacle: Option<String>,
        tier: Option<TierStatus>,
    },
}

struct Entry {
    /// Its session stops when this is dropped.
    order: watch::Sender<pb::FileSystemOrder>,
    phase: Phase,
}

type Table = BTreeMap<VolumeId, Entry>;

/// Clones share the table.
#[derive(Clone, Default)]
pub(crate) struct Assignments(watch::Sender<Table>);

/// One entry, as its session sees it.
pub(super) struct Assignment {
    /// Its name and size may change. The channel closes when the assignment ends.
    pub(super) order: watch::Receiver<pb::FileSystemOrder>,
    table: watch::Sender<Table>,
}

impl Assignments {
    /// Ends the assignments that the orders lack. Returns the new ones, which need a session.
    pub(super) fn follow(&self, orders: Vec<pb::FileSystemOrder>) -> Vec<Assignment> {
        let mut new = Vec::new();
        self.0.send_modify(|table| {
            table.retain(|_, entry| orders.iter().any(|order| entry.is_for(order)));
            for order in orders {
                let volume = VolumeId::new(order.volume_id);
                if let Some(entry) = table.get(&volume) {
                    entry.order.send_replace(order);
                    continue;
                }

                let order = watch::Sender::new(order);
                let phase = if table.values().filter(|entry| entry.is_active()).count() < OPEN_MAX {
                    new.push(Assignment { order: order.subscribe(), table: self.0.clone() });
                    Phase::Opening { obstacle: None }
                } else {
                    let why = "the file server has too many file systems open, start another one";
                    Phase::Closed { obstacle: Some(format!("{why}: limit={OPEN_MAX}")), tier: None }
                };
                table.insert(volume, Entry { order, phase });
            }
        });
        new
    }

    /// Ends at the first change after this call.
    pub(super) fn changed(&self) -> impl Future<Output = ()> {
        let mut table = self.0.subscribe();
        async move { _ = table.changed().await }
    }

    pub(super) fn reports(&self) -> Vec<pb::FileSystemReport> {
        self.0.borrow().values().map(Entry::report).collect()
    }

    /// Those of the open file systems, by name.
    pub(super) fn statuses(&self) -> BTreeMap<String, Status> {
        let of = |entry: &Entry| {
            let Phase::Open { file_system, .. } = &entry.phase else { return None };
            Some((entry.order.borrow().name.clone(), file_system.status().borrow().clone()))
        };
        self.0.borrow().values().filter_map(of).collect()
    }

    /// The file system of a volume, or why this server does not serve it to such a peer. One that
    /// the peer may not use counts as absent.
    pub(crate) async fn admit(
        &self,
        volume: VolumeId,
        rights: Rights,
    ) -> Result<(FileSystem, Admission), String> {
        let is_covered = |entry: &&Entry| rights.covers(&entry.order.borrow().name);
        let is_ordered =
            |table: &Table| table.get(&volume).filter(is_covered).is_some_and(Entry::is_active);
        let is_decided = |table: &Table| {
            let entry = table.get(&volume).filter(is_covered);
            entry.is_none_or(|entry| !matches!(entry.phase, Phase::Opening { .. }))
        };
        let mut table = self.0.subscribe();
        drop(timeout(ORDER_LIMIT, table.wait_for(is_ordered)).await);
        drop(timeout(OPENING_LIMIT, table.wait_for(is_decided)).await);

        match self.0.borrow().get(&volume).filter(is_covered) {
            Some(Entry { order, phase: Phase::Open { file_system, .. } }) => {
                let revoked = Box::pin(until_renamed(order.subscribe(), rights));
                Ok((file_system.clone(), Admission { share: None, rights, revoked }))
            }
            Some(Entry {
                phase:
                    Phase::Opening { obstacle: Some(why) } | Phase::Closed { obstacle: Some(why), .. },
                ..
            }) => Err(why.clone()),
            _ => Err(format!("the file system is not open on this server, try again: id={volume}")),
        }
    }
}

/// Returns when a file system has a name that `rights` do not cover.
async fn until_renamed(mut order: watch::Receiver<pb::FileSystemOrder>, rights: Rights) {
    if order.wait_for(|order| !rights.covers(&order.name)).await.is_err() {
        // The assignment has ended. Its connections must still hear of the last commit.
        std::future::pending().await
    }
}

impl Assignment {
    /// Has the phase reported at once. Does nothing if the assignment has ended.
    pub(super) fn enter(&self, phase: Phase) {
        let volume = VolumeId::new(self.order.borrow().volume_id);
        self.table.send_if_modified(|table| {
            let own = table.get_mut(&volume).filter(|_| self.order.has_changed().is_ok());
            own.map(|entry| entry.phase = phase).is_some()
        });
    }

    /// Returns when the assignment has ended. Until then, `on_order` gets each order.
    pub(super) async fn follow(&self, on_order: impl Fn(&pb::FileSystemOrder)) {
        let mut order = self.order.clone();
        while order.changed().await.is_ok() {
            on_order(&order.borrow());
        }
    }
}

impl Entry {
    fn is_for(&self, order: &pb::FileSystemOrder) -> bool {
        let own = self.order.borrow();
        own.volume_id == order.volume_id && own.assignment == order.assignment
    }

    fn is_active(&self) -> bool {
        !matches!(self.phase, Phase::Closed { .. })
    }

    fn report(&self) -> pb::FileSystemReport {
        let order = self.order.borrow();
        let report = |state: pb::FileSystemState, obstacle: &Option<String>| pb::FileSystemReport {
            volume_id: order.volume_id,
            assignment: order.assignment,
            state: state.into(),
            obstacle: obstacle.clone().unwrap_or_default(),
            ..Default::default()
        };

        match &self.phase {
            Phase::Opening { obstacle } => report(pb::FileSystemState::Opening, obstacle),
            Phase::Closed { obstacle, tier } => pb::FileSystemReport {
                tier: tier.as_ref().map(cluster_tier::report),
                ..report(pb::FileSystemState::Closed, obstacle)
            },
            Phase::Open { file_system, epoch } => {
                let status = file_system.status().borrow().clone();
                let state = match status.state {
                    State::Opening => pb::FileSystemState::Opening,
                    State::Grace => pb::FileSystemState::Grace,
                    State::Serving => pb::FileSystemState::Serving,
                };
                pb::FileSystemReport {
                    epoch: epoch.get(),
                    used_bytes: status.usage.total_bytes.saturating_sub(status.usage.free_bytes),
                    total_bytes: status.usage.total_bytes,
                    files: status.usage.inodes,
                    retired_bytes: status.retired_bytes,
                    mounts: status.mounts,
                    silent_mounts: status.silent_mounts,
                    tier: status.tier.as_ref().map(cluster_tier::report),
                    ..report(state, &status.obstacle)
                }
            }
        }
    }
}
