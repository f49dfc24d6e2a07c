//! Reads and writes typed rows for all operations, counts their bytes, and collects effects.
//! Must never know the rules of POSIX.

use crate::error::{Result, ensure};
use crate::keys::RowId;
use crate::rows::{Changes, Key, Overlay, Row, Rows};
use crate::values::{Grantee, Header, Inode, Share, Totals, row_bytes};
use bytes::Bytes;
use spline_files::codec::{Codec, Malformed};
use spline_files::{Errno, Ino, MountId, Quota, Span, Subject, Time, Value};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// Most extents, answers or areas that one step takes or removes. Each changes up to four rows.
pub(crate) const STEP_ITEMS_MAX: usize = 240;

/// Who makes a change, and when.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Request {
    /// Owns the change's locks, and the numbers of its new inodes.
    pub mount: MountId,
    /// Whose grants it may map.
    pub grantee: Grantee,
    /// By the mount's clock.
    pub time: Time,
    /// The change has succeeded before, so the limits that mounts share do not count.
    pub is_replay: bool,
}

/// How far a change has come.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Progress {
    /// It is complete.
    Done(Value),
    /// It has made one bounded step. Keep the effects, and make the same change again.
    Again,
}

/// Data to write to the volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Piece {
    /// Any byte of the volume.
    pub address: u64,
    /// Never empty.
    pub data: Bytes,
}

/// All that a transaction has done.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Effects {
    /// The changed rows.
    pub rows: Changes,
    /// Must be durable before the rows (`data_before_record`).
    pub data: Vec<Piece>,
    /// The blocks that it has retired.
    pub retired: Vec<Span>,
    /// Names, and inodes whose attributes, data or xattrs have changed.
    pub changed: Vec<Subject>,
    /// A replay might not repeat this, so the answer must wait for the commit.
    pub needs_commit: bool,
    /// No further change may join the batch that gets this one.
    pub ends_batch: bool,
    /// Files on which a refused lock may be free now.
    pub unlocked: Vec<Ino>,
    /// Writes that were acknowledged early might not fit.
    pub is_space_low: bool,
}

/// A row of a table that is keyed by one number.
pub(crate) struct Numbered<T> {
    pub(crate) number: u64,
    pub(crate) value: T,
}

pub(crate) struct Transaction<'a> {
    rows: Overlay<&'a dyn Rows>,
    /// What is known of the rows below, so that none is looked up twice.
    originals: BTreeMap<Key, Option<Bytes>>,
    original_header: Option<Header>,
    header: Option<Header>,
    /// The bytes by which the rows have grown, apart from [`Self::update`].
    pub(crate) growth: i64,
    pub(crate) has_split_extent: bool,
    /// A count of a quota has risen, and is beyond its limit.
    pub(crate) exceeds_quota: bool,
    /// The bytes that the volume may still take of its pool and tenant.
    pub(crate) pool_room: u64,
    pub(crate) effects: Effects,
    pub(crate) touched: BTreeSet<Ino>,
    pub(crate) blocker: Option<MountId>,
}

impl<'a> Transaction<'a> {
    pub(crate) fn new(rows: &'a dyn Rows) -> Self {
        Self {
            rows: Overlay::new(rows),
            originals: BTreeMap::new(),
            original_header: None,
            header: None,
            growth: 0,
            has_split_extent: false,
            exceeds_quota: false,
            pool_room: u64::MAX,
            effects: Effects::default(),
            touched: BTreeSet::new(),
            blocker: None,
        }
    }

    pub(crate) fn finish(mut self) -> Effects {
        if self.header != self.original_header {
            self.rows
                .changes
                .insert(RowId::Header.key(), self.header.as_ref().map(Codec::to_bytes));
        }
        Effects { rows: self.rows.changes, ..self.effects }
    }

    pub(crate) fn has_changes(&self) -> bool {
        !self.rows.changes.is_empty()
    }

    pub(crate) fn changed_rows(&self) -> usize {
        self.rows.changes.len()
    }

    pub(crate) fn create_header(&mut self, header: Header) -> Result<()> {
        let exists = self.header.is_some() || self.rows.get(&RowId::Header.key())?.is_some();
        ensure(!exists, Errno::Exists)?;
        self.header = Some(header);
        Ok(())
    }

    pub(crate) fn header(&mut self) -> Result<&mut Header> {
        Ok(match &mut self.header {
            Some(header) => header,
            unread => unread.insert(*self.original_header.insert(Header::read(self.rows.below)?)),
        })
    }

    pub(crate) fn totals(&mut self) -> Result<&mut Totals> {
        Ok(&mut self.header()?.totals)
    }

    pub(crate) fn rows(&self) -> &dyn Rows {
        &self.rows
    }

    pub(crate) fn get<T: Codec>(&mut self, id: RowId) -> Result<Option<T>> {
        Ok(self.read(&id.key())?.map(T::from_bytes).transpose()?)
    }

