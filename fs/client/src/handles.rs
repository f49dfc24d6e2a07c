//! The open files of a mount. The server does not know them. Each step may be repeated.

use crate::kernel::HandleId;
use crate::records::{RecordKind, Records, Stored};
use spline_files::codec::Malformed;
use spline_files::{Errno, Ino, LockOwner, coded};
use std::collections::{BTreeMap, BTreeSet};

coded! {
    #[derive(Default)]
    pub(crate) struct Handle {
        pub(crate) id: HandleId,
        pub(crate) ino: Ino,
        pub(crate) has_written: bool,
        /// As its last write did.
        pub(crate) bypasses_pages: bool,
        /// Those who have taken locks through it.
        pub(crate) owners: Vec<LockOwner>,
        /// Of an early write to its file, until its `fsync` has reported that.
        pub(crate) error: Option<Errno>,
        /// That write was its own, and no `fsync` of the file has reported it yet.
        pub(crate) has_failed_write: bool,
        /// An eviction may have cost it writes or locks.
        pub(crate) is_broken: bool,
    }
}

coded! {
    /// The last position of a directory when a listing began. A program that renames what it lists
    /// would otherwise meet each name again.
    struct ListingEnd {
        handle: HandleId,
        position: u64,
    }
}

/// How many handles a file has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sharing {
    Closed,
    One,
    Several,
}

#[derive(Default)]
pub(crate) struct Handles {
    all: BTreeMap<HandleId, Stored<Handle>>,
    by_inode: BTreeSet<(Ino, HandleId)>,
    listing_ends: BTreeMap<HandleId, Stored<ListingEnd>>,
}

impl Handles {
    pub(crate) fn load(records: &mut Records) -> Result<Self, Malformed> {
        let mut handles = Self::default();
        for handle in records.take(RecordKind::Handle)? {
            handles.add(records, handle);
        }
        for end in records.take(RecordKind::ListingEnd)? {
            handles.add_listing_end(records, end);
        }
        Ok(handles)
    }

    fn add_listing_end(&mut self, records: &mut Records, end: Stored<ListingEnd>) {
        if !self.all.contains_key(&end.value.handle) {
            records.remove(end.record);
        } else if let Some(old) = self.listing_ends.insert(end.value.handle, end) {
            records.remove(old.record);
        }
    }

    pub(crate) fn set_listing_end(
        &mut self,
        records: &mut Records,
        handle: HandleId,
        position: u64,
    ) {
        let end = records.insert(RecordKind::ListingEnd, ListingEnd { handle, position });
        self.add_listing_end(records, end);
    }

    pub(crate) fn listing_end(&self, id: HandleId) -> Option<u64> {
        self.listing_ends.get(&id).map(|end| end.value.position)
    }

