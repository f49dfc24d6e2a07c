//! Frames over a link's socket, and a link's ring: the part that NBD clients'
//! requests and guests' requests share.
//!
//! Used by `stream::ring_transport`, `vhost::ring_transport` and [`lent_file`](super::lent_file).
//! Must not know: requests and their data.

use super::{Link, LinkDown, not_ours};
use crate::sys::poller::Poller;
use crate::sys::socket::{READS_PER_ITERATION, Received, read_after};
use rustix::event::epoll::EventFlags;
use spline_link::ring::NebdRing;
use spline_link::{HEADER_BYTES, Header, LoanCounters, Message, fd_passing};
use spline_types::Epoch;
use std::io;
use std::os::fd::BorrowedFd;
use std::time::Instant;

/// Frames to and from a link's socket.
#[derive(Debug)]
pub struct Frames {
    /// An incomplete header, or the bytes that followed the welcome.
    partial: Vec<u8>,
    /// The socket had no room for a frame. It is watched until it has.
    pub full: bool,
}

/// A ring, and the frames of the same link.
#[derive(Debug)]
pub struct LinkRing {
    /// Requests and completions.
    pub ring: Box<NebdRing>,
    /// What the socket carries.
    pub frames: Frames,
    doorbells_told: u64,
}

/// What the socket had.
pub enum Frame {
    /// A frame.
    Said(Message),
    /// What the gateway has done with lent queues.
    Counts(Box<LoanCounters>),
    /// Nothing more for now.
    Nothing,
    /// Its end.
    Closed,
}

/// A frame that concerns the requests in a ring. The gateway may have written completions before it
/// sent the frame.
pub enum News {
    /// The volume has a new size, bytes.
    Resized(u64),
    /// Another gateway process has taken the link over, with a session of this epoch. Withdrawn
    /// requests must be sent again.
    Renewed(Epoch),
    /// The link has ended. Completions in the ring still count: these requests must not be
    /// executed again.
    Ended(LinkDown),
    /// Only for a link that lends queues.
    Queues(QueueNews),
}

/// What the gateway says about lent queues.
pub enum QueueNews {
    /// It takes queues.
    Wanted,
    /// It has returned one.
    Returned {
        /// Which.
        queue: u16,
        /// Whether it still executes requests of the queue, or has their results.
        has_kept: bool,
    },
    /// What it has done with them since its last report.
    Counts(Box<LoanCounters>),
}

impl LinkRing {
    /// For a link that has just come up. `left_over` is what followed the welcome; events of the
    /// ring's doorbell carry `token`.
    ///
    /// # Errors
    /// Those of epoll_ctl.
    pub fn new(
        ring: Box<NebdRing>,
        left_over: Vec<u8>,
        poller: &Poller,
        token: u64,
    ) -> io::Result<Self> {
        // Edge-triggered, because the doorbell is rarely emptied. The end of a gateway that has
        // exited is reported once.
        poller.add(ring.doorbell(), token, EventFlags::IN | EventFlags::ET)?;
        Ok(Self { ring, frames: Frames::new(left_over), doorbells_told: 0 })
    }

    /// Stops watching the doorbell.
    pub fn close(&self, poller: &Poller) {
        poller.remove(self.ring.doorbell());
    }

    /// The next news from the socket; `None` if there is nothing more for now. `reads` counts the
    /// reads of an iteration.
    ///
    /// # Errors
    /// The link ended; the caller calls [`Link::fail`].
    pub fn next_news(
        &mut self,
        link: &mut Link,
        scratch: &mut [u8],
        now: Instant,
        reads: &mut usize,
    ) -> Result<Option<News>, LinkDown> {
        loop {
            let message = match self.frames.next_frame(link, scratch, reads)? {
                Frame::Said(message) => message,
                Frame::Counts(counts) => return Ok(Some(News::Queues(QueueNews::Counts(counts)))),
                Frame::Nothing => return Ok(None),
                Frame::Closed => return Ok(Some(News::Ended(LinkDown::Closed))),
            };
            match message {
                Message::Leaving => link.gateway_leaves(now),
                Message::Resized { size } => return Ok(Some(News::Resized(size))),
                Message::Renewed { epoch } => return Ok(Some(News::Renewed(epoch))),
                Message::Lost => return Ok(Some(News::Ended(LinkDown::Lost))),
                Message::QueuesWanted => return Ok(Some(News::Queues(QueueNews::Wanted))),
                Message::QueueReturned { queue, kept } => {
                    return Ok(Some(News::Queues(QueueNews::Returned {
                        queue,
                        has_kept: kept > 0,
                    })));
                }
                other => return Err(not_ours(&other)),
            }
        }
    }

    /// How many times the gateway had to be woken since the last call.
    pub fn new_doorbells(&mut self) -> u64 {
        let doorbells = self.ring.doorbells();
        doorbells - std::mem::replace(&mut self.doorbells_told, doorbells)
    }

    /// Whether a completion has come.
    pub fn has_answers(&mut self) -> bool {
        // True if the ring is corrupt: taking the completion reports the error.
        self.ring.look().unwrap_or(true)
    }

    /// Announces that the thread is about to sleep. Returns false if a completion has come and it
    /// must not.
    pub fn sleep(&mut self) -> bool {
        // As above.
        self.ring.sleep().unwrap_or(false)
    }
}

impl Frames {
    /// For a link that has just come up. `left_over` is what followed the welcome.
    pub fn new(left_over: Vec<u8>) -> Self {
        Self { partial: left_over, full: false }
    }

    /// Sends frames with their descriptors, all or none. Returns false if the socket has no room.
    ///
    /// # Errors
    /// Those of the socket.
    pub fn tell(
        &mut self,
        link: &Link,
        frames: &[u8],
        fds: &[BorrowedFd<'_>],
    ) -> Result<bool, LinkDown> {
        let Some(socket) = link.socket() else { return Ok(false) };
        loop {
            match fd_passing::send(socket, frames, fds) {
                // A unix socket accepts a message of this size whole or not at all.
                Ok(count) if count == frames.len() => return Ok(true),
                Ok(_) => return Err(io::Error::from(io::ErrorKind::WriteZero).into()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.full = true;
                    return Ok(false);
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// The next frame. At most [`READS_PER_ITERATION`] reads are made in an iteration; `reads`
    /// counts them.
    ///
    /// # Errors
    /// Those of the socket, or if the bytes are not a frame.
    pub fn next_frame(
        &mut self,
        link: &Link,
        scratch: &mut [u8],
        reads: &mut usize,
    ) -> Result<Frame, LinkDown> {
        loop {
            if let Some((head, rest)) = self.partial.split_first_chunk::<HEADER_BYTES>() {
                let Header { message, payload } = Header::decode(head)?;
                if message != Message::Counts {
                    self.partial = rest.to_vec();
                    return Ok(Frame::Said(message));
                }
                if let Some((counts, rest)) = rest.split_at_checked(payload as usize) {
                    let counts = Box::new(LoanCounters::decode(counts)?);
                    self.partial = rest.to_vec();
                    return Ok(Frame::Counts(counts));
                }
            }
            let Some(socket) = link.socket().filter(|_| *reads < READS_PER_ITERATION) else {
                return Ok(Frame::Nothing);
            };
            *reads += 1;
            match read_after(socket, &mut self.partial, scratch)? {
                Received::Bytes { count, .. } => self.partial.extend_from_slice(&scratch[..count]),
                Received::Nothing => return Ok(Frame::Nothing),
                Received::Closed => return Ok(Frame::Closed),
            }
        }
    }
}
