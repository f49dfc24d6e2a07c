//! The places of connections that have not proved who they are. Each kind of caller has its own
//! room, so a flood fills only one.
//!
//! `bounded`: places, places of one source, and the time in a place.

use crate::lock;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;

#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    places: usize,
    of_one_source: usize,
    time: Duration,
}

/// Unknown addresses. A handshake takes milliseconds, and a host that joins needs one connection.
pub(super) const STRANGERS: Limits =
    Limits { places: 256, of_one_source: 8, time: Duration::from_secs(2) };
/// Hosts of the cluster. After a restart all disks of all hosts connect at once, and the machine is
/// busy.
pub(super) const HOSTS: Limits =
    Limits { places: 1024, of_one_source: 256, time: Duration::from_secs(10) };
/// Ordinary users of this host, who run a few commands at a time.
pub(super) const USERS: Limits =
    Limits { places: 256, of_one_source: 64, time: Duration::from_secs(10) };
/// Root and the server's own user. Only a program that leaks connections gets this far.
pub(super) const OWN: Limits =
    Limits { places: 4096, of_one_source: 4096, time: Duration::from_secs(10) };

/// Where a connection comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Source {
    User(u32),
    Remote(IpAddr),
    /// This host, but the kernel has not named the user.
    Unnamed,
}

/// By order of arrival. Dropping the sender takes the place away.
type Taken = Mutex<BTreeMap<u64, (Source, oneshot::Sender<()>)>>;

#[derive(Debug)]
pub(super) struct Room {
    limits: Limits,
    arrivals: u64,
    taken: Arc<Taken>,
}

/// A place in a room, until it is dropped.
pub(super) struct Place {
    number: u64,
    taken: Arc<Taken>,
    /// How long it may be kept.
    pub(super) time: Duration,
    /// Ready when a newer connection has got the place.
    pub(super) lost: oneshot::Receiver<()>,
}

impl Room {
    pub(super) fn new(limits: Limits) -> Self {
        Self { limits, arrivals: 0, taken: Arc::default() }
    }

    pub(super) fn taken(&self) -> usize {
        lock(&self.taken).len()
    }

    /// `None` if the source has its share. In a full room the oldest loses its place.
    pub(super) fn enter(&mut self, source: Source) -> Option<Place> {
        let mut taken = lock(&self.taken);
        if taken.values().filter(|(other, _)| *other == source).count() >= self.limits.of_one_source
        {
            return None;
        }
        if taken.len() >= self.limits.places {
            taken.pop_first();
        }
        let (keep, lost) = oneshot::channel();
        self.arrivals += 1;
        taken.insert(self.arrivals, (source, keep));
        Some(Place {
            number: self.arrivals,
            taken: Arc::clone(&self.taken),
            time: self.limits.time,
            lost,
        })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        lock(&self.taken).remove(&self.number);
    }
}