    fn add(&mut self, records: &mut Records, handle: Stored<Handle>) {
        self.by_inode.insert((handle.value.ino, handle.value.id));
        if let Some(old) = self.all.insert(handle.value.id, handle) {
            records.remove(old.record);
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.all.len()
    }

    pub(crate) fn get(&self, id: HandleId) -> Option<&Handle> {
        self.all.get(&id).map(|stored| &stored.value)
    }

    pub(crate) fn last(&self) -> Option<HandleId> {
        self.all.keys().next_back().copied()
    }

    /// An inode comes once for each of its handles.
    pub(crate) fn inodes(&self) -> impl Iterator<Item = Ino> {
        self.by_inode.iter().map(|(ino, _)| *ino)
    }

    /// That of an early write which no `fsync` has reported.
    pub(crate) fn unreported_error(&self) -> Option<Errno> {
        self.all.values().filter(|it| it.value.has_failed_write).find_map(|it| it.value.error)
    }

    pub(crate) fn of(&self, ino: Ino) -> impl Iterator<Item = &Handle> {
        let ids = self.by_inode.range((ino, HandleId(0))..=(ino, HandleId(u64::MAX)));
        ids.filter_map(|(_, id)| self.get(*id))
    }

    pub(crate) fn sharing(&self, ino: Ino) -> Sharing {
        let mut handles = self.by_inode.range((ino, HandleId(0))..=(ino, HandleId(u64::MAX)));
        match (handles.next(), handles.next()) {
            (None, _) => Sharing::Closed,
            (_, None) => Sharing::One,
            _ => Sharing::Several,
        }
    }

    pub(crate) fn is_open(&self, ino: Ino) -> bool {
        self.of(ino).next().is_some()
    }

    /// Whether a handle's writes bypass pages that other handles may read.
    pub(crate) fn bypasses_other_handles(&self, id: HandleId) -> bool {
        self.get(id).is_some_and(|it| it.bypasses_pages && self.sharing(it.ino) == Sharing::Several)
    }

    pub(crate) fn may_have_locks(&self, ino: Ino, owner: LockOwner) -> bool {
        self.of(ino).any(|handle| handle.owners.contains(&owner))
    }

    /// The new handle gets an error that no `fsync` has reported yet, as on ext4.
    pub(crate) fn open(&mut self, records: &mut Records, id: HandleId, ino: Ino) {
        self.close(records, id);
        let error =
            self.of(ino).find(|it| it.has_failed_write && !it.is_broken).and_then(|it| it.error);
        let handle =
            records.insert(RecordKind::Handle, Handle { id, ino, error, ..Handle::default() });
        self.add(records, handle);
    }

    pub(crate) fn close(&mut self, records: &mut Records, id: HandleId) {
        if let Some(handle) = self.all.remove(&id) {
            self.by_inode.remove(&(handle.value.ino, id));
            records.remove(handle.record);
        }
        if let Some(end) = self.listing_ends.remove(&id) {
            records.remove(end.record);
        }
    }

    pub(crate) fn update(
        &mut self,
        records: &mut Records,
        id: HandleId,
        change: impl FnOnce(&mut Handle),
    ) {
        let Some(stored) = self.all.get_mut(&id) else { return };
        let mut handle = stored.value.clone();
        change(&mut handle);
        if handle != stored.value {
            records.replace(RecordKind::Handle, stored, handle);
        }
    }

    /// `synced_is_durable`: an `fsync` through any handle covers the writes of all.
    pub(crate) fn note_error(
        &mut self,
        records: &mut Records,
        ino: Ino,
        writer: HandleId,
        errno: Errno,
    ) {
        self.update_all_of(records, ino, |handle| {
            handle.error = Some(errno);
            handle.has_failed_write |= handle.id == writer;
        });
    }

    /// After an `fsync` through a handle.
    pub(crate) fn clear_error(&mut self, records: &mut Records, synced: HandleId) {
        if let Some(&Handle { ino, error: Some(_), .. }) = self.get(synced) {
            self.update_all_of(records, ino, |handle| {
                handle.error = handle.error.filter(|_| handle.id != synced);
                handle.has_failed_write = false;
            });
        }
    }

    fn update_all_of(&mut self, records: &mut Records, ino: Ino, change: impl Fn(&mut Handle)) {
        for id in Vec::from_iter(self.of(ino).map(|handle| handle.id)) {
            self.update(records, id, &change);
        }
    }

    pub(crate) fn add_owner(&mut self, records: &mut Records, id: HandleId, owner: LockOwner) {
        if self.get(id).is_some_and(|handle| !handle.owners.contains(&owner)) {
            self.update(records, id, |handle| handle.owners.push(owner));
        }
    }

    pub(crate) fn forget_owners(&mut self, records: &mut Records, ino: Ino, owners: &[LockOwner]) {
        self.update_all_of(records, ino, |handle| handle.owners.retain(|it| !owners.contains(it)));
    }

    /// Breaks those that have written or locked. Returns their inodes.
    pub(crate) fn evict(&mut self, records: &mut Records) -> BTreeSet<Ino> {
        let mut inodes = BTreeSet::new();
        for (ino, id) in self.by_inode.clone() {
            self.update(records, id, |handle| {
                handle.is_broken |= handle.has_written || !handle.owners.is_empty();
                handle.owners.clear();
                inodes.extend(handle.is_broken.then_some(ino));
            });
        }
        inodes
    }
}
