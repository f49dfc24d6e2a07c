//! Pipes that carry data from the page cache to clients' sockets, so that this process does not
//! copy it.
//!
//! Used by the event loop for long reads of a lent file. The kernel puts references to the file's
//! pages into a pipe, and then into the socket; the client's own read is the only copy. A client
//! may therefore receive bytes that were written after its read began, until it has received them.
//! That is allowed, because its read has not ended before that.
//!
//! `bounded`: there are at most [`PIPES_MAX`] pipes. While all are full, because clients do not
//! read, reads are copied as usual.

use rustix::io::Errno;
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};
use spline_types::ByteRange;
use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::rc::Rc;

/// Most pipes of one process. The kernel lets all processes of an unprivileged user together have
/// 64 of this size (`fs.pipe-user-pages-soft`).
const PIPES_MAX: usize = 32;
/// Data that fits one pipe, bytes: the most that the kernel allows without privileges
/// (`fs.pipe-max-size`).
const PIPE_BYTES: usize = 1 << 20;

#[derive(Debug)]
struct Pipe {
    into: OwnedFd,
    out: OwnedFd,
}

/// All pipes of one thread.
#[derive(Debug, Default)]
pub(crate) struct Pipes {
    empty: RefCell<Vec<Pipe>>,
    /// Those in use and those in `empty`.
    count: Cell<usize>,
}

impl Pipes {
    /// Puts the file's data into a pipe. `None` if there is no pipe for it, or the data does not
    /// fit or is not all there.
    pub(crate) fn fill(
        self: &Rc<Self>,
        file: BorrowedFd<'_>,
        range: ByteRange,
    ) -> Option<PipedData> {
        let length = usize::try_from(range.length()).ok().filter(|length| *length <= PIPE_BYTES)?;
        let pipe = self.empty.borrow_mut().pop().or_else(|| self.another())?;
        let mut piped = PipedData { pipes: Rc::clone(self), pipe: Some(pipe), length: 0 };
        let mut at = range.offset();
        while piped.length < length {
            let into = piped.pipe.as_ref()?.into.as_fd();
            // The pipe has no room left if the range does not begin at a page.
            match splice(
                file,
                Some(&mut at),
                into,
                None,
                length - piped.length,
                SpliceFlags::NONBLOCK,
            ) {
                Err(Errno::INTR) => {}
                Ok(0) | Err(_) => return None,
                Ok(count) => piped.length += count,
            }
        }
        Some(piped)
    }

    fn another(&self) -> Option<Pipe> {
        if self.count.get() >= PIPES_MAX {
            return None;
        }
        let (out, into) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK).ok()?;
        // Refused if the user has too many pipes.
        fcntl_setpipe_size(&into, PIPE_BYTES).ok()?;
        self.count.set(self.count.get() + 1);
        Some(Pipe { into, out })
    }

    /// Closes the pipes that are not in use.
    pub(crate) fn rest(&self) {
        let unused = self.empty.take();
        self.count.set(self.count.get() - unused.len());
    }
}

/// Data in a pipe, on its way to a client.
#[derive(Debug)]
pub struct PipedData {
    pipes: Rc<Pipes>,
    /// There until this is dropped.
    pipe: Option<Pipe>,
    length: usize,
}

impl PipedData {
    /// Bytes that are left.
    pub fn length(&self) -> usize {
        self.length
    }

    /// Sends as much as the socket accepts. Returns the number of bytes.
    ///
    /// # Errors
    /// Those of splice.
    pub fn send(&mut self, socket: BorrowedFd<'_>) -> io::Result<usize> {
        let Some(pipe) = &self.pipe else { return Ok(0) };
        let count = splice(&pipe.out, None, socket, None, self.length, SpliceFlags::NONBLOCK)?;
        self.length -= count;
        Ok(count)
    }
}

impl Drop for PipedData {
    fn drop(&mut self) {
        match self.pipe.take() {
            Some(pipe) if self.length == 0 => self.pipes.empty.borrow_mut().push(pipe),
            // Closing a pipe is the simplest way to empty it.
            _ => self.pipes.count.set(self.pipes.count.get() - 1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frontend::stream::send_queue::SendQueue;
    use std::fs::File;
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;

    const MIB: u64 = 1 << 20;

    /// A file with `length` different bytes.
    fn file(length: u64) -> (File, Vec<u8>) {
        let bytes: Vec<u8> = (0..length).map(|at| (at * 7 % 251) as u8).collect();
        let mut file = tempfile::tempfile().expect("creates");
        file.write_all(&bytes).expect("writes");
        (file, bytes)
    }

    fn range(offset: u64, length: u64) -> ByteRange {
        ByteRange::new(offset, length).expect("fits")
    }

    #[test]
    fn data_arrives_in_order_between_other_replies() {
        let pipes = Rc::<Pipes>::default();
        let (file, bytes) = file(2 * MIB);
        let (ours, mut theirs) = UnixStream::pair().expect("pair");
        ours.set_nonblocking(true).expect("nonblocking");
        let mut queue = SendQueue::default();
        let mut expected = Vec::new();

        for (at, length) in [(0, MIB), (5000, 200_000), (MIB, MIB), (4096, 1)] {
            queue.push(b"head");
            queue.push_piped(pipes.fill(file.as_fd(), range(at, length)).expect("a pipe"));
            expected.extend_from_slice(b"head");
            expected.extend_from_slice(&bytes[at as usize..(at + length) as usize]);
        }
        assert_eq!((queue.bytes(), queue.held()), (expected.len(), expected.len()));
        let mut got = vec![0; expected.len()];
        for part in got.chunks_mut(100_000) {
            queue.write_to(ours.as_fd()).expect("writes");
            theirs.read_exact(part).expect("reads");
        }
        assert!(got == expected && queue.is_empty() && queue.held() == 0);
        assert_eq!(
            (pipes.empty.borrow().len(), pipes.count.get()),
            (4, 4),
            "the pipes are used again"
        );
        pipes.rest();
        assert_eq!((pipes.empty.borrow().len(), pipes.count.get()), (0, 0));
    }

    #[test]
    fn what_a_pipe_can_not_carry_is_left_to_others() {
        let pipes = Rc::<Pipes>::default();
        let (file, _) = file(2 * MIB);
        for (at, length) in [(100, MIB), (0, MIB + 1), (2 * MIB - 4096, 8192), (2 * MIB, 512)] {
            assert!(
                pipes.fill(file.as_fd(), range(at, length)).is_none(),
                "at={at} length={length}"
            );
        }
        let full: Vec<PipedData> =
            std::iter::from_fn(|| pipes.fill(file.as_fd(), range(0, MIB))).collect();
        assert!((1..=PIPES_MAX).contains(&full.len()), "count={}", full.len());
        drop(full);
        assert_eq!(
            (pipes.empty.borrow().len(), pipes.count.get()),
            (0, 0),
            "pipes with data are closed"
        );
        assert!(pipes.fill(file.as_fd(), range(0, MIB)).is_some());
    }
}
