//! The socket of a link with a ring. It carries frames in both directions, and descriptors of
//! shared memory from nebd.
//!
//! Used by the link's `ring`. What nebd sends is not trusted: every field is checked before it is
//! used. `bounded`: a read takes at most [`READ_BYTES`] and the descriptors of a few frames. Unsent
//! frames are limited by [`UNSENT_MAX`].

use super::ContractViolation;
use crate::link::memory_regions::REGIONS_MAX;
use spline_link::queue_loan::{LOAN_BYTES_MAX, QUEUE_FDS, QUEUES_MAX, QueueLoan};
use spline_link::shared_memory::SharedMemory;
use spline_link::{HEADER_BYTES, Header, LoanCounters, Message, fd_passing};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::task::{Context, Poll, ready};
use tokio::io::Interest;
use tokio::net::UnixStream;

/// Size of one read, bytes: more frames than usually arrive at once.
const READ_BYTES: usize = 4096;
/// Most bytes that wait for a nebd that does not read. Further frames are dropped: a nebd that has
/// not read thousands of them reads none.
const UNSENT_MAX: usize = 64 << 10;

/// Most bytes that are read before their frames are processed: enough to announce every region that
/// a link may have, and to lend every queue.
const UNREAD_MAX: usize =
    2 * REGIONS_MAX * HEADER_BYTES + QUEUES_MAX as usize * (HEADER_BYTES + LOAN_BYTES_MAX);

/// A message from nebd.
pub(super) enum Incoming {
    /// Requests may use this memory from now on.
    Region(u32, SharedMemory),
    /// Requests no longer use this memory.
    RegionGone(u32),
    /// nebd lends a queue.
    LendQueue(Box<QueueLoan>, [OwnedFd; QUEUE_FDS]),
    /// It wants this queue back.
    RecallQueue(u16),
    /// nebd ends, and gives the volume back.
    Detach,
    /// The socket was closed.
    Closed,
}

/// The socket, with its unprocessed input and unsent output.
pub(super) struct Control {
    stream: UnixStream,
    /// Bytes that were read but not processed.
    partial: Vec<u8>,
    /// Received descriptors whose frames are not processed yet.
    fds: VecDeque<OwnedFd>,
    out: Vec<u8>,
}

impl Control {
    pub(super) fn new(stream: UnixStream) -> Self {
        Self { stream, partial: Vec::new(), fds: VecDeque::new(), out: Vec::new() }
    }

    /// Resumes a socket, with the input that another process has read but not processed.
    pub(super) fn resuming(stream: UnixStream, partial: Vec<u8>, fds: Vec<OwnedFd>) -> Self {
        Self { partial, fds: fds.into(), ..Self::new(stream) }
    }

    /// Returns the socket, with the input that was read but not processed.
    pub(super) fn into_parts(self) -> io::Result<(OwnedFd, Vec<u8>, Vec<OwnedFd>)> {
        let stream = self.stream.into_std()?;
        Ok((stream.into(), self.partial, self.fds.into()))
    }

    /// Returns the next message from nebd. Progress is kept between polls.
    pub(super) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Incoming, ContractViolation>> {
        loop {
            if let Some((head, rest)) = self.partial.split_first_chunk::<HEADER_BYTES>() {
                let Header { message, payload } = Header::decode(head)?;
                // No other frame with a payload is allowed, so none is waited for.
                let payload = if message == Message::LendQueue { payload as usize } else { 0 };
                if let Some((payload, rest)) = rest.split_at_checked(payload) {
                    let payload = payload.to_vec();
                    self.partial = rest.to_vec();
                    return Poll::Ready(self.understand(message, &payload));
                }
            }
            match ready!(self.poll_read(cx))? {
                0 => return Poll::Ready(Ok(Incoming::Closed)),
                _ => continue,
            }
        }
    }

