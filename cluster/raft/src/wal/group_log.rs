//! One group's part of the log, in two forms: what readers see ([`View`], changed when a record is
//! queued) and what must stay on the disk ([`Footprint`], changed when a record is durable).
//!
//! Called by the log's state and by recovery. Pure: knows no file, no lock, no queue.

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;

use super::entry::WalEntry;
use super::interface::GroupLog;
use crate::blob::BlobRef;
use crate::blob_store::BlobStore;

/// Memory that a cached entry takes in addition to its bytes.
const CELL_COST: u64 = 128;

/// Where a record is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Location {
    /// Generation of the segment.
    pub(super) generation: u64,
    /// Byte offset in the segment file.
    pub(super) offset: u32,
    /// Bytes of the record.
    pub(super) length: u32,
}

/// One entry as readers find it: in memory, on disk, or both.
#[derive(Debug)]
pub(super) struct EntryCell {
    /// Unique per append, to tell an entry from a later one with the same index.
    pub(super) stamp: u64,
    pub(super) location: Option<Location>,
    pub(super) cached: Option<WalEntry>,
    /// The entry's blob, if that lies outside of the log.
    pub(super) blob_ref: BlobRef,
}

impl EntryCell {
    fn cost(&self) -> u64 {
        self.cached.as_ref().map_or(0, cost)
    }
}

/// Entries that readers do not see any more.
#[derive(Default)]
pub(super) struct DroppedEntries {
    /// Bytes that this frees in the cache.
    pub(super) cached: u64,
    /// Their blobs outside of the log, which the log names until the record that dropped them is
    /// durable.
    pub(super) blob_refs: Vec<BlobRef>,
}

impl FromIterator<EntryCell> for DroppedEntries {
    fn from_iter<I: IntoIterator<Item = EntryCell>>(cells: I) -> DroppedEntries {
        let mut dropped = DroppedEntries::default();
        for cell in cells {
            dropped.cached += cell.cost();
            dropped.blob_refs.extend(cell.blob_ref.range().is_some().then_some(cell.blob_ref));
        }
        dropped
    }
}

/// Bytes of memory that a cached entry counts for.
pub(super) fn cost(entry: &WalEntry) -> u64 {
    (entry.header.len() + entry.command.bytes()) as u64 + CELL_COST
}

/// What readers see of a group. The entries from `first` on have no gap.
#[derive(Debug, Default)]
pub(super) struct View {
    first: u64,
    cells: VecDeque<EntryCell>,
    purged: Option<(u64, Bytes)>,
    vote: Option<Bytes>,
}

impl View {
    pub(super) fn first(&self) -> u64 {
        self.first
    }

    pub(super) fn next(&self) -> u64 {
        self.first + self.cells.len() as u64
    }

    pub(super) fn purged(&self) -> Option<&(u64, Bytes)> {
        self.purged.as_ref()
    }

    pub(super) fn vote(&self) -> Option<&Bytes> {
        self.vote.as_ref()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.cells.is_empty() && self.purged.is_none() && self.vote.is_none()
    }

    pub(super) fn log(&self) -> GroupLog {
        GroupLog {
            vote: self.vote.clone(),
            purged: self.purged.clone(),
            first: self.first,
            next: self.next(),
        }
    }

    /// Returns index and bytes of every entry, in order.
    pub(super) fn lengths(&self) -> Vec<(u64, u64)> {
        let on_disk = |cell: &EntryCell, location: Location| {
            u64::from(location.length) + cell.blob_ref.bytes()
        };
        let bytes = |cell: &EntryCell| {
            cell.location.map_or(cell.cost(), |location| on_disk(cell, location))
        };
        (self.first..).zip(self.cells.iter().map(bytes)).collect()
    }

    pub(super) fn last_with_blob(&self) -> Option<u64> {
        self.cells
            .iter()
            .rposition(|cell| cell.blob_ref.range().is_some())
            .map(|at| self.first + at as u64)
    }

