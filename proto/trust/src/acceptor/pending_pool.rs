//! Anybody can open connections and never prove who they are. So each needs a permit until it has.
//! Each kind of caller has its own pool of them, so a flood fills only one.
//!
//! `bounded`: permits, permits of one source, and the time for which one is held.

use spline_types::lock::Mutex;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    permits: usize,
    of_one_source: usize,
    time: Duration,
}

/// Unknown addresses. A handshake takes milliseconds, and a host that joins needs one connection.
pub(super) const UNKNOWN_PEERS: Limits =
    Limits { permits: 256, of_one_source: 8, time: Duration::from_secs(2) };
/// Hosts of the cluster. After a restart all disks of all hosts connect at once, and the machine is
/// busy.
pub(super) const HOSTS: Limits =
    Limits { permits: 1024, of_one_source: 256, time: Duration::from_secs(10) };
/// Ordinary users of this host, who run a few commands at a time.
pub(super) const USERS: Limits =
    Limits { permits: 256, of_one_source: 64, time: Duration::from_secs(10) };
/// Root and the server's own user. Only a program that leaks connections gets this far.
pub(super) const OWN: Limits =
    Limits { permits: 4096, of_one_source: 4096, time: Duration::from_secs(10) };

/// Where a connection comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Source {
    User(u32),
    Remote(IpAddr),
    /// This host, but the kernel has not named the user.
    Unnamed,
}

/// By order of arrival. Dropping the sender takes the permit away.
type Holders = Mutex<BTreeMap<u64, (Source, oneshot::Sender<()>)>>;

#[derive(Debug)]
pub(super) struct PendingPool {
    limits: Limits,
    arrivals: u64,
    holders: Arc<Holders>,
}

/// A permit in a pool, until it is dropped.
pub(super) struct Permit {
    number: u64,
    holders: Arc<Holders>,
    /// How long it may be kept.
    pub(super) time: Duration,
    /// Ready when a newer connection has got the permit.
    pub(super) lost: oneshot::Receiver<()>,
}

impl PendingPool {
    pub(super) fn new(limits: Limits) -> Self {
        Self { limits, arrivals: 0, holders: Arc::default() }
    }

    pub(super) fn holders(&self) -> usize {
        self.holders.lock().len()
    }

    /// `None` if the source has its share. In a full pool the oldest loses its permit.
    pub(super) fn enter(&mut self, source: Source) -> Option<Permit> {
        let mut holders = self.holders.lock();
        if holders.values().filter(|(other, _)| *other == source).count()
            >= self.limits.of_one_source
        {
            return None;
        }
        if holders.len() >= self.limits.permits {
            holders.pop_first();
        }
        let (keep, lost) = oneshot::channel();
        self.arrivals += 1;
        holders.insert(self.arrivals, (source, keep));
        Some(Permit {
            number: self.arrivals,
            holders: Arc::clone(&self.holders),
            time: self.limits.time,
            lost,
        })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.holders.lock().remove(&self.number);
    }
}
