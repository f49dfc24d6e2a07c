//! How hosts and the metadata server judge disks and links.

use std::time::Duration;

/// When a disk or a link counts as bad.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Thresholds {
    /// A request to a disk, or a heartbeat to a peer, is overdue after this time.
    pub stall_after: Duration,
    /// A service time below this is never slow.
    pub slow_above: Duration,
    /// A service time is slow if it is so many times the disk's usual one, and that of its peers.
    pub slow_factor: u32,
    /// A link is bad if it loses so many of a hundred packets.
    pub loss_percent: u32,
}

impl Default for Thresholds {
    fn default() -> Self {
        Self {
            stall_after: Duration::from_millis(400),
            slow_above: Duration::from_millis(2),
            slow_factor: 5,
            loss_percent: 2,
        }
    }
}

impl Thresholds {
    /// Whether a service time is slow beside another one.
    pub fn is_slow(&self, time: Duration, beside: Duration) -> bool {
        time >= self.slow_above && time >= beside.saturating_mul(self.slow_factor)
    }
}

/// Why a host gives up its leaderships.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Symptom {
    /// Its disk stalls, and those of its peers do not.
    Disk,
    /// Its peers reach it badly or not at all.
    Network,
}
