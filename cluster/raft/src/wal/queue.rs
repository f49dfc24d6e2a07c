//! The records that wait to be written, in order, and the choice of the next batch.
//!
//! Called by the log's state and the committer. Pure: knows no file and no lock.
//!
//! The log has records in the order in which they were queued, except while the disk is full. A
//! record may then pass records of other groups that do not fit. A purge may also pass entries of
//! its own group that it does not concern, because purges make room.
//!
//! `bounded`: while the disk is full, each record is checked once and then set aside until there is
//! room. One pick checks at most [`LOOK_MAX`] records, because the log's lock is held meanwhile.

use std::collections::{HashMap, VecDeque};

use super::format::{BATCH_HEADER, Record};
use super::interface::WalDone;
use crate::blob::BlobRef;
use crate::vocabulary::{GroupId, LogCommand};

/// Most records that one pick checks while the disk is full.
const LOOK_MAX: usize = 1024;

/// A new leader's first entry has no command, and is never longer than this.
const FIRST_MAX: u64 = 512;

/// A queued record.
pub(super) struct Op {
    pub(super) group: GroupId,
    pub(super) record: Record,
    /// The stamp of the entry's cell; 0 for other records.
    pub(super) stamp: u64,
    pub(super) done: WalDone,
    /// Bytes of the encoded record, or more if a blob of it lies outside of the log.
    pub(super) length: u64,
    /// Blobs outside of the log whose entries this record drops.
    pub(super) dropped: Vec<BlobRef>,
}

impl Op {
    pub(super) fn new(group: GroupId, record: Record, stamp: u64, done: WalDone) -> Op {
        let length = record.encoded_length() as u64;
        Op { group, record, stamp, done, length, dropped: Vec::new() }
    }
}

impl Op {
    /// The command, if its blob may still find a place outside of the log.
    pub(super) fn unplaced(&self) -> Option<&LogCommand> {
        match &self.record {
            Record::Entry(entry) if !entry.command.blob_ref.is_settled() => Some(&entry.command),
            _ => None,
        }
    }
}

/// The room in the current segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Room {
    /// Bytes to the end of the segment.
    pub(super) bytes: u64,
    /// Bytes of this that are kept for records that make room: purges, and for half of it also new
    /// leaders' first entries.
    pub(super) reserve: u64,
    /// A batch is padded until a multiple of so many bytes is left.
    pub(super) sector: u64,
    /// Bytes after which a batch is closed.
    pub(super) batch: u64,
    /// Whether a next segment is ready.
    pub(super) can_roll: bool,
    /// No next segment can be made now. Records that fit may then pass other groups' records that
    /// do not.
    pub(super) scarce: bool,
}

impl Room {
    fn fits(&self, op: &Op, used: u64) -> bool {
        let kept = match &op.record {
            // Until a new leader's first entry is written, nothing is applied and no checkpoint can
            // make room.
            Record::Entry(entry) if entry.command.bytes() == 0 && op.length <= FIRST_MAX => {
                self.reserve / 2
            }
            Record::Entry(_) => self.reserve,
            _ => 0,
        };
        let left = self.bytes.checked_sub(used + op.length);
        left.is_some_and(|left| left - left % self.sector >= kept)
    }
}

/// What the committer does next.
pub(super) enum Pick {
    /// Write these.
    Batch(Vec<Op>),
    /// Continue in the next segment, then pick again.
    Roll,
    /// Pick again at once. Others may take the lock in between.
    Again,
    /// Wait: the queue is empty, or nothing in it fits.
    Nothing,
}

/// The queue.
#[derive(Default)]
pub(super) struct Queue {
    ops: VecDeque<Op>,
    bytes: u64,
    aside: DeferredRecords,
}

/// Records that did not fit while the disk is full, in order. They are older than everything in the
/// queue's `ops`.
#[derive(Default)]
struct DeferredRecords {
    ops: VecDeque<Op>,
    groups: HashMap<GroupId, HeldBack>,
    /// The room that was too small for them.
    room: Option<Room>,
}

