//! What an answer of the server means for caches and handles, and the reply that the kernel gets.
//!
//! Handles change first, then the answer is stored, then the kernel gets its reply. After a kill,
//! the next client asks again, or finds the answer and replies again.

use crate::cache::{Cache, Leased};
use crate::invalidations::{APPEND_LIMIT, Invalidations};
use crate::kernel::{Dentry, HandleId, Invalidation, Kernel, Listed, Reply};
use crate::slots::{Operation, Purpose, Request};
use crate::state::State;
use spline_files::{
    Answer, Change, ChangeNumber, Errno, FileType, LockType, Query, Time, Value, Write,
};
use spline_process::clock::Moment;
use std::time::Duration;

/// An mtime that no file is likely to have.
const NO_MTIME: Time = Time { seconds: 0, nanoseconds: 1 };

pub(crate) struct Replies<'a> {
    pub(crate) state: &'a mut State,
    pub(crate) cache: &'a mut Cache,
    pub(crate) invalidations: &'a mut Invalidations,
    pub(crate) kernel: &'a mut dyn Kernel,
    pub(crate) now: Moment,
}

impl Replies<'_> {
    pub(crate) fn take_answer(&mut self, answer: Answer) {
        let Some((request, until)) = self.take_leases(&answer) else { return };
        self.update_handles(&request, &answer);

        if request.change().is_some() {
            self.state.slots.store_answer(&mut self.state.records, answer.clone());
        }
        self.conclude(&request, &answer, until.since(self.now));
    }

    /// Updates the caches. Returns the request, if that waits for this answer, and the end of the
    /// leases.
    pub(crate) fn take_leases(&mut self, answer: &Answer) -> Option<(Request, Moment)> {
        let slot =
            self.state.slots.get(ChangeNumber(answer.id)).filter(|it| it.answer.is_none())?;
        let request = slot.request.value.clone();

        // A tenth is left for clocks that differ in speed, and for the kernel's ticks.
        let lease = Duration::from_millis(answer.lease_milliseconds.into()) / 10 * 9;
        let until = slot.sent_at.unwrap_or(self.now) + lease;
        self.update_caches(&request, answer, until);
        Some((request, until))
    }

    /// Gives a request a result that does not come from the server.
    pub(crate) fn take_result(&mut self, number: ChangeNumber, result: Result<Value, Errno>) {
        self.take_answer(Answer { is_space_low: true, ..Answer::bare(number.0, result) });
    }

    /// Ends a request without the server.
    pub(crate) fn fail(&mut self, number: ChangeNumber, errno: Errno) {
        let Some(slot) = self.state.slots.get(number) else { return };
        if slot.is_parked() || slot.is_reply_held {
            self.kernel.reply(slot.request.value.caller, Err(errno));
        }
        self.take_result(number, Err(errno));
        self.state.slots.remove(&mut self.state.records, number);
    }

    /// Gives the reply that is due for a slot, which the kernel may have got before.
    pub(crate) fn resume(&mut self, number: ChangeNumber) {
        let Some(slot) = self.state.slots.get(number) else { return };
        let request = &slot.request.value;
        if let Some(write) = request.early_write() {
            self.kernel.reply(request.caller, Ok(Reply::Written(write.data.len() as u32)));
        }

        if let Some(answer) = &slot.answer {
            self.conclude(&request.clone(), &answer.value.clone(), Duration::ZERO);
        } else if matches!(request.operation, Operation::Query(Query::Open(_)))
            && self.state.handles.get(HandleId(request.caller.id)).is_some()
        {
            // A second answer could come after the release.
            self.kernel.reply(request.caller, Ok(Reply::Opened { keeps_pages: false }));
            self.state.slots.remove(&mut self.state.records, number);
        }
    }

    /// Replies to the locks and appends whose invalidations have finished.
    pub(crate) fn release_held(&mut self) {
        while let Some(number) = self.invalidations.next_reply(self.now) {
            let Some(request) = self.state.slots.hold_reply(number, false) else { continue };
            let reply =
                request.append().map_or(Reply::Done, |it| Reply::Written(it.data.len() as u32));
            self.kernel.reply(request.caller, Ok(reply));
            self.state.set_durable(self.state.durable());
        }
    }

    /// Whoever gets a lock must find no old page or name. The mtime is not enough for that: the
    /// kernel ignores new attributes if another process writes the file meanwhile.
    fn delays_lock(&mut self, request: &Request, answer: &Answer) -> bool {
        let takes = request.lock().is_some_and(|it| it.lock_type != LockType::Unlocked);
        let Some(inode) = answer.inodes.first().filter(|_| takes) else { return false };
        if !self.cache.open(&inode.attributes) {
            self.invalidations.begin(self.kernel, Invalidation::Pages(inode.attributes.ino));
        }

        let number = ChangeNumber(answer.id);
        if self.invalidations.are_under_way() {
            self.invalidations.reply_later(number, None);
            self.state.slots.hold_reply(number, true);
        }
        self.invalidations.are_under_way()
    }

    /// An append bypasses the pages, but the kernel raises the size at its reply. Other handles
    /// would then read zeros from the old last page. The call holds its inode locked, for which an
    /// earlier invalidation may wait.
    fn delays_append(&mut self, request: &Request, answer: &Answer) -> bool {
        let is_seen =
            request.handle.is_some_and(|id| self.state.handles.bypasses_other_handles(id));
        let Some(append) = request.append().filter(|_| is_seen && answer.result.is_ok()) else {
            return false;
        };

        let number = ChangeNumber(answer.id);
        self.invalidations.begin(self.kernel, Invalidation::Pages(append.ino));
        self.invalidations.reply_later(number, Some(self.now + APPEND_LIMIT));
        self.state.slots.hold_reply(number, true);
        true
    }

    fn update_caches(&mut self, request: &Request, answer: &Answer, until: Moment) {
        let is_own = matches!(request.change(), Some(Change::Write(it)) if it.offset.is_some());
        for inode in &answer.inodes {
            let (attributes, ino) = (inode.attributes, inode.attributes.ino);
            // After these the kernel asks again only for size and times.
            if matches!(
                request.change(),
                Some(Change::Write(Write { clears_setuid: true, .. }) | Change::Fallocate(_))
            ) && self
                .cache
                .get(ino, self.now)
                .is_none_or(|it| it.attributes.mode != attributes.mode)
            {
                self.kernel.invalidate_attributes(ino);
            }

            if inode.has_lease {
                let is_space_low = answer.is_space_low;
                self.cache.insert(Leased { attributes, until, is_space_low }, self.now);
            } else {
                self.cache.remove(ino);
            }
            if self.cache.observe(&attributes, is_own) && self.state.handles.is_open(ino) {
                self.invalidations.begin(self.kernel, Invalidation::Pages(ino));
            }
        }

        if let (Some(Change::Create(create)), Ok(Value::Inode(ino))) =
            (request.change(), &answer.result)
            && create.mode.is(FileType::Directory)
        {
            self.cache.new_directories.add_empty(*ino);
        }

        // The kernel may move a stale name, which the invalidation then does not find.
        if let Some(Change::Rename { from, to, .. }) = request.change()
            && self.invalidations.are_under_way()
        {
            for link in [from, to] {
                self.invalidations.begin(self.kernel, Invalidation::Name(link.clone()));
            }
        }
        if let (Some(write), Err(errno)) = (request.early_write(), &answer.result) {
            tracing::warn!(inode = write.ino.0, ?errno, "an acknowledged write has failed");
            self.cache.distrust_pages(write.ino);
            self.invalidations.begin(self.kernel, Invalidation::Pages(write.ino));
        }
    }

    fn update_handles(&mut self, request: &Request, answer: &Answer) {
        let State { handles, records, .. } = self.state;
        let id = request.handle.unwrap_or(HandleId(request.caller.id));
        match (request.purpose, request.change(), &answer.result) {
            (Purpose::Open, _, Ok(Value::Inode(ino))) => handles.open(records, id, *ino),
            (Purpose::Open | Purpose::Release, ..) => handles.close(records, id),
            (Purpose::EarlyWrite, Some(Change::Write(write)), Err(errno)) => {
                handles.note_error(records, write.ino, id, *errno);
            }
            (_, Some(Change::DropLocks { ino, owners }), _) => {
                handles.forget_owners(records, *ino, owners);
            }
            (_, Some(Change::Lock { lock, .. }), Ok(_)) if lock.lock_type != LockType::Unlocked => {
                handles.add_owner(records, id, lock.owner);
            }
            _ => {}
        }
    }

    /// Replies, and frees the slot unless it is still needed.
    fn conclude(&mut self, request: &Request, answer: &Answer, lease: Duration) {
        let Request { caller, purpose, .. } = *request;
        match purpose {
            Purpose::EarlyWrite => {}
            Purpose::WaitForLock if answer.result == Err(Errno::Again) => {
                if !self.state.slots.is_interrupted(caller.id) {
                    return;
                }
                self.kernel.reply(caller, Err(Errno::Interrupted));
            }
            _ if self.delays_lock(request, answer) || self.delays_append(request, answer) => return,
            Purpose::Flush => self.reply_to_flush(request, answer),
            _ => {
                let reply = self.reply_of(request, answer, lease);
                self.kernel.reply(caller, reply);
            }
        }

        let number = ChangeNumber(answer.id);
        if request.change().is_none() || answer.result.is_err() || number <= self.state.durable() {
            self.state.slots.remove(&mut self.state.records, number);
        }
    }

    /// Only `fsync` clears the error of a handle: the `close` may be that of a child process.
    fn reply_to_flush(&mut self, request: &Request, answer: &Answer) {
        let (known, id) = (self.state.registration(), request.handle.unwrap_or_default());
        let is_sync = request.operation == Operation::Query(Query::Sync);
        let has_lost = is_sync && (known.is_loss_unreported || Some(id) <= known.last_before_loss);

        let handle = self.state.handles.get(id).filter(|handle| is_sync || handle.has_failed_write);
        let error = handle.and_then(|handle| handle.error);
        let error =
            error.or(answer.result.as_ref().err().copied()).or(has_lost.then_some(Errno::Io));
        self.kernel.reply(request.caller, error.map_or(Ok(Reply::Done), Err));

        if is_sync {
            self.state.handles.clear_error(&mut self.state.records, id);
        }
        if has_lost {
            self.state.update_registration(|known| known.is_loss_unreported = false);
        }
    }

    fn reply_of(
        &mut self,
        request: &Request,
        answer: &Answer,
        lease: Duration,
    ) -> Result<Reply, Errno> {
        let timeout = if answer.has_name_lease { lease } else { Duration::ZERO };
        let first = answer.inodes.first().ok_or(Errno::Io);

        Ok(match (&request.operation, &answer.result) {
            (Operation::Query(Query::Lookup(_)), Err(Errno::NotFound)) => Reply::Missing(timeout),
            (_, Err(errno)) => return Err(*errno),
            (Operation::Change(Change::Write(it)), _) => Reply::Written(it.data.len() as u32),
            (Operation::Query(Query::Open(_)), _) => {
                let are_valid = self.cache.open(&first?.attributes);
                Reply::Opened { keeps_pages: are_valid && !self.invalidations.are_under_way() }
            }
            (Operation::Query(Query::Attributes(_)), _) => {
                let timeout = if first?.has_lease { lease } else { Duration::ZERO };
                Reply::Attributes { attributes: first?.attributes, timeout }
            }
            (Operation::Change(Change::SetAttributes { ino, .. }), _) => {
                // The kernel takes this mtime without dropping pages, and shows it to nobody. If it
                // is wrong, the next query drops them.
                let mut attributes = first?.attributes;
                if attributes.mode.is(FileType::Regular) && !self.cache.has_valid_pages(*ino) {
                    attributes.mtime = NO_MTIME;
                }
                Reply::Attributes { attributes, timeout: Duration::ZERO }
            }
            (_, Ok(Value::Inode(_))) => {
                if request.purpose == Purpose::Open {
                    self.cache.open(&first?.attributes);
                }
                Reply::Found(Dentry { attributes: first?.attributes, timeout })
            }
            (_, Ok(Value::Entries(entries))) => {
                let lines = entries.iter().zip(&answer.inodes).map(|(entry, inode)| Listed {
                    position: entry.position,
                    name: entry.name.clone(),
                    found: Dentry { attributes: inode.attributes, timeout },
                });
                Reply::Entries(lines.collect())
            }
            (_, Ok(Value::Done)) => Reply::Done,
            (_, Ok(Value::Bytes(bytes))) => Reply::Bytes(bytes.clone()),
            (_, Ok(Value::Lock(lock))) => Reply::Lock(*lock),
            (_, Ok(Value::Offset(offset))) => Reply::Offset(*offset),
            (_, Ok(Value::Usage(usage))) => Reply::Usage(*usage),
            (_, Ok(Value::Extents(_))) => return Err(Errno::Io),
        })
    }
}
