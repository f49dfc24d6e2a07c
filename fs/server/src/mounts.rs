//! The mounts of one file system, and what they must wait for because of one another: commits and
//! invalidations. Must never know what an operation does.

mod answer_order;
mod contended_names;
mod leases;
mod mount;

pub(crate) use answer_order::{ChangeScope, Order, Scope};
pub(crate) use mount::{
    Conditions, Connection, Held, Mount, Operation, Outgoing, Queued, WaitForSpace,
};

use crate::storage::BatchNumber;
use contended_names::ContendedNames;
use leases::{Lease, Leases};
use prometheus_client::metrics::counter::Counter;
use spline_files::limits::MOUNT_REQUESTS_MAX;
use spline_files::{Ino, Link, MountId, Subject, ToMount};
use spline_process::clock::Moment;
use spline_tree::{Grantee, MountRow};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

/// How long a new server waits for the mounts of the one before, and honours their leases.
pub(crate) const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The last change that has read or written an inode, until it is durable.
#[derive(Clone, Copy)]
struct Mark {
    mount: MountId,
    batch: BatchNumber,
}

pub(crate) struct Mounts {
    pub(crate) all: BTreeMap<MountId, Mount>,
    pub(crate) contended_names: ContendedNames,
    marks: HashMap<Ino, Mark>,
    /// The inodes whose cold data has been copied into a batch, until that is durable.
    fetched: HashMap<Ino, BatchNumber>,
    leases: Leases,
    /// Those with changes in the batch that is being committed.
    committing: Vec<MountId>,
    invalidations: Counter,
}

impl Mounts {
    pub(crate) fn new(rows: Vec<MountRow>, invalidations: Counter, now: Moment) -> Self {
        let awaited = rows.iter().filter(|row| !row.missed_grace);
        let inherited = awaited.map(|row| Lease { mount: row.id, until: now + GRACE_PERIOD });
        let leases = Leases::new(inherited.collect());

        let all = BTreeMap::from_iter(rows.into_iter().map(|row| {
            let mut mount = Mount::new(row.host, row.path);
            (mount.executed, mount.committed) = (row.executed, row.executed);
            mount.is_awaited = !row.missed_grace;
            (row.id, mount)
        }));
        let (marks, fetched) = (HashMap::new(), HashMap::new());
        let (contended_names, committing) = (ContendedNames::default(), Vec::new());
        Self { all, contended_names, marks, fetched, leases, committing, invalidations }
    }

    /// A mount that seems dead, while a newer one at the same place is connected: its host has
    /// crashed. Hosts from one image have the same name, so an older one proves nothing.
    pub(crate) fn replaced(&self) -> Option<MountId> {
        let has_successor = |old: &Mount| {
            let mut living = self.all.values().filter(|it| it.is_ready && it.is_connected());
            living.any(|new| {
                (&new.host, &new.path) == (&old.host, &old.path) && new.age < old.silence
            })
        };
        let is_replaced =
            |it: &Mount| !it.is_connected() && it.is_presumed_dead() && has_successor(it);
        self.ids_of(is_replaced).first().copied()
    }

    pub(crate) fn ids_of(&self, is_wanted: impl Fn(&Mount) -> bool) -> Vec<MountId> {
        self.all.iter().filter(|(_, mount)| is_wanted(mount)).map(|(id, _)| *id).collect()
    }

    pub(crate) fn connect(&mut self, id: MountId, connection: Connection) {
        let Some(mount) = self.all.get_mut(&id) else { return };
        mount.replace_connection(Some(connection));
        mount.silence = Duration::ZERO;
        self.leases.pending_at(id).for_each(|invalidation| mount.send(&invalidation.message()));
    }

    /// `shared_is_durable`: the batch that must be committed before a mount learns of these inodes.
    pub(crate) fn shared_batch(&self, id: MountId, inodes: &[Ino]) -> BatchNumber {
        let marks = inodes.iter().filter_map(|ino| self.marks.get(ino));
        marks.filter(|mark| mark.mount != id).map(|mark| mark.batch).max().unwrap_or_default()
    }

    /// Whether the volume may still lack data of an inode.
    pub(crate) fn is_marked(&self, ino: Ino) -> bool {
        self.marks.contains_key(&ino) || self.fetched.contains_key(&ino)
    }

    /// No answer waits for that, because the file has not changed.
    pub(crate) fn mark_fetched(&mut self, inodes: &[Ino], batch: BatchNumber) {
        self.fetched.extend(inodes.iter().map(|ino| (*ino, batch)));
    }

