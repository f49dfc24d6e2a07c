//! Which mount may cache what, and the invalidations that are not confirmed yet. Pure.
//!
//! `lease_before_answer`: a change is answered when none of the ids from [`Leases::revoke`] is
//! pending any more.

use smallvec::SmallVec;
use spline_files::{MountId, Subject, ToMount};
use spline_process::clock::Moment;
use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

/// Most leases. Beyond that none is given, and mounts ask each time.
const LEASES_MAX: usize = 200_000;
/// What two mounts have used in conflict gets no lease for so long.
const CONFLICT_PAUSE: Duration = Duration::from_secs(1);
/// A mount that has changed a subject is expected to change it again within this time.
const WRITER_MEMORY: Duration = Duration::from_secs(5);

/// One lease of one mount.
#[derive(Clone, Copy)]
pub(super) struct Lease {
    pub(super) mount: MountId,
    pub(super) until: Moment,
}

struct Holder {
    lease: Lease,
    /// The invalidation that has been sent. Later changes wait for it too.
    revoked_by: Option<u64>,
    /// It has the file open, and caches only its pages and its size. That causes no conflict.
    only_watches: bool,
}

#[derive(Default)]
struct Holders {
    all: SmallVec<Holder, 1>,
    conflict_until: Option<Moment>,
    /// Who has last changed the subject, and until when that counts.
    writer: Option<Lease>,
}

impl Holders {
    fn has_other_writer(&self, mount: MountId, now: Moment) -> bool {
        self.writer.is_some_and(|writer| writer.mount != mount && writer.until > now)
    }
}

pub(super) struct Invalidation {
    id: u64,
    pub(super) lease: Lease,
    subjects: Vec<Subject>,
}

impl Invalidation {
    pub(super) fn message(&self) -> ToMount {
        ToMount::Invalidate { id: self.id, subjects: self.subjects.clone() }
    }
}

#[derive(Default)]
pub(super) struct Leases {
    /// By a keyed hash of the subject, so that long names cost no memory.
    table: HashMap<u64, Holders>,
    hasher: RandomState,
    count: usize,
    /// An earlier server may have given these for any subject.
    inherited: Vec<Lease>,
    pending: BTreeMap<u64, Invalidation>,
    last_id: u64,
}

impl Leases {
    pub(super) fn new(inherited: Vec<Lease>) -> Self {
        Self { inherited, ..Self::default() }
    }

    /// Gives a lease, unless the subject is in conflict or the table is full.
    pub(super) fn grant(&mut self, subject: &Subject, lease: Lease, now: Moment) -> bool {
        let key = self.hasher.hash_one(subject);
        let is_in_conflict = self.table.get(&key).is_some_and(|it| it.conflict_until > Some(now));
        let is_granted = !is_in_conflict && self.count.max(self.table.len()) < LEASES_MAX;
        if is_granted {
            self.insert(key, lease, false);
        }
        is_granted
    }

    /// Makes changes wait for a mount that has a file open, also while the file is in conflict.
    pub(super) fn watch(&mut self, subject: &Subject, lease: Lease) {
        if self.count.max(self.table.len()) < LEASES_MAX {
            self.insert(self.hasher.hash_one(subject), lease, true);
        }
    }

    pub(super) fn is_in_conflict(&self, subject: &Subject, now: Moment) -> bool {
        self.holders(subject).is_some_and(|it| it.conflict_until > Some(now))
    }

    pub(super) fn has_other_writer(&self, subject: &Subject, mount: MountId, now: Moment) -> bool {
        self.holders(subject).is_some_and(|it| it.has_other_writer(mount, now))
    }

    /// In a rename the kernel moves its cached name, with the timeout.
    pub(super) fn follow_rename(&mut self, mount: MountId, from: &Subject, to: &Subject) {
        let holder =
            self.holders(from).and_then(|it| it.all.iter().find(|it| it.lease.mount == mount));
        if let Some(holder) = holder {
            self.insert(self.hasher.hash_one(to), holder.lease, false);
        }
    }

    fn holders(&self, subject: &Subject) -> Option<&Holders> {
        self.table.get(&self.hasher.hash_one(subject))
    }

    fn insert(&mut self, key: u64, lease: Lease, only_watches: bool) {
        let holders = &mut self.table.entry(key).or_default().all;
        if let Some(old) = holders.iter_mut().find(|it| it.lease.mount == lease.mount) {
            old.lease.until = old.lease.until.max(lease.until);
            old.only_watches = only_watches && (old.only_watches || old.revoked_by.is_some());
            old.revoked_by = None;
        } else {
            holders.push(Holder { lease, revoked_by: None, only_watches });
            self.count += 1;
        }
    }

