//! The calls that need the server. A slot keeps a request and its answer until the kernel has the
//! reply and the change is durable (`kept_until_durable`). Its number is that of its change.

use crate::kernel::{Caller, HandleId};
use crate::records::{Record, RecordKind, Records, Stored};
use spline_files::codec::Malformed;
use spline_files::limits::{BLOCK_BYTES, REQUEST_WEIGHT_MIN};
use spline_files::{
    Answer, Change, ChangeNumber, ChangeRequest, Errno, Ino, Link, Lock, Query, Time, ToServer,
    Write, coded,
};
use spline_process::clock::Moment;
use std::collections::{BTreeMap, BTreeSet};

/// A message is at most so much longer than the record of its request.
const MESSAGE_OVERHEAD_BYTES: usize = 32;
/// No call has this id. An interrupt of it records that the kernel passes syncs of the mount on.
/// Release 0.3.0 removes that record, as it must: it refuses such a sync, and the kernel then sends
/// no further one.
const SYNC_MARK: u64 = 0;

coded! {
    pub(crate) enum Operation {
        Change(change: Change) = 1,
        Query(query: Query) = 2,
    }
}

coded! {
    /// What an operation is done for, if that matters to the client.
    #[derive(Copy)]
    pub(crate) enum Purpose {
        Plain = 1,
        Open = 2,
        /// The kernel gets its reply before the server has answered.
        EarlyWrite = 3,
        SynchronousWrite = 4,
        /// It is tried again until it succeeds, or is interrupted.
        WaitForLock = 5,
        /// It reports the error of its handle.
        Flush = 6,
        Release = 7,
    }
}

coded! {
    pub(crate) struct Request {
        pub(crate) caller: Caller,
        pub(crate) handle: Option<HandleId>,
        pub(crate) purpose: Purpose,
        pub(crate) time: Time,
        pub(crate) operation: Operation,
    }
}

impl Request {
    pub(crate) fn change(&self) -> Option<&Change> {
        if let Operation::Change(change) = &self.operation { Some(change) } else { None }
    }

    pub(crate) fn lock(&self) -> Option<&Lock> {
        if let Change::Lock { lock, .. } = self.change()? { Some(lock) } else { None }
    }

    pub(crate) fn early_write(&self) -> Option<&Write> {
        match self.change() {
            Some(Change::Write(write)) if self.purpose == Purpose::EarlyWrite => Some(write),
            _ => None,
        }
    }

    pub(crate) fn new_name(&self) -> Option<&Link> {
        match self.change()? {
            Change::Create(create) => Some(&create.link),
            Change::Link { link, .. } | Change::Rename { to: link, .. } => Some(link),
            _ => None,
        }
    }

    /// The file whose content or size it changes.
    pub(crate) fn changed_file(&self) -> Option<Ino> {
        match self.change()? {
            Change::Write(write) => Some(write.ino),
            Change::Fallocate(call) => Some(call.ino),
            Change::SetAttributes { ino, changes } => changes.size.map(|_| *ino),
            _ => None,
        }
    }

    pub(crate) fn append(&self) -> Option<&Write> {
        match self.change() {
            Some(Change::Write(write)) if write.offset.is_none() => Some(write),
            _ => None,
        }
    }

    /// Whether the kernel may hold a directory locked until the reply.
    fn may_lock_directory(&self) -> bool {
        self.handle.is_none() || matches!(self.operation, Operation::Query(Query::List { .. }))
    }
}

pub(crate) struct CallSlot {
    pub(crate) request: Stored<Request>,
    pub(crate) answer: Option<Stored<Answer>>,
    /// When the request was last sent, or may have been.
    pub(crate) sent_at: Option<Moment>,
    /// It has its answer, but the reply waits for invalidations.
    pub(crate) is_reply_held: bool,
}

impl CallSlot {
    /// Whether it must be replayed unless it is durable.
    pub(crate) fn has_succeeded(&self) -> bool {
        self.answer.as_ref().is_some_and(|answer| answer.value.result.is_ok())
    }

    /// Whether a program has been told of its success.
    pub(crate) fn is_acknowledged(&self) -> bool {
        (self.has_succeeded() && !self.is_reply_held) || self.request.value.early_write().is_some()
    }

    /// Whether it waits for its next try of a lock.
    pub(crate) fn is_parked(&self) -> bool {
        self.request.value.purpose == Purpose::WaitForLock
            && self.answer.as_ref().is_some_and(|answer| answer.value.result == Err(Errno::Again))
    }

    /// At least what the server counts against the window.
    fn weight(&self) -> usize {
        let answer_bytes = match &self.request.value.operation {
            Operation::Query(query) => query.answer_bytes(),
            Operation::Change(_) => 0,
        };
        (self.request.record.bytes + MESSAGE_OVERHEAD_BYTES + answer_bytes).max(REQUEST_WEIGHT_MIN)
    }