    fn understand(
        &mut self,
        message: Message,
        payload: &[u8],
    ) -> Result<Incoming, ContractViolation> {
        match message {
            Message::Region { number, offset, length } => {
                let file = self.descriptor(ContractViolation::Region(number))?;
                Ok(Incoming::Region(number, SharedMemory::map(file, offset, length)?))
            }
            Message::RegionGone { number } => Ok(Incoming::RegionGone(number)),
            Message::LendQueue => {
                let loan = Box::new(QueueLoan::decode(payload)?);
                let mut next = || self.descriptor(ContractViolation::Queue(loan.queue));
                let fds = [next()?, next()?, next()?];
                Ok(Incoming::LendQueue(loan, fds))
            }
            Message::RecallQueue { queue } => Ok(Incoming::RecallQueue(queue)),
            Message::Detach => Ok(Incoming::Detach),
            _ => Err(ContractViolation::Direction),
        }
    }

    /// The next descriptor. If it is missing, nebd has sent none, which is `violation`, or this
    /// process has reached its limit on open files.
    fn descriptor(&mut self, violation: ContractViolation) -> Result<OwnedFd, ContractViolation> {
        self.fds.pop_front().ok_or_else(|| {
            let spare = self.stream.as_fd().try_clone_to_owned();
            spare.map_or_else(ContractViolation::NoDescriptor, |_| violation)
        })
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.stream.poll_read_ready(cx))?;
            let Self { stream, partial, fds, .. } = self;
            match stream.try_io(Interest::READABLE, || read(stream, partial, fds)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return Poll::Ready(result),
            }
        }
    }

    /// Reads what is in the socket now, even if the runtime has not reported it yet.
    pub(super) fn read_now(&mut self) -> io::Result<()> {
        loop {
            if self.partial.len() > UNREAD_MAX {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "too many frames at once"));
            }
            match read(&self.stream, &mut self.partial, &mut self.fds) {
                // The next poll sees the end of the stream again.
                Ok(0) => return Ok(()),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Queues a frame.
    pub(super) fn push(&mut self, message: Message) {
        if self.out.len() < UNSENT_MAX {
            self.out.extend_from_slice(&Header::bare(message).encode());
        }
    }

    /// Queues a report of lent queues, unless many frames wait: reports must not crowd out the
    /// return of a queue. Returns whether it did.
    pub(super) fn push_counts(&mut self, counts: &LoanCounters) -> bool {
        let has_room = self.out.len() < UNSENT_MAX / 2;
        if has_room {
            let payload = counts.encode();
            self.out.extend(
                Header { message: Message::Counts, payload: payload.len() as u32 }.encode(),
            );
            self.out.extend(payload);
        }
        has_room
    }

    /// Returns whether everything that was queued is written.
    pub(super) fn is_flushed(&self) -> bool {
        self.out.is_empty()
    }

    /// Writes until everything is written.
    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.out.is_empty() {
            ready!(self.stream.poll_write_ready(cx))?;
            match self.stream.try_write(&self.out) {
                Ok(count) => drop(self.out.drain(..count)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => {
                    self.out.clear();
                    return Poll::Ready(Err(error));
                }
            }
        }
        Poll::Ready(Ok(()))
    }
}

fn read(
    stream: &UnixStream,
    partial: &mut Vec<u8>,
    fds: &mut VecDeque<OwnedFd>,
) -> io::Result<usize> {
    let mut bytes = [0; READ_BYTES];
    let mut came = Vec::new();
    let count = fd_passing::receive(stream.as_fd(), &mut bytes, &mut came)?;
    partial.extend_from_slice(&bytes[..count]);
    fds.extend(came);
    // A whole frame has at most one descriptor for each half of a header.
    if fds.len() > 2 * partial.len() / HEADER_BYTES + QUEUE_FDS {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "descriptors that belong to no frame",
        ));
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn frames_that_nobody_looks_at_are_not_read_without_limit() {
        let (ours, theirs) = UnixStream::pair().expect("a pair");
        let mut control = Control::new(ours);
        let frames = Header::bare(Message::RegionGone { number: 1 })
            .encode()
            .repeat(READ_BYTES / HEADER_BYTES);
        let mut sent = 0;
        let mut refused = None;
        // A socket holds less than all of it.
        while refused.is_none() && sent < 4 * UNREAD_MAX {
            while let Ok(count) = rustix::io::write(&theirs, &frames) {
                sent += count;
            }
            refused = control.read_now().err();
        }
        assert_eq!(refused.expect("is cut").kind(), io::ErrorKind::InvalidData);
        assert!(control.partial.len() <= UNREAD_MAX + READ_BYTES);
    }
}