    /// Revokes the leases of all mounts but `by`, and passes the new invalidations to `send`.
    /// Returns the ids of all invalidations that the change must wait for.
    pub(super) fn revoke(
        &mut self,
        subjects: &[Subject],
        by: MountId,
        now: Moment,
        mut send: impl FnMut(&Invalidation),
    ) -> Vec<u64> {
        let (mut new, mut awaited) = (BTreeMap::new(), Vec::new());
        let mut invalidate = |lease: Lease, subject: &Subject| {
            let invalidation = new.entry(lease.mount).or_insert_with(|| {
                self.last_id += 1;
                Invalidation { id: self.last_id, lease, subjects: Vec::new() }
            });
            invalidation.lease.until = invalidation.lease.until.max(lease.until);
            if !invalidation.subjects.contains(subject) {
                invalidation.subjects.push(subject.clone());
            }
            invalidation.id
        };
        let conflicts = |lease: &Lease| lease.mount != by && lease.until > now;

        for subject in subjects {
            for lease in self.inherited.iter().filter(|it| conflicts(it)) {
                awaited.push(invalidate(*lease, subject));
            }
            let Some(holders) = self.table.get_mut(&self.hasher.hash_one(subject)) else {
                continue;
            };
            if holders.has_other_writer(by, now) {
                holders.conflict_until = Some(now + CONFLICT_PAUSE);
            }
            holders.writer = Some(Lease { mount: by, until: now + WRITER_MEMORY });

            for holder in holders.all.iter_mut().filter(|it| conflicts(&it.lease)) {
                awaited.push(*holder.revoked_by.get_or_insert_with(|| {
                    if !holder.only_watches {
                        holders.conflict_until = Some(now + CONFLICT_PAUSE);
                    }
                    invalidate(holder.lease, subject)
                }));
            }
        }

        for invalidation in new.into_values() {
            send(&invalidation);
            self.pending.insert(invalidation.id, invalidation);
        }
        awaited
    }

    pub(super) fn is_pending(&self, id: u64) -> bool {
        self.pending.contains_key(&id)
    }

    pub(super) fn pending_at(&self, mount: MountId) -> impl Iterator<Item = &Invalidation> {
        self.pending.values().filter(move |it| it.lease.mount == mount)
    }

    pub(super) fn confirm(&mut self, mount: MountId, id: u64) {
        if self.pending.get(&id).is_some_and(|it| it.lease.mount == mount) {
            self.pending.remove(&id);
        }
    }

    /// Keeps only some leases, and the invalidations for those.
    pub(super) fn retain(&mut self, keeps: impl Fn(&Lease) -> bool) {
        self.inherited.retain(&keeps);
        self.pending.retain(|_, it| keeps(&it.lease));

        self.count = 0;
        self.table.retain(|_, holders| {
            holders.all.retain(|it| keeps(&it.lease));
            self.count += holders.all.len();
            !holders.all.is_empty() || holders.writer.as_ref().is_some_and(&keeps)
        });
        if self.table.is_empty() {
            self.table.shrink_to_fit();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_files::Ino;

    const FILE: Subject = Subject::Inode(Ino(7));
    const READER: MountId = MountId(1);
    const WRITER: MountId = MountId(2);

    #[test]
    fn each_change_waits_for_the_one_invalidation_that_only_its_mount_confirms() {
        let (mut leases, now, mut sent) = (Leases::default(), Moment::now(), 0);
        let lease = Lease { mount: READER, until: now + 4 * CONFLICT_PAUSE };
        assert!(leases.grant(&FILE, lease, now));
        assert!(leases.revoke(&[FILE], READER, now, |_| sent += 1).is_empty());

        let awaited = [(); 2].map(|()| leases.revoke(&[FILE], WRITER, now, |_| sent += 1));
        assert_eq!((awaited, sent), ([vec![1], vec![1]], 1));
        leases.confirm(WRITER, 1);
        assert!(leases.is_pending(1));
        leases.confirm(READER, 1);
        assert!(!leases.is_pending(1));

        assert!(!leases.grant(&FILE, lease, now));
        assert!(leases.grant(&FILE, lease, now + CONFLICT_PAUSE));
    }

    #[test]
    fn a_watch_is_revoked_also_during_a_conflict_and_causes_none() {
        let mut leases = Leases::default();
        let now = Moment::now();
        let lease = Lease { mount: READER, until: now + 4 * CONFLICT_PAUSE };
        assert!(leases.grant(&FILE, lease, now));
        assert_eq!(leases.revoke(&[FILE], WRITER, now, |_| ()), [1]);

        let later = now + CONFLICT_PAUSE;
        for (id, now) in [(2, now), (3, later)] {
            leases.watch(&FILE, lease);
            assert_eq!(leases.revoke(&[FILE], WRITER, now, |_| ()), [id]);
        }
        assert!(!leases.is_in_conflict(&FILE, later));
    }

    #[test]
    fn a_shorter_lease_ends_no_longer_one_and_a_rename_carries_it_along() {
        let (mut leases, now, other) = (Leases::default(), Moment::now(), Subject::Inode(Ino(8)));
        for until in [now + WRITER_MEMORY, now] {
            assert!(leases.grant(&FILE, Lease { mount: READER, until }, now));
        }
        leases.follow_rename(READER, &FILE, &other);
        assert_eq!(leases.revoke(&[other], WRITER, now + CONFLICT_PAUSE, |_| ()), [1]);
    }

    #[test]
    fn the_leases_of_an_earlier_server_cover_everything_until_they_end() {
        let now = Moment::now();
        let until = now + CONFLICT_PAUSE;
        let mut leases = Leases::new(vec![Lease { mount: READER, until }]);
        assert_eq!(leases.revoke(&[FILE], WRITER, now, |_| ()), [1]);
        assert!(leases.revoke(&[FILE], WRITER, until, |_| ()).is_empty());
    }
}