    pub(crate) fn exists(&mut self, id: RowId) -> Result<bool> {
        Ok(self.read(&id.key())?.is_some())
    }

    /// The rows from `from` to the end of its table.
    pub(crate) fn scan<T: Codec>(
        &self,
        from: RowId<'static>,
    ) -> impl Iterator<Item = Result<Numbered<T>>> {
        from.scan(&self.rows).map(move |row| {
            let row = row?;
            Ok(Numbered { number: from.number(&row.key)?, value: T::from_bytes(row.value)? })
        })
    }

    /// Adds a row that is known to be missing, without a lookup.
    pub(crate) fn insert(&mut self, id: RowId, value: &impl Codec) -> Result<()> {
        let key = id.key();
        self.originals.entry(key.clone()).or_insert(None);
        self.write(key, Some(value.to_bytes()))
    }

    /// Removes a row whose value is known, without a lookup.
    pub(crate) fn remove_known(&mut self, id: RowId, value: &impl Codec) -> Result<()> {
        self.remove_row(Row { key: id.key(), value: value.to_bytes() })
    }

    pub(crate) fn remove_row(&mut self, row: Row) -> Result<()> {
        self.originals.entry(row.key.clone()).or_insert(Some(row.value));
        self.write(row.key, None)
    }

    pub(crate) fn put(&mut self, id: RowId, value: &impl Codec) -> Result<()> {
        self.write(id.key(), Some(value.to_bytes()))
    }

    /// Changes a row of fixed fields. That is no growth, even if its numbers get longer.
    pub(crate) fn update(&mut self, id: RowId, value: &impl Codec) -> Result<()> {
        let growth = self.growth;
        self.put(id, value)?;
        self.growth = growth;
        Ok(())
    }

    pub(crate) fn remove(&mut self, id: RowId) -> Result<()> {
        self.write(id.key(), None)
    }

    pub(crate) fn find_inode(&mut self, ino: Ino) -> Result<Option<Inode>> {
        self.touched.insert(ino);
        Ok(self.get::<Inode>(RowId::Inode(ino))?.map(|inode| inode.checked(ino)).transpose()?)
    }

    pub(crate) fn inode(&mut self, ino: Ino) -> Result<Inode> {
        Ok(self.find_inode(ino)?.ok_or(Errno::Stale)?)
    }

    pub(crate) fn save(&mut self, inode: &Inode) -> Result<()> {
        self.mark_changed(Subject::Inode(inode.ino));
        self.save_quietly(inode)
    }

    /// For a change that no mount can see.
    pub(crate) fn save_quietly(&mut self, inode: &Inode) -> Result<()> {
        if let Some(quota) = inode.extras.quota {
            let old = self.inode(inode.ino)?;
            self.recount(quota, old.share(), inode.share())?;
        }
        self.update(RowId::Inode(inode.ino), inode)
    }

    pub(crate) fn quota(&mut self, directory: Ino) -> Result<Quota> {
        Ok(self.get(RowId::Quota(directory))?.ok_or(Malformed("quota"))?)
    }

    /// Replaces the share of one inode in a quota.
    pub(crate) fn recount(&mut self, directory: Ino, old: Share, new: Share) -> Result<()> {
        if old == new {
            return Ok(());
        }

        let mut quota = self.quota(directory)?;
        for (count, limit, old, new) in [
            (&mut quota.bytes, quota.bytes_max, old.bytes, new.bytes),
            (&mut quota.files, quota.files_max, old.files, new.files),
        ] {
            let rest = count.checked_sub(old).and_then(|rest| rest.checked_add(new));
            *count = rest.ok_or(Malformed("count"))?;
            self.exceeds_quota |= new > old && limit.is_some_and(|limit| *count > limit);
        }
        self.update(RowId::Quota(directory), &quota)
    }

    pub(crate) fn mark_changed(&mut self, subject: Subject) {
        if !self.effects.changed.contains(&subject) {
            self.effects.changed.push(subject);
        }
    }

    fn read(&mut self, key: &Key) -> Result<Option<Bytes>> {
        if let Some(value) = self.rows.changes.get(&key[..]) {
            return Ok(value.clone());
        }
        Ok(match self.originals.entry(key.clone()) {
            Entry::Occupied(known) => known.get().clone(),
            Entry::Vacant(unknown) => unknown.insert(self.rows.below.get(key)?).clone(),
        })
    }

    fn write(&mut self, key: Key, value: Option<Bytes>) -> Result<()> {
        let bytes = |value: &Option<Bytes>| {
            value.as_ref().map_or(0, |value| row_bytes(&key, value).cast_signed())
        };
        let growth = bytes(&value) - bytes(&self.read(&key)?);
        let total = &mut self.totals()?.row_bytes;
        *total = total.checked_add_signed(growth).ok_or(Malformed("count"))?;
        self.growth += growth;

        if self.originals.get(&key[..]) == Some(&value) {
            self.rows.changes.remove(&key[..]);
        } else {
            self.rows.changes.insert(key, value);
        }
        Ok(())
    }
}