impl DeferredRecords {
    /// Whether `room` is no larger than the room that was too small.
    fn stays(&self, room: Room) -> bool {
        let is_no_more =
            |before: &Room| room.bytes <= before.bytes && room.reserve >= before.reserve;
        room.scarce && !room.can_roll && self.room.as_ref().is_none_or(is_no_more)
    }

    fn add(&mut self, op: Op) {
        self.groups.entry(op.group).or_default().add(&op.record);
        self.ops.push_back(op);
    }
}

impl Queue {
    pub(super) fn push(&mut self, op: Op) {
        self.bytes += op.length;
        self.ops.push_back(op);
    }

    /// Bytes waiting.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Empties the queue, because the log has failed or is closing.
    pub(super) fn drain(&mut self) -> Vec<Op> {
        self.bytes = 0;
        self.take_back();
        self.ops.drain(..).collect()
    }

    /// Takes the next batch.
    pub(super) fn pick(&mut self, room: Room) -> Pick {
        if self.aside.room.is_some() && !self.aside.stays(room) {
            self.take_back();
        }
        if !self.aside.ops.is_empty() {
            return self.pick_what_fits(room);
        }
        let mut used = BATCH_HEADER as u64;
        let mut taken = Vec::new();
        while let Some(op) = self.ops.front() {
            if !taken.is_empty() && used + op.length > room.batch {
                break;
            }
            if !room.fits(op, used) {
                match taken.is_empty() {
                    true if room.can_roll => return Pick::Roll,
                    true if room.scarce => return self.pick_what_fits(room),
                    _ => break,
                }
            }
            used += op.length;
            taken.extend(self.ops.pop_front());
        }
        self.finish(taken, used)
    }

    fn finish(&mut self, taken: Vec<Op>, used: u64) -> Pick {
        self.bytes -= used - BATCH_HEADER as u64;
        if taken.is_empty() { Pick::Nothing } else { Pick::Batch(taken) }
    }

    /// There is no room and no next segment. Takes the records that fit without reordering a group,
    /// and sets the rest aside.
    fn pick_what_fits(&mut self, room: Room) -> Pick {
        self.aside.room = Some(room);
        let mut used = BATCH_HEADER as u64;
        let mut taken = Vec::new();
        for _ in 0..LOOK_MAX {
            let Some(op) = self.ops.pop_front() else { return self.finish(taken, used) };
            let may_pass =
                self.aside.groups.get(&op.group).is_none_or(|held| held.lets_pass(&op.record));
            if !may_pass || !room.fits(&op, used) {
                self.aside.add(op);
            } else if taken.is_empty() || used + op.length <= room.batch {
                used += op.length;
                taken.push(op);
            } else {
                // It fits, but the batch is closed.
                self.ops.push_front(op);
                return self.finish(taken, used);
            }
        }
        if taken.is_empty() { Pick::Again } else { self.finish(taken, used) }
    }

    /// Puts the records that were set aside back to the front of the queue, because there is room
    /// again.
    fn take_back(&mut self) {
        let DeferredRecords { mut ops, .. } = std::mem::take(&mut self.aside);
        ops.append(&mut self.ops);
        self.ops = ops;
    }
}

/// Records of one group that stay in the queue while later ones are considered.
struct HeldBack {
    lowest_entry: u64,
    only_entries_and_votes: bool,
}

impl Default for HeldBack {
    fn default() -> Self {
        HeldBack { lowest_entry: u64::MAX, only_entries_and_votes: true }
    }
}

impl HeldBack {
    fn add(&mut self, record: &Record) {
        match record {
            Record::Entry(entry) => self.lowest_entry = self.lowest_entry.min(entry.index),
            Record::Vote(_) => {}
            Record::Truncate(_) | Record::Purge(..) | Record::Remove => {
                self.only_entries_and_votes = false
            }
        }
    }