    fn change_weight(&self) -> usize {
        self.request.value.change().map_or(0, |_| self.weight())
    }
}

/// A call that waits for a lock.
struct LockWait {
    /// That of its last try.
    number: ChangeNumber,
    interrupt: Option<Record>,
}

#[derive(Default)]
pub(crate) struct Slots {
    all: BTreeMap<ChangeNumber, CallSlot>,
    unanswered: BTreeSet<ChangeNumber>,
    /// Sums over the unanswered requests.
    weight: usize,
    change_weight: usize,
    early_write_bytes: u64,
    early_writes: BTreeSet<(Ino, ChangeNumber)>,
    /// By the id of the call.
    lock_waits: BTreeMap<u64, LockWait>,
    sync_mark: Option<Record>,
}

impl Slots {
    pub(crate) fn load(records: &mut Records, now: Moment) -> Result<Self, Malformed> {
        let mut slots = Self::default();
        for request in records.take(RecordKind::Request)? {
            slots.add(
                records,
                CallSlot { request, answer: None, sent_at: Some(now), is_reply_held: false },
            );
        }
        for answer in records.take(RecordKind::Answer)? {
            slots.attach(records, answer);
        }
        for Stored { record, value: call } in records.take(RecordKind::Interrupt)? {
            match slots.lock_waits.get_mut(&call) {
                Some(wait) => wait.interrupt = Some(record),
                None if call == SYNC_MARK => slots.sync_mark = Some(record),
                None => records.remove(record),
            }
        }
        Ok(slots)
    }

    pub(crate) fn note_sync_of_mount(&mut self, records: &mut Records) {
        if self.sync_mark.is_none() {
            self.sync_mark = Some(records.insert(RecordKind::Interrupt, SYNC_MARK).record);
        }
    }

    pub(crate) fn has_seen_sync_of_mount(&self) -> bool {
        self.sync_mark.is_some()
    }

    /// Another try of a lock replaces the one before.
    pub(crate) fn insert(&mut self, records: &mut Records, request: Request) -> ChangeNumber {
        let request = records.insert(RecordKind::Request, request);
        self.add(records, CallSlot { request, answer: None, sent_at: None, is_reply_held: false })
    }

    fn add(&mut self, records: &mut Records, slot: CallSlot) -> ChangeNumber {
        let (number, request) = (ChangeNumber(slot.request.record.serial), &slot.request.value);
        if request.purpose == Purpose::WaitForLock {
            if let Some(wait) = self.lock_waits.get(&request.caller.id) {
                self.remove(records, wait.number);
            }
            self.lock_waits.insert(request.caller.id, LockWait { number, interrupt: None });
        }
        if let Some(write) = request.early_write() {
            self.early_write_bytes += space_for(write);
            self.early_writes.insert((write.ino, number));
        }

        self.weight += slot.weight();
        self.change_weight += slot.change_weight();
        self.unanswered.insert(number);
        self.all.insert(number, slot);
        number
    }

    pub(crate) fn store_answer(&mut self, records: &mut Records, answer: Answer) {
        let answer = records.insert(RecordKind::Answer, answer);
        self.attach(records, answer);
    }

    fn attach(&mut self, records: &mut Records, answer: Stored<Answer>) {
        let number = ChangeNumber(answer.value.id);
        self.end_wait_for_answer(number);
        match self.all.get_mut(&number) {
            Some(slot) => slot.answer = Some(answer),
            None => records.remove(answer.record),
        }
    }

    fn end_wait_for_answer(&mut self, number: ChangeNumber) {
        let Some(slot) = self.all.get(&number).filter(|_| self.unanswered.remove(&number)) else {
            return;
        };
        self.weight -= slot.weight();
        self.change_weight -= slot.change_weight();
        if let Some(write) = slot.request.value.early_write() {
            self.early_write_bytes -= space_for(write);
            self.early_writes.remove(&(write.ino, number));
        }
    }

    /// The request goes first: without its answer, the next client would send it again.
    pub(crate) fn remove(&mut self, records: &mut Records, number: ChangeNumber) {
        self.end_wait_for_answer(number);
        let Some(CallSlot { request, answer, .. }) = self.all.remove(&number) else { return };
        let interrupt =
            self.lock_waits.remove(&request.value.caller.id).and_then(|it| it.interrupt);

        records.remove(request.record);
        answer.map(|it| it.record).into_iter().chain(interrupt).for_each(|it| records.remove(it));
    }

    pub(crate) fn remove_durable(&mut self, records: &mut Records, durable: ChangeNumber) {
        let done =
            self.all.range(..=durable).filter(|(_, it)| it.has_succeeded() && !it.is_reply_held);
        for number in Vec::from_iter(done.map(|(number, _)| *number)) {
            self.remove(records, number);
        }
    }

