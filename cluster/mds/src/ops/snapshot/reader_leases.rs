//! Leases of those who read a snapshot. They keep a hidden one alive, and are soft state of one
//! leadership.
//!
//! Called by [`super::Snapshots`], which passes the time. A reader that loses its lease gets
//! errors, never wrong data. Must never know: the log, the network.

use spline_metadata::record::snapshots::SnapshotId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Most leases that are told apart: one for each volume that a cluster can have. Further readers of
/// a snapshot share one.
const LEASES_MAX: usize = crate::ops::volume::VOLUMES_MAX;

/// Who has a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reader {
    /// The call that has cut a hidden snapshot, until its clone or task is logged.
    Cutter,
    /// A client, by the number that it has drawn.
    Client(u64),
    /// Those beyond the limit.
    Others,
}

#[derive(Debug)]
pub(super) struct Readers {
    length: Duration,
    /// Until then every snapshot may have readers that only the previous leader knew.
    grace_until: Instant,
    expires: BTreeMap<(SnapshotId, Reader), Instant>,
    /// Their burial may be on its way to the log.
    doomed: BTreeSet<SnapshotId>,
}

impl Readers {
    pub(super) fn new(length: Duration, now: Instant) -> Self {
        Self {
            length,
            grace_until: now + length,
            expires: BTreeMap::new(),
            doomed: BTreeSet::new(),
        }
    }

    /// Gives a full lease, unless it is too late.
    pub(super) fn grant(&mut self, id: SnapshotId, reader: Reader, now: Instant) -> bool {
        if self.doomed.contains(&id) {
            return false;
        }
        let reader = if self.expires.len() < LEASES_MAX { reader } else { Reader::Others };
        self.expires.insert((id, reader), now + self.length);
        true
    }

    pub(super) fn release(&mut self, id: SnapshotId, reader: Reader) {
        self.expires.remove(&(id, reader));
    }

    pub(super) fn is_read(&self, id: SnapshotId, now: Instant) -> bool {
        self.expires
            .range((id, Reader::Cutter)..=(id, Reader::Others))
            .any(|(_, expires)| *expires > now)
    }

    /// At most `limit` of these snapshots that have no reader. They get none until the next call.
    pub(super) fn doom(
        &mut self,
        unneeded: Vec<SnapshotId>,
        limit: usize,
        now: Instant,
    ) -> &BTreeSet<SnapshotId> {
        let unread =
            unneeded.into_iter().filter(|id| now >= self.grace_until && !self.is_read(*id, now));
        self.doomed = unread.take(limit).collect();
        &self.doomed
    }

    /// Forgets leases that have run out, and counts the others.
    pub(super) fn prune(&mut self, now: Instant) -> usize {
        self.expires.retain(|_, expires| *expires > now);
        self.expires.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: SnapshotId = SnapshotId::new(1, 7);
    const LEASE: Duration = Duration::from_secs(10);

    #[test]
    fn a_snapshot_waits_for_the_grace_and_for_its_last_reader() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut readers = Readers::new(LEASE, start);
        assert!(readers.doom(vec![ID], 1, at(9)).is_empty());
        assert!(
            readers.grant(ID, Reader::Client(1), at(9))
                && readers.grant(ID, Reader::Client(2), at(15))
        );
        readers.release(ID, Reader::Client(2));
        assert!(readers.doom(vec![ID], 1, at(18)).is_empty());
        assert!(readers.doom(vec![ID], 1, at(19)).contains(&ID));
        assert!(!readers.grant(ID, Reader::Client(1), at(19)), "no promise that can not be kept");
        assert_eq!(readers.prune(at(19)), 0);
    }

    #[test]
    fn readers_beyond_the_limit_share_a_lease() {
        let now = Instant::now();
        let mut readers = Readers::new(LEASE, now);
        let other = SnapshotId::new(2, 1);
        readers.expires = (0..LEASES_MAX as u64)
            .map(|number| ((other, Reader::Client(number)), now + LEASE))
            .collect();
        assert!(
            readers.grant(ID, Reader::Client(1), now) && readers.grant(ID, Reader::Client(2), now)
        );
        readers.release(ID, Reader::Client(1));
        assert_eq!((readers.is_read(ID, now), readers.prune(now)), (true, LEASES_MAX + 1));
    }
}
