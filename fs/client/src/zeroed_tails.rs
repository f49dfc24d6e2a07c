//! Keeps zeros out of writes that race with the news of another mount's truncation. Pure.
//!
//! When the kernel takes another size from a reply, it zeroes the **tail** of the last page,
//! without the lock of the inode. Another thread's write may have filled that page, and not have
//! been read from the device yet. So a write with zeros in such a tail is accepted only up to that
//! page, and its program repeats the rest.

use spline_files::limits::BLOCK_BYTES;
use spline_files::{Attributes, Errno, Ino, Write};
use spline_process::clock::Moment;
use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::time::Duration;

const PAGE_BYTES: u64 = BLOCK_BYTES;
/// The kernel has taken or ignored a reply after so long.
const REPLY_LIMIT: Duration = Duration::from_secs(1);
const TAILS_MAX: usize = 1024;

struct Tail {
    ino: Ino,
    start: u64,
    /// The only thread that has got the size, and so cannot have been writing.
    thread: Option<NonZeroU32>,
    until: Moment,
}

impl Tail {
    fn may_have_zeroed(&self, write: &Write, offset: u64) -> bool {
        let index = |at: u64| at.saturating_sub(offset).min(write.data.len() as u64) as usize;
        let bytes = &write.data[index(self.start)..index(self.start.next_multiple_of(PAGE_BYTES))];
        self.ino == write.ino && !bytes.is_empty() && bytes.iter().all(|byte| *byte == 0)
    }
}

#[derive(Default)]
pub(crate) struct ZeroedTails {
    tails: VecDeque<Tail>,
}

impl ZeroedTails {
    /// For attributes that may change the kernel's size.
    pub(crate) fn note(&mut self, file: &Attributes, thread: Option<NonZeroU32>, now: Moment) {
        let (ino, start, until) = (file.ino, file.size, now + REPLY_LIMIT);
        self.tails.retain(|tail| now < tail.until);
        if let Some(tail) = self.tails.iter_mut().find(|it| (it.ino, it.start) == (ino, start)) {
            (tail.thread, tail.until) = (thread.filter(|_| tail.thread == thread), until);
            return;
        }

        self.tails.push_front(Tail { ino, start, thread, until });
        self.tails.truncate(TAILS_MAX);
    }

    /// Ends a write through the pages before the first page that may have been zeroed. Zeros that
    /// the program has meant pass when it repeats them.
    pub(crate) fn shorten(
        &mut self,
        write: &mut Write,
        thread: Option<NonZeroU32>,
        now: Moment,
    ) -> Result<(), Errno> {
        let Some(offset) = write.offset else { return Ok(()) };
        let mut end = None;
        self.tails.retain(|tail| {
            let is_zeroed = now < tail.until
                && (thread.is_none() || thread != tail.thread)
                && tail.may_have_zeroed(write, offset);
            if is_zeroed {
                let page = tail.start / PAGE_BYTES * PAGE_BYTES;
                end = Some(end.map_or(page, |end| page.min(end)));
            }
            !is_zeroed && now < tail.until
        });

        let Some(end) = end else { return Ok(()) };
        write.data.truncate(end.saturating_sub(offset) as usize);
        if write.data.is_empty() { Err(Errno::Interrupted) } else { Ok(()) }
    }
}
