//! Keeps zeros out of writes that race with the news of another mount's truncation. Pure.
//!
//! When the kernel takes a smaller size from a reply, it zeroes the **tail** of the last page,
//! without the lock of the inode. Another thread's write may have filled that page, and not have
//! been read from the device yet. So a write is accepted only up to its first zero in such a
//! tail, and its program repeats the rest. Any zero counts: the read may cross the zeroing.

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
    /// The index of the first byte that it may have zeroed.
    fn first_zero(&self, data: &[u8], offset: u64) -> Option<usize> {
        let index = |at: u64| at.saturating_sub(offset).min(data.len() as u64) as usize;
        (index(self.start)..index(self.start.next_multiple_of(PAGE_BYTES)))
            .find(|at| data[*at] == 0)
    }
}

#[derive(Default)]
pub(crate) struct ZeroedTails {
    tails: VecDeque<Tail>,
}

impl ZeroedTails {
    /// For attributes that may lower the kernel's size.
    pub(crate) fn note_attributes(
        &mut self,
        file: &Attributes,
        thread: Option<NonZeroU32>,
        now: Moment,
    ) {
        let (ino, start, until) = (file.ino, file.size, now + REPLY_LIMIT);
        self.tails.retain(|tail| now < tail.until);
        if let Some(tail) = self.tails.iter_mut().find(|it| (it.ino, it.start) == (ino, start)) {
            (tail.thread, tail.until) = (thread.filter(|_| tail.thread == thread), until);
            return;
        }

        self.tails.push_front(Tail { ino, start, thread, until });
        self.tails.truncate(TAILS_MAX);
    }

    /// For the release of a file's last handle.
    pub(crate) fn forget(&mut self, ino: Ino) {
        self.tails.retain(|tail| tail.ino != ino);
    }

    /// Ends a write through the pages before the first byte that may have been zeroed. Zeros that
    /// the program has meant pass when it repeats them.
    pub(crate) fn shorten(
        &mut self,
        write: &mut Write,
        thread: Option<NonZeroU32>,
        now: Moment,
    ) -> Result<(), Errno> {
        let Some(offset) = write.offset else { return Ok(()) };
        let mut zeros = Vec::new();
        self.tails.retain(|tail| {
            let is_own = thread.is_some() && thread == tail.thread;
            let may_race = now < tail.until && tail.ino == write.ino && !is_own;
            let zero = may_race.then(|| tail.first_zero(&write.data, offset)).flatten();
            zeros.extend(zero);
            zero.is_none() && now < tail.until
        });

        let Some(length) = zeros.into_iter().min() else { return Ok(()) };
        write.data.truncate(length);
        if write.data.is_empty() { Err(Errno::Interrupted) } else { Ok(()) }
    }
}