    /// Drops the connections that have ended or are silent, and returns the grantees of the others.
    pub(crate) fn keep_live_connections(&mut self) -> BTreeSet<Grantee> {
        for mount in self.all.values_mut() {
            if !mount.is_connected() || mount.is_presumed_dead() {
                mount.replace_connection(None);
            }
        }
        self.all.values().filter_map(|mount| Some(mount.connection()?.grantee)).collect()
    }

    pub(crate) fn mark(&mut self, mount: MountId, inodes: &[Ino], batch: BatchNumber) {
        self.marks.extend(inodes.iter().map(|ino| (*ino, Mark { mount, batch })));
    }

    pub(crate) fn begin_commit(&mut self) {
        self.committing = self.ids_of(|mount| mount.committed != mount.executed);
        self.all.values_mut().for_each(|mount| mount.committed = mount.executed);
    }

    pub(crate) fn end_commit(&mut self, durable: BatchNumber) {
        self.marks.retain(|_, mark| mark.batch > durable);
        self.fetched.retain(|_, batch| *batch > durable);
        for mount in self.committing.iter().filter_map(|id| self.all.get(id)) {
            mount.send(&ToMount::Durable(mount.committed));
        }
    }

    /// Sends those answers of a mount that need not wait any more. Returns how many of them have
    /// overtaken others.
    pub(crate) fn release(&mut self, id: MountId, durable: BatchNumber, now: Moment) -> u64 {
        let Some(mount) = self.all.get_mut(&id) else { return 0 };
        mount.release(durable, now, |invalidation| self.leases.is_pending(invalidation))
    }

    pub(crate) fn grant(
        &mut self,
        mount: MountId,
        of: &Subject,
        until: Moment,
        now: Moment,
    ) -> bool {
        self.leases.grant(of, Lease { mount, until }, now)
    }

    /// For a file that a mount has open.
    pub(crate) fn watch(&mut self, mount: MountId, ino: Ino, until: Moment) {
        self.leases.watch(&Subject::Inode(ino), Lease { mount, until });
    }

    pub(crate) fn is_in_conflict(&self, ino: Ino, now: Moment) -> bool {
        self.leases.is_in_conflict(&Subject::Inode(ino), now)
    }

    /// Whether another mount has changed an inode lately.
    pub(crate) fn has_other_writer(&self, ino: Ino, mount: MountId, now: Moment) -> bool {
        self.leases.has_other_writer(&Subject::Inode(ino), mount, now)
    }

    /// In both directions, because the names may have been exchanged.
    pub(crate) fn follow_rename(&mut self, mount: MountId, from: &Link, to: &Link) {
        let [from, to] = [from, to].map(|link| Subject::Name(link.clone()));
        self.leases.follow_rename(mount, &from, &to);
        self.leases.follow_rename(mount, &to, &from);
    }

    /// Tells the other mounts of a change. Returns the invalidations that its answer waits for.
    pub(crate) fn revoke(&mut self, by: MountId, changed: &[Subject], now: Moment) -> Vec<u64> {
        self.leases.revoke(changed, by, now, |invalidation| {
            self.invalidations.inc();
            if let Some(mount) = self.all.get_mut(&invalidation.lease.mount) {
                mount.invalidate(&invalidation.message());
            }
        })
    }

    pub(crate) fn confirm(&mut self, id: MountId, invalidation: u64) {
        self.leases.confirm(id, invalidation);
    }

    pub(crate) fn expire_leases(&mut self, now: Moment) {
        self.leases.retain(|lease| lease.until > now);
        self.contended_names.expire(now);
    }

    /// For a mount whose kernel caches nothing any more. Those of an evicted mount must expire.
    pub(crate) fn drop_leases(&mut self, id: MountId) {
        self.leases.retain(|lease| lease.mount != id);
    }

    /// Notes that a mount may wait for a lock. It also asks again by itself, so this may forget.
    pub(crate) fn refuse_lock(&mut self, id: MountId, ino: Ino) {
        let Some(Mount { refused_locks, .. }) = self.all.get_mut(&id) else { return };
        if refused_locks.len() >= MOUNT_REQUESTS_MAX {
            refused_locks.clear();
        }
        refused_locks.insert(ino);
    }

    pub(crate) fn announce_unlock(&mut self, ino: Ino) {
        for mount in self.all.values_mut() {
            if mount.refused_locks.remove(&ino) {
                mount.send_in_order(ToMount::Unlocked(ino));
            }
        }
    }
}
