//! Finds the reads that may have overtaken a write of the same mount. Pure.
//!
//! A write fills its pages and unlocks them before it is sent. If they are dropped in between,
//! another thread can read them from the server first. They then lack the write, and the kernel
//! would keep them, because the mtime of an own write is withheld.

use crate::kernel::{Caller, HandleId};
use spline_files::limits::BLOCK_BYTES;
use std::num::NonZeroU32;
use std::ops::Range;

/// Further reads are merged into the last one.
const READS_MAX: usize = 16;

/// Who makes a call. Its calls follow each other.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Actor {
    Thread(NonZeroU32),
    /// The kernel names no thread outside the mount's namespace of processes.
    Handle(HandleId),
    Several,
}

/// A read or a write through the pages.
#[derive(Clone)]
pub(crate) struct Access {
    call: u64,
    actor: Actor,
    /// Of whole pages.
    pub(crate) range: Range<u64>,
}

impl Access {
    pub(crate) fn new(caller: Caller, handle: HandleId, offset: u64, length: u64) -> Self {
        let actor = caller.thread().map_or(Actor::Handle(handle), Actor::Thread);
        let end = offset.saturating_add(length).checked_next_multiple_of(BLOCK_BYTES);
        let range = offset / BLOCK_BYTES * BLOCK_BYTES..end.unwrap_or(u64::MAX);
        Self { call: caller.id, actor, range }
    }
}

/// Those of one file since its last write.
#[derive(Default)]
pub(crate) struct RecentReads(Vec<Access>);

impl RecentReads {
    pub(crate) fn add(&mut self, read: Access) {
        let Some(last) = self.0.get_mut(READS_MAX - 1) else { return self.0.push(read) };
        last.call = read.call;
        last.range = last.range.start.min(read.range.start)..last.range.end.max(read.range.end);
        if last.actor != read.actor {
            last.actor = Actor::Several;
        }
    }

    /// Forgets the reads before this write: the next one fills its pages only after the reply.
    pub(crate) fn may_have_overtaken(&mut self, write: &Access) -> bool {
        let overlaps = |it: &Range<u64>| it.start < write.range.end && write.range.start < it.end;
        let found = self.0.iter().any(|read| read.actor != write.actor && overlaps(&read.range));
        self.0.retain(|read| read.call > write.call);
        found
    }
}
