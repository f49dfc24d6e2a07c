//! How far long calls have come.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// Sums over all calls that were given this value or a clone of it.
#[derive(Clone, Default, Debug)]
pub struct Progress(Arc<Sums>);

#[derive(Default, Debug)]
struct Sums {
    done: AtomicU64,
    total: AtomicU64,
    read: AtomicU64,
    sent: AtomicU64,
}

impl Progress {
    /// Bytes that were dealt with.
    pub fn done(&self) -> u64 {
        self.0.done.load(Relaxed)
    }

    /// Bytes to deal with, as far as known.
    pub fn total(&self) -> u64 {
        self.0.total.load(Relaxed)
    }

    /// Bytes that backups read from their snapshots, and verifications from the store.
    pub fn read_bytes(&self) -> u64 {
        self.0.read.load(Relaxed)
    }

    /// Bytes written to the store, without repetitions.
    pub fn sent_bytes(&self) -> u64 {
        self.0.sent.load(Relaxed)
    }

    /// Counts bytes that were dealt with.
    pub fn add_done(&self, bytes: u64) {
        self.0.done.fetch_add(bytes, Relaxed);
    }

    /// Counts more bytes to deal with.
    pub fn add_total(&self, bytes: u64) {
        self.0.total.fetch_add(bytes, Relaxed);
    }

    /// Counts bytes that were read.
    pub fn add_read(&self, bytes: u64) {
        self.0.read.fetch_add(bytes, Relaxed);
    }

    /// Counts bytes that were written.
    pub fn add_sent(&self, bytes: u64) {
        self.0.sent.fetch_add(bytes, Relaxed);
    }
}