    pub(crate) fn hold_reply(&mut self, number: ChangeNumber, is_held: bool) -> Option<&Request> {
        let slot = self.all.get_mut(&number)?;
        slot.is_reply_held = is_held;
        Some(&slot.request.value)
    }

    /// Notes a signal for a call, if that waits for a lock. Returns its slot's number.
    pub(crate) fn interrupt(&mut self, records: &mut Records, call: u64) -> Option<ChangeNumber> {
        let wait = self.lock_waits.get_mut(&call)?;
        let _ = wait
            .interrupt
            .get_or_insert_with(|| records.insert(RecordKind::Interrupt, call).record);
        Some(wait.number)
    }

    pub(crate) fn is_interrupted(&self, call: u64) -> bool {
        self.lock_waits.get(&call).is_some_and(|wait| wait.interrupt.is_some())
    }

    /// The message that sends or replays a request now.
    pub(crate) fn message(&mut self, number: ChangeNumber, now: Moment) -> Option<ToServer> {
        let is_change = |number: &&ChangeNumber| self.all[*number].request.value.change().is_some();
        let oldest = self.unanswered.range(..number).find(is_change).unwrap_or(&number);
        let received = ChangeNumber(oldest.0 - 1);

        let slot = self.all.get_mut(&number).filter(|slot| !slot.is_parked())?;
        slot.sent_at = Some(now);
        let Request { time, purpose, operation, .. } = slot.request.value.clone();
        Some(match operation {
            Operation::Query(query) => ToServer::Query { id: number.0, query },
            Operation::Change(change) => {
                let is_synchronous = purpose == Purpose::SynchronousWrite;
                let request = ChangeRequest { number, received, time, is_synchronous, change };
                if slot.has_succeeded() {
                    ToServer::Replay(request)
                } else {
                    ToServer::Change(request)
                }
            }
        })
    }

    pub(crate) fn get(&self, number: ChangeNumber) -> Option<&CallSlot> {
        self.all.get(&number)
    }

    /// In their order.
    pub(crate) fn numbers_of(&self, is_wanted: impl Fn(&CallSlot) -> bool) -> Vec<ChangeNumber> {
        self.all.iter().filter(|(_, slot)| is_wanted(slot)).map(|(number, _)| *number).collect()
    }

    pub(crate) fn any(&self, is_wanted: impl Fn(&CallSlot) -> bool) -> bool {
        self.all.values().any(is_wanted)
    }

    pub(crate) fn parked(&self) -> impl Iterator<Item = &Request> {
        let slots = self.lock_waits.values().map(|wait| &self.all[&wait.number]);
        slots.filter(|slot| slot.is_parked()).map(|slot| &slot.request.value)
    }

    /// Whether a read of a file that begins before `end` is unanswered, in a slot up to `last`.
    pub(crate) fn has_read_before(&self, file: Ino, end: u64, last: ChangeNumber) -> bool {
        self.unanswered_up_to(last).any(|request| match request.operation {
            Operation::Query(Query::Read { ino, offset, .. }) => ino == file && offset < end,
            _ => false,
        })
    }

    /// Whether a change has been waiting for its answer since then.
    pub(crate) fn has_change_sent_by(&self, moment: Moment) -> bool {
        self.unanswered.iter().map(|number| &self.all[number]).any(|slot| {
            slot.request.value.change().is_some() && slot.sent_at.is_some_and(|at| at <= moment)
        })
    }

    pub(crate) fn may_lock_directory(&self) -> bool {
        self.unanswered().any(Request::may_lock_directory)
    }

    pub(crate) fn has_early_writes(&self, ino: Ino) -> bool {
        self.early_writes.range((ino, ChangeNumber(0))..).next().is_some_and(|(it, _)| *it == ino)
    }

    pub(crate) fn early_write_bytes(&self) -> u64 {
        self.early_write_bytes
    }

    pub(crate) fn weight(&self) -> usize {
        self.weight
    }

    pub(crate) fn change_weight(&self) -> usize {
        self.change_weight
    }

    pub(crate) fn unanswered(&self) -> impl ExactSizeIterator<Item = &Request> {
        self.unanswered.iter().map(|number| &self.all[number].request.value)
    }

    pub(crate) fn last_unanswered(&self) -> ChangeNumber {
        self.unanswered.last().copied().unwrap_or_default()
    }

    pub(crate) fn unanswered_up_to(&self, last: ChangeNumber) -> impl Iterator<Item = &Request> {
        self.unanswered.range(..=last).map(|number| &self.all[number].request.value)
    }

    pub(crate) fn lock_waits(&self) -> usize {
        self.lock_waits.len()
    }
}

/// The most that a write takes of the file system.
fn space_for(write: &Write) -> u64 {
    (write.data.len() as u64).next_multiple_of(BLOCK_BYTES) + BLOCK_BYTES
}
