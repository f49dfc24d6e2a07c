//! Decides whether a call needs the server. The next client may get the same call again, so each
//! step may be repeated.

use crate::cache::{Cache, Leased};
use crate::handles::{Handle, Sharing};
use crate::kernel::{Call, Caller, HandleId, Reply, WaitFor};
use crate::pages::{Opening, Pages};
use crate::recent_reads::Access;
use crate::slots::{CallSlot, Operation, Purpose};
use crate::state::State;
use crate::zeroed_tails::ZeroedTails;
use bytes::Bytes;
use spline_files::limits::{EARLY_WRITE_BYTES_MAX, FILE_BYTES_MAX, MOUNT_REQUESTS_MAX};
use spline_files::{Change, Errno, Ino, Lock, LockOwner, LockType, Query, Write};
use spline_process::clock::Moment;
use std::time::Duration;

/// Most open files of a mount: an eighth of its memory, or a quarter if all are listed.
const HANDLES_MAX: usize = 32_768;
/// Most calls that wait for a lock: half of the server's window.
const LOCK_WAITS_MAX: usize = MOUNT_REQUESTS_MAX / 2;
/// Most processes that take locks through one handle.
const HANDLE_OWNERS_MAX: usize = 1024;
/// Setuid and setgid.
const SET_ID_BITS: u32 = 0o6000;

pub(crate) enum Verdict {
    Reply(Reply),
    /// The cache has the attributes that are asked for.
    Show(Leased),
    Ask {
        handle: Option<HandleId>,
        purpose: Purpose,
        operation: Operation,
    },
    Interrupt(u64),
}

fn ask_change(handle: Option<HandleId>, purpose: Purpose, change: Change) -> Verdict {
    Verdict::Ask { handle, purpose, operation: Operation::Change(change) }
}

fn ask_query(handle: Option<HandleId>, purpose: Purpose, query: Query) -> Verdict {
    Verdict::Ask { handle, purpose, operation: Operation::Query(query) }
}

pub(crate) struct Admission<'a> {
    pub(crate) state: &'a mut State,
    pub(crate) cache: &'a mut Cache,
    pub(crate) pages: &'a mut Pages,
    pub(crate) zeroed_tails: &'a mut ZeroedTails,
    /// A server is there, and has enough space.
    pub(crate) may_write_early: bool,
    /// Pages that count as valid may not have been dropped yet.
    pub(crate) is_invalidating: bool,
    pub(crate) now: Moment,
}

