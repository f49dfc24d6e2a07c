//! Finds the reads that may have overtaken a write of the same mount. Pure.
//!
//! A write fills its pages and unlocks them before it is sent. If they are dropped in between,
//! another thread can read them from the server first. They then lack the write, and the kernel
//! would keep them, because the mtime of an own write is withheld.

use crate::kernel::Caller;
use spline_files::limits::BLOCK_BYTES;
use std::num::NonZeroU32;
use std::ops::Range;

/// Further reads are merged into the last one.
const READS_MAX: usize = 16;

/// A read or a write through the pages.
#[derive(Clone)]
pub(crate) struct Access {
    call: u64,
    /// `None` for several threads, or one that is not known.
    thread: Option<NonZeroU32>,
    /// Of whole pages.
    pub(crate) range: Range<u64>,
}

impl Access {
    pub(crate) fn new(caller: Caller, offset: u64, length: u64) -> Self {
        let end = offset.saturating_add(length).checked_next_multiple_of(BLOCK_BYTES);
        let range = offset / BLOCK_BYTES * BLOCK_BYTES..end.unwrap_or(u64::MAX);
        Self { call: caller.id, thread: caller.thread(), range }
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
        last.thread = read.thread.filter(|_| last.thread == read.thread);
    }

    /// Forgets the reads before this write: the next one fills its pages only after the reply.
    pub(crate) fn may_have_overtaken(&mut self, write: &Access) -> bool {
        let overlaps = |it: &Range<u64>| it.start < write.range.end && write.range.start < it.end;
        let is_own = |read: &Access| read.thread.is_some() && read.thread == write.thread;
        let found = self.0.iter().any(|read| !is_own(read) && overlaps(&read.range));
        self.0.retain(|read| read.call > write.call);
        found
    }
}