    fn lets_pass(&self, record: &Record) -> bool {
        self.only_entries_and_votes
            && matches!(record, Record::Purge(upto, _) if *upto < self.lowest_entry)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::wal::entry::WalEntry;

    fn op(group: u32, record: Record) -> Op {
        Op::new(GroupId(group), record, 0, WalDone::Nobody)
    }

    fn entry(group: u32, index: u64, bytes: usize) -> Op {
        let header = Bytes::from(vec![0; bytes]);
        op(group, Record::Entry(WalEntry { index, header, ..WalEntry::default() }))
    }

    fn taken(pick: Pick) -> Vec<(u32, Record)> {
        match pick {
            Pick::Batch(ops) => ops.into_iter().map(|op| (op.group.0, op.record)).collect(),
            Pick::Roll | Pick::Again | Pick::Nothing => Vec::new(),
        }
    }

    #[test]
    fn rolls_when_the_next_record_does_not_fit_and_closes_batches_by_bytes() {
        let mut queue = Queue::default();
        (0..4).for_each(|index| queue.push(entry(1, index, 968)));
        let room =
            Room { bytes: 1 << 20, reserve: 0, batch: 2500, can_roll: true, scarce: false, ..FULL };
        assert_eq!(taken(queue.pick(room)).len(), 2);
        assert!(matches!(queue.pick(Room { bytes: 512, ..room }), Pick::Roll));
        assert_eq!(taken(queue.pick(room)).len(), 2);
        assert_eq!(queue.bytes(), 0);
        assert!(matches!(queue.pick(room), Pick::Nothing));
    }

    #[test]
    fn without_room_purges_pass_entries_they_do_not_concern_and_nothing_else_does() {
        let mut queue = Queue::default();
        let state = Bytes::from_static(b"s");
        queue.push(entry(1, 10, 4000));
        queue.push(op(1, Record::Vote(state.clone())));
        queue.push(op(1, Record::Purge(10, state.clone())));
        queue.push(op(2, Record::Vote(state.clone())));
        queue.push(entry(3, 7, 4000));
        queue.push(op(3, Record::Purge(6, state.clone())));
        queue.push(entry(4, 7, 4000));
        queue.push(op(4, Record::Truncate(7)));
        queue.push(op(4, Record::Purge(6, state.clone())));

        let expected = vec![(2, Record::Vote(state.clone())), (3, Record::Purge(6, state))];
        assert_eq!(taken(queue.pick(FULL)), expected);
        assert!(matches!(queue.pick(FULL), Pick::Nothing));
        assert!(matches!(queue.pick(Room { scarce: false, ..FULL }), Pick::Nothing));

        let kept = taken(queue.pick(Room { bytes: 1 << 20, reserve: 0, ..FULL }));
        assert_eq!(kept.iter().map(|(group, _)| *group).collect::<Vec<_>>(), [1, 1, 1, 3, 4, 4, 4]);
        assert_eq!(queue.bytes(), 0);
    }

    #[test]
    fn a_new_leaders_first_entry_finds_room_in_the_reserve_but_not_all_of_it() {
        let full = Room { bytes: 2048, ..FULL };
        let pick = |room: Room, op: Op| {
            let mut queue = Queue::default();
            queue.push(op);
            taken(queue.pick(room)).len()
        };
        let mut with_command = entry(1, 10, 20);
        if let Record::Entry(entry) = &mut with_command.record {
            entry.command.meta = Bytes::from_static(b"c");
        }
        assert_eq!(pick(full, with_command), 0);
        assert_eq!(pick(full, entry(1, 10, 20)), 1);
        assert_eq!(
            pick(Room { bytes: 1024, ..full }, entry(1, 10, 20)),
            0,
            "the rest is for purges"
        );
        assert_eq!(pick(Room { bytes: 1024, ..full }, op(1, Record::Purge(9, Bytes::new()))), 1);
    }

    const FULL: Room = Room {
        bytes: 4096,
        reserve: 2048,
        sector: 512,
        batch: 1 << 20,
        can_roll: false,
        scarce: true,
    };

    #[test]
    fn a_full_disk_does_not_make_a_pick_walk_the_whole_queue() {
        let mut queue = Queue::default();
        let (entries, state) = (20 * LOOK_MAX as u64, Bytes::from_static(b"s"));
        (0..entries).for_each(|index| queue.push(entry(1, 10 + index, 4000)));
        queue.push(op(1, Record::Purge(9, state.clone())));
        let mut picks = 0;
        let purge = loop {
            match queue.pick(FULL) {
                Pick::Again => picks += 1,
                Pick::Batch(ops) => break taken(Pick::Batch(ops)),
                Pick::Roll | Pick::Nothing => unreachable!("the purge fits"),
            }
        };
        assert_eq!((purge, picks), (vec![(1, Record::Purge(9, state.clone()))], 20));
        assert!(matches!(queue.pick(FULL), Pick::Nothing));
        // Records that were checked once are not checked again.
        queue.push(op(1, Record::Purge(8, state.clone())));
        assert_eq!(taken(queue.pick(Room { bytes: 3584, ..FULL })), [(1, Record::Purge(8, state))]);
        assert_eq!((queue.aside.ops.len() + queue.ops.len()) as u64, entries);
        let again = taken(queue.pick(Room { bytes: 1 << 20, reserve: 0, batch: 1 << 20, ..FULL }));
        let is_in_order = |(index, (_, record)): (u64, &(u32, Record))| {
            let Record::Entry(entry) = record else { return false };
            entry.index == 10 + index
        };
        assert!(again.len() > 200 && (0..).zip(&again).all(is_in_order));
    }

    /// Records of one group in the order that raft produces: entries in order, purges after them,
    /// sometimes a vote or a truncation.
    fn records() -> impl Strategy<Value = Vec<(u32, u8, usize)>> {
        proptest::collection::vec((0..3u32, 0..8u8, 0..3000usize), 1..60)
    }

    fn queue_of(records: &[(u32, u8, usize)]) -> VecDeque<Op> {
        let mut next = [10u64; 3];
        let state = Bytes::from_static(b"s");
        let make = |(group, kind, size): &(u32, u8, usize)| {
            let next = &mut next[*group as usize];
            let record = match kind {
                0 => Record::Vote(state.clone()),
                1 => Record::Purge(next.saturating_sub(1 + *size as u64 % 5), state.clone()),
                2 => {
                    *next -= (*size as u64 % 3).min(*next);
                    Record::Truncate(*next)
                }
                _ => {
                    *next += 1;
                    return entry(*group, *next - 1, *size);
                }
            };
            op(*group, record)
        };
        records.iter().map(make).collect()
    }

    /// Takes the records that fit into a full log, by checking the whole queue.
    fn walk(ops: &mut VecDeque<Op>, room: Room) -> (Vec<(u32, Record)>, u64) {
        let (mut used, mut taken) = (BATCH_HEADER as u64, Vec::new());
        let mut held_back: HashMap<GroupId, HeldBack> = HashMap::new();
        for op in std::mem::take(ops) {
            let may_pass = held_back.get(&op.group).is_none_or(|held| held.lets_pass(&op.record));
            if may_pass && room.fits(&op, used) {
                used += op.length;
                taken.push((op.group.0, op.record));
            } else {
                held_back.entry(op.group).or_default().add(&op.record);
                ops.push_back(op);
            }
        }
        (taken, used.next_multiple_of(room.sector))
    }

    proptest! {
        /// However picks and arrivals alternate, all records that fit are taken, and the rest keeps
        /// its order.
        #[test]
        fn what_fits_is_what_a_walk_over_all_finds(
            records in records(),
            cut in 0..60usize,
            sectors in 4..40u64,
        ) {
            let mut room = Room { bytes: sectors * 512, ..FULL };
            let (mut queue, mut all) = (Queue::default(), VecDeque::new());
            // The queue begins with a record that does not fit.
            queue.push(entry(9, 0, 1 << 20));
            all.push_back(entry(9, 0, 1 << 20));
            let split = || {
                let mut first = queue_of(&records);
                let second = first.split_off(cut.min(first.len()));
                [first, second]
            };
            for (arriving, again) in split().into_iter().zip(split()) {
                arriving.into_iter().for_each(|op| queue.push(op));
                all.extend(again);
                let (expected, used) = walk(&mut all, room);
                prop_assert_eq!(taken(queue.pick(room)), expected);
                room.bytes = room.bytes.saturating_sub(used);
            }
            let left = |op: Op| (op.group.0, op.record);
            let rest: Vec<_> = queue.drain().into_iter().map(left).collect();
            prop_assert_eq!(rest, all.into_iter().map(left).collect::<Vec<_>>());
        }
    }
}