impl Admission<'_> {
    pub(crate) fn judge(mut self, caller: Caller, call: Call) -> Result<Verdict, Errno> {
        match call {
            Call::Interrupt(id) => Ok(Verdict::Interrupt(id)),
            Call::Release(id) => Ok(self.release(id)),
            _ if self.state.registration().is_stale => Err(Errno::Stale),
            Call::Query { handle, query } => self.query(caller, handle, query),
            Call::Change { change: change @ Change::CreateUnnamed { .. }, .. } => {
                self.ensure_free_handle()?;
                Ok(ask_change(None, Purpose::Open, change))
            }
            Call::Change { handle, change } => {
                handle.map(|id| self.note_write(id)).transpose()?;
                Ok(ask_change(handle, Purpose::Plain, change))
            }
            Call::Open(ino) => self.open(caller, ino),
            Call::CreateAndOpen(create) => {
                self.ensure_free_handle()?;
                Ok(ask_change(None, Purpose::Open, Change::Create(create)))
            }
            Call::Write { handle, wait_for, bypasses_pages, mut write } => {
                let State { handles, records, .. } = self.state;
                handles.update(records, handle, |it| it.bypasses_pages = bypasses_pages);
                self.pages.note_use(write.ino, handle, !bypasses_pages);
                // Mapped pages wait for the server, and no program would repeat them.
                if !bypasses_pages && wait_for != WaitFor::Server {
                    self.zeroed_tails.shorten(&mut write, caller.thread(), self.now)?;
                    self.pages.note_write(write.ino, caller.id);
                }
                self.write(handle, wait_for, write)
            }
            Call::Lock { handle, ino, lock, waits } => self.lock(handle, ino, lock, waits),
            Call::Flush { handle, owner } => self.flush(handle, owner),
        }
    }

    fn handle(&self, id: HandleId) -> Result<&Handle, Errno> {
        let handle = self.state.handles.get(id).ok_or(Errno::BadHandle)?;
        if handle.is_broken { Err(Errno::Io) } else { Ok(handle) }
    }

    fn ensure_free_handle(&self) -> Result<(), Errno> {
        if self.state.handles.count() < HANDLES_MAX { Ok(()) } else { Err(Errno::TooManyHandles) }
    }

    fn note_write(&mut self, id: HandleId) -> Result<(), Errno> {
        self.handle(id)?;
        self.state.handles.update(&mut self.state.records, id, |handle| handle.has_written = true);
        Ok(())
    }

    fn query(
        &mut self,
        caller: Caller,
        handle: Option<HandleId>,
        query: Query,
    ) -> Result<Verdict, Errno> {
        handle.map(|id| self.handle(id)).transpose()?;
        if let (Some(id), &Query::Read { ino, offset, length }) = (handle, &query) {
            let read = Access::new(caller, offset, length.into());
            self.pages.note_use(ino, id, true);
            self.pages.note_read(ino, read, self.state.handles.sharing(ino));
        }

        let cached = |ino| self.cache.get(ino, self.now);
        let lacks_xattrs = |ino| cached(ino).is_some_and(|it| !it.attributes.has_xattrs);

        if let Query::Attributes(ino) = query
            && let Some(leased) = cached(ino).filter(|_| !self.state.slots.has_early_writes(ino))
        {
            return Ok(Verdict::Show(*leased));
        }
        match query {
            // The name has no lease of its own, so the kernel must ask each time.
            Query::Lookup(link) if self.cache.lacks(&link, self.now) => {
                Ok(Verdict::Reply(Reply::Missing(Duration::ZERO)))
            }
            Query::Xattr { ino, .. } if lacks_xattrs(ino) => Err(Errno::NoXattr),
            Query::XattrNames(ino) if lacks_xattrs(ino) => {
                Ok(Verdict::Reply(Reply::Bytes(Bytes::new())))
            }
            Query::Sync if handle.is_none() => self.sync_mount(),
            Query::Sync => Ok(ask_query(handle, Purpose::Flush, query)),
            _ => Ok(ask_query(handle, Purpose::Plain, query)),
        }
    }

    /// A mount without changes lets the host's `sync` pass, also while the cluster is away.
    fn sync_mount(&mut self) -> Result<Verdict, Errno> {
        self.state.slots.note_sync_of_mount(&mut self.state.records);
        if self.state.slots.any(CallSlot::is_acknowledged) {
            return Ok(ask_query(None, Purpose::Flush, Query::Sync));
        }
        self.state.unreported_error().map_or(Ok(Verdict::Reply(Reply::Done)), Err)
    }

    fn open(&mut self, caller: Caller, ino: Ino) -> Result<Verdict, Errno> {
        let id = HandleId(caller.id);
        if self.state.handles.get(id).is_some() {
            return Ok(Verdict::Reply(Reply::Opened { keeps_pages: false }));
        }
        self.ensure_free_handle()?;
        let Some(&leased) = self.cache.get(ino, self.now) else {
            return Ok(ask_query(None, Purpose::Open, Query::Open(ino)));
        };

        self.state.handles.open(&mut self.state.records, id, ino);
        let opening = Opening {
            handle: id,
            attributes: &leased.attributes,
            sharing: self.state.handles.sharing(ino),
            may_read: caller.may_read(),
            may_map: caller.may_map(),
            is_size_known: true,
        };
        let keeps_pages = self.pages.open(opening)
            && !self.is_invalidating
            && !self.state.slots.has_early_writes(ino);
        Ok(Verdict::Reply(Reply::Opened { keeps_pages }))
    }

    fn write(&mut self, id: HandleId, wait_for: WaitFor, write: Write) -> Result<Verdict, Errno> {
        self.note_write(id)?;

        let leased = self.cache.get(write.ino, self.now);
        let mode = leased.map(|it| it.attributes.mode);
        let keeps_mode = !write.clears_setuid || mode.is_some_and(|it| it.0 & SET_ID_BITS == 0);
        let may_be_early = self.may_write_early
            && keeps_mode
            && !leased.is_some_and(|it| it.is_space_low)
            && (write.offset.is_some() || !self.state.handles.bypasses_other_handles(id))
            && !self.handle(id)?.has_failed_write
            && self.state.slots.early_write_bytes() < EARLY_WRITE_BYTES_MAX
            && write.offset <= Some(FILE_BYTES_MAX - write.data.len() as u64);
        let purpose = match wait_for {
            WaitFor::Slot if may_be_early => Purpose::EarlyWrite,
            WaitFor::Slot | WaitFor::Server => Purpose::Plain,
            WaitFor::Commit => Purpose::SynchronousWrite,
        };
        Ok(ask_change(Some(id), purpose, Change::Write(write)))
    }

    fn lock(&self, id: HandleId, ino: Ino, lock: Lock, waits: bool) -> Result<Verdict, Errno> {
        let (owners, takes) = (&self.handle(id)?.owners, lock.lock_type != LockType::Unlocked);
        let is_full = (waits && self.state.slots.lock_waits() >= LOCK_WAITS_MAX)
            || (owners.len() >= HANDLE_OWNERS_MAX && !owners.contains(&lock.owner));
        if takes && is_full {
            return Err(Errno::TooManyLocks);
        }

        let purpose = if takes && waits { Purpose::WaitForLock } else { Purpose::Plain };
        Ok(ask_change(Some(id), purpose, Change::Lock { ino, lock }))
    }

    fn flush(&mut self, id: HandleId, owner: LockOwner) -> Result<Verdict, Errno> {
        let &Handle { ino, has_failed_write, .. } = self.handle(id)?;
        self.pages.note_use(ino, id, false);
        Ok(if self.state.handles.may_have_locks(ino, owner) {
            ask_change(Some(id), Purpose::Flush, Change::DropLocks { ino, owners: vec![owner] })
        } else if has_failed_write || self.state.slots.has_early_writes(ino) {
            // Any request will do: its answer follows those of the writes.
            ask_query(Some(id), Purpose::Flush, Query::Attributes(ino))
        } else {
            Verdict::Reply(Reply::Done)
        })
    }

    /// A release may come so late that a newer open file has the same owner id. Returns whether
    /// there is such a handle, which then has the owner's locks.
    fn pass_on(&mut self, owner: LockOwner, ino: Ino, from: HandleId) -> bool {
        let State { handles, slots, records, .. } = self.state;
        let calls = |id| slots.unanswered().filter(move |it| it.handle == Some(id));
        let asks = |id| calls(id).any(|it| it.lock().is_some_and(|it| it.owner == owner));
        let is_released = |id| calls(id).any(|it| it.purpose == Purpose::Release);

        let newer = handles.of(ino).filter(|it| it.id > from && !is_released(it.id));
        let heir =
            newer.filter(|it| it.owners.contains(&owner) || asks(it.id)).map(|it| it.id).last();
        heir.inspect(|id| handles.add_owner(records, *id, owner)).is_some()
    }

    /// The kernel does not unlock what an open file owns.
    fn release(&mut self, id: HandleId) -> Verdict {
        let Handle { ino, mut owners, .. } =
            self.state.handles.get(id).cloned().unwrap_or_default();
        if self.state.handles.sharing(ino) == Sharing::One {
            self.zeroed_tails.forget(ino);
        }

        owners.retain(|owner| !self.pass_on(*owner, ino, id));
        if !owners.is_empty() {
            return ask_change(Some(id), Purpose::Release, Change::DropLocks { ino, owners });
        }
        self.state.handles.close(&mut self.state.records, id);
        Verdict::Reply(Reply::Done)
    }
}
