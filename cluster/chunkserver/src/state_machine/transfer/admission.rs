//! The [`TransferQueue`] of a disk, as its replicas share it.
//!
//! Made by the list of copysets, used by the receiving side of transfers. Must not know: chunks.

use super::queue::{Need, TransferQueue};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use spline_types::space::TransferSpace;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::time::Instant;

/// Admits the transfers to all replicas of one disk.
#[derive(Default)]
pub struct TransferAdmission {
    queue: Mutex<TransferQueue>,
    accounts: AtomicU64,
    pub(super) waits: Counter,
    pub(super) dropped: Counter,
    pub(super) unpinned: Counter,
}

impl TransferAdmission {
    /// That of a disk which keeps `spare` bytes from guests.
    pub fn new(spare: u64) -> Self {
        Self { queue: Mutex::new(TransferQueue::new(spare)), ..Self::default() }
    }

    /// Registers the metrics.
    pub fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("spline_chunkserver");
        registry.register(
            "transfer_waits",
            "transfers to this disk that had to wait for room",
            self.waits.clone(),
        );
        registry.register(
            "transfers_dropped",
            "unfinished transfers to this disk whose data was dropped",
            self.dropped.clone(),
        );
        registry.register(
            "transfers_unpinned",
            "transfers from this disk that ended because guests needed their space",
            self.unpinned.clone(),
        );
    }
}

/// One replica's part in the [`TransferAdmission`] of its disk.
#[derive(Clone)]
pub(crate) struct Account {
    pub(super) admission: Arc<TransferAdmission>,
    /// Not the copyset's id: a replica may end after the one that replaces it has begun.
    pub(super) number: u64,
}

impl Account {
    pub(crate) fn new(admission: Arc<TransferAdmission>) -> Self {
        Self { number: admission.accounts.fetch_add(1, Ordering::Relaxed), admission }
    }

    /// What the replica reports.
    pub(crate) fn space(&self) -> TransferSpace {
        self.queue().space(self.number, Instant::now())
    }

    /// Notes that the replica applies log entries while it holds data of a transfer.
    pub(crate) fn note_applying(&self) {
        self.queue().note_applying(self.number);
    }

    /// Gives up the replica's room, or its place in the queue.
    pub(crate) fn clear(&self) {
        self.queue().remove(self.number);
    }

    pub(super) fn queue(&self) -> MutexGuard<'_, TransferQueue> {
        self.admission.queue.lock().expect("no panic under the lock")
    }
}

/// Held while an admitted transfer goes on.
pub(super) struct Ticket {
    pub(super) account: Account,
    pub(super) transfer: u64,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.account.queue().interrupt(self.account.number, self.transfer, Instant::now());
    }
}

/// The error that makes raft wait for the turn of a transfer.
pub(super) fn no_room(need: Need) -> io::Error {
    let why = format!("the disk has no room for the transfer now: bytes={}", need.missing);
    io::Error::new(io::ErrorKind::WouldBlock, why)
}