    pub(super) fn cell(&self, index: u64) -> Option<&EntryCell> {
        self.cells.get(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    pub(super) fn cell_mut(&mut self, index: u64) -> Option<&mut EntryCell> {
        self.cells.get_mut(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    /// Whether an entry with this index may follow. If the log has no entries and nothing was
    /// purged, any index may.
    pub(super) fn accepts(&self, index: u64) -> Result<(), io::Error> {
        let free = self.cells.is_empty() && self.purged.is_none();
        if index == self.next() || free {
            return Ok(());
        }
        Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!("entry does not continue the log, index={index} expected={}", self.next()),
        ))
    }

    /// Adds an entry that [`View::accepts`].
    pub(super) fn push(&mut self, index: u64, cell: EntryCell) {
        if self.cells.is_empty() {
            self.first = index;
        }
        debug_assert_eq!(index, self.next());
        self.cells.push_back(cell);
    }

    /// Adds an entry during recovery. An entry that does not continue the log replaces everything
    /// before it. This happens if the entries between were truncated and their segment was
    /// recycled. A later record then voids this entry; otherwise [`View::settle`] finds the gap.
    pub(super) fn replay(&mut self, index: u64, cell: EntryCell) {
        if index != self.next() {
            self.cells.clear();
        }
        self.push(index, cell);
    }

    /// Ends recovery. Returns false if entries are missing between the purge and the first entry.
    pub(super) fn settle(&mut self) -> bool {
        let floor = self.purged.as_ref().map(|(upto, _)| upto + 1);
        if self.cells.is_empty() {
            self.first = floor.unwrap_or(0);
        }
        floor.is_none_or(|floor| floor == self.first)
    }

    pub(super) fn set_vote(&mut self, vote: Bytes) {
        self.vote = Some(vote);
    }

    /// Finds the blobs of entries that were in the log at the start.
    pub(super) fn claim(&self, blob_store: &dyn BlobStore) {
        self.cells.iter().for_each(|cell| cell.blob_ref.claim(|token| blob_store.claim(token)));
    }

    /// Drops entries from `first_removed` on.
    pub(super) fn truncate(&mut self, first_removed: u64) -> DroppedEntries {
        let keep = first_removed.saturating_sub(self.first).min(self.cells.len() as u64) as usize;
        if keep == 0 {
            let floor = self.purged.as_ref().map_or(0, |(upto, _)| upto + 1);
            self.first = self.first.min(first_removed).max(floor);
        }
        self.cells.drain(keep..).collect()
    }

    /// Drops entries up to and including `upto`. A purge older than the latest one has no effect.
    pub(super) fn purge(&mut self, upto: u64, state: Bytes) -> DroppedEntries {
        if self.purged.as_ref().is_some_and(|(latest, _)| *latest > upto) {
            return DroppedEntries::default();
        }
        let count = (upto + 1).saturating_sub(self.first).min(self.cells.len() as u64) as usize;
        let freed = self.cells.drain(..count).collect();
        self.first = if self.cells.is_empty() { upto + 1 } else { self.first + count as u64 };
        self.purged = Some((upto, state));
        freed
    }

    /// Drops everything.
    pub(super) fn clear(&mut self) -> DroppedEntries {
        let freed = self.truncate(0);
        *self = View::default();
        freed
    }
}

/// Entries of a group in one segment.
#[derive(Clone, Copy, Debug)]
struct SegmentUsage {
    generation: u64,
    highest: u64,
}

/// Which segments a group needs. An entry needs its segment until it is purged. The latest vote and
/// purge state need theirs until they are written again.
#[derive(Debug, Default)]
pub(super) struct Footprint {
    held: VecDeque<SegmentUsage>,
    vote_at: Option<u64>,
    purged_at: Option<u64>,
    /// Entries below this index are durably purged.
    needed_from: u64,
    /// A copy of the vote is queued, to be written to a newer segment.
    pub(super) carrying_vote: bool,
    /// As above, for the purge state.
    pub(super) carrying_purge: bool,
}

impl Footprint {
    pub(super) fn entry(&mut self, index: u64, generation: u64) {
        match self.held.back_mut() {
            Some(last) if last.generation == generation => last.highest = index,
            _ => self.held.push_back(SegmentUsage { generation, highest: index }),
        }
    }

    pub(super) fn vote(&mut self, generation: u64) {
        self.vote_at = Some(generation);
        self.carrying_vote = false;
    }

    /// A purge older than the latest one has no effect here either. The segment of the latest one
    /// is still needed.
    pub(super) fn purge(&mut self, upto: u64, generation: u64) {
        if upto + 1 < self.needed_from {
            return;
        }
        self.purged_at = Some(generation);
        self.carrying_purge = false;
        self.needed_from = upto + 1;
        self.let_go();
    }

    fn let_go(&mut self) {
        while self.held.front().is_some_and(|held| held.highest < self.needed_from) {
            self.held.pop_front();
        }
    }

    /// A segment whose entries were all truncated stays in use until a purge passes the entries
    /// before them. Segments are recycled by age, so the record of the truncation outlives the
    /// entries that it voids.
    pub(super) fn truncate(&mut self, first_removed: u64) {
        match first_removed.checked_sub(1) {
            None => self.held.clear(),
            Some(last) => {
                self.held.iter_mut().for_each(|held| held.highest = held.highest.min(last))
            }
        }
        self.let_go();
    }

    pub(super) fn remove(&mut self) {
        *self = Footprint::default();
    }

    /// The oldest segment that entries need.
    pub(super) fn entries_floor(&self) -> Option<u64> {
        self.held.front().map(|held| held.generation)
    }

    /// The last entry in a segment older than `generation`. After a purge up to there, the group's
    /// entries need none of those segments.
    pub(super) fn last_before(&self, generation: u64) -> Option<u64> {
        self.held
            .iter()
            .take_while(|held| held.generation < generation)
            .last()
            .map(|held| held.highest)
    }

    /// The oldest segment that the group needs for any record.
    pub(super) fn floor(&self) -> Option<u64> {
        [self.entries_floor(), self.vote_at, self.purged_at].into_iter().flatten().min()
    }

    /// Whether the latest vote is in a segment older than `generation` and no copy of it is queued.
    pub(super) fn vote_lags(&self, generation: u64) -> bool {
        !self.carrying_vote && self.vote_at.is_some_and(|at| at < generation)
    }

    /// As above, for the purge state.
    pub(super) fn purge_lags(&self, generation: u64) -> bool {
        !self.carrying_purge && self.purged_at.is_some_and(|at| at < generation)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.floor().is_none()
    }
}

/// The log's state of one group.
#[derive(Debug, Default)]
pub(super) struct Group {
    pub(super) view: View,
    pub(super) footprint: Footprint,
    /// Records in the queue. The group is not removed before they are written.
    pub(super) queued: u64,
}

impl Group {
    pub(super) fn is_empty(&self) -> bool {
        self.queued == 0 && self.view.is_empty() && self.footprint.is_empty()
    }
}
