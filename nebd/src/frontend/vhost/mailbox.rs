//! Orders from control to workers, reports from workers to control, and the mailboxes that carry
//! both.
//!
//! Used by `control`, `device` and `worker`. Each order is answered by exactly one
//! [`Report::Executed`].

use rustix::event::EventfdFlags;
use spline_link::{Accepted, Hello};
use spline_types::lock::Mutex;
use spline_virtqueue::memory::GuestMemory;
use spline_virtqueue::queue::QueueError;
use spline_virtqueue::queue::{QueueStart, Rings};
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

/// The purpose of a queue's descriptor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Doorbell {
    /// The guest notifies the device.
    Kick,
    /// The device notifies the guest.
    Call,
    /// The device tells the front-end of a corrupt queue.
    Error,
}

/// An order from control to a worker.
#[derive(Debug)]
pub enum Order {
    /// Serve a queue.
    Start(Box<QueueStart>),
    /// Fetch nothing more from a queue. Executed once all fetched requests are answered; the
    /// report has the next available index.
    Stop {
        /// The queue.
        queue: u16,
    },
    /// A queue has another descriptor, or none.
    Doorbell {
        /// The queue.
        queue: u16,
        /// What for.
        doorbell: Doorbell,
        /// The descriptor.
        fd: Option<OwnedFd>,
    },
    /// Start or pause serving a queue. A pause is executed once all chains that were offered
    /// before it are answered and flushed.
    Enable {
        /// The queue.
        queue: u16,
        /// Which of them.
        enabled: bool,
    },
    /// The guest's memory has changed, and the worker's queues are now here.
    Memory {
        /// All of it.
        memory: Arc<GuestMemory>,
        /// The worker's running queues.
        rings: Vec<(u16, Rings)>,
    },
    /// The front-end has disconnected or reset the device. Queues end at once, and answers to their
    /// requests are dropped. Executed once no request is left.
    Abandon,
    /// Open the volume with this hello, as another worker has.
    Join(Box<Hello>),
    /// End. Not answered.
    End,
}

/// A report from a worker to control.
#[derive(Debug)]
pub enum Report {
    /// A gateway serves the volume, for the first time or again.
    Accepted(Box<Accepted>),
    /// The volume has a new size, bytes.
    Resized {
        /// Bytes.
        size: u64,
    },
    /// An order was executed.
    Executed {
        /// Who.
        worker: usize,
        /// What.
        done: Done,
    },
    /// A queue is corrupt, and is not served until it is reset.
    Broken {
        /// The queue.
        queue: u16,
        /// Why.
        why: QueueError,
    },
    /// Another gateway has taken the volume. Every request fails from now on.
    Lost,
    /// Whether the guest now waits for the gateway.
    Waits {
        /// Whose queues.
        worker: usize,
        /// Whether it does.
        waits: bool,
    },
    /// The worker has ended, with an error unless it was told to end.
    Ended(anyhow::Result<()>),
}

/// The order that was executed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Done {
    /// [`Order::Start`].
    Started {
        /// The queue.
        queue: u16,
    },
    /// [`Order::Stop`].
    Stopped {
        /// The queue.
        queue: u16,
        /// The index that would be fetched next.
        next_available: u16,
    },
    /// [`Order::Abandon`]: no request of the old connection is left.
    Abandoned,
    /// Any other.
    Other,
}

/// A queue of messages to one thread. A descriptor wakes the thread.
#[derive(Debug)]
pub struct Mailbox<T> {
    letters: Mutex<VecDeque<T>>,
    doorbell: OwnedFd,
}

impl<T> Mailbox<T> {
    /// An empty one.
    ///
    /// # Errors
    /// If there is no descriptor left.
    pub fn new() -> io::Result<Self> {
        let doorbell = rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Self { letters: Mutex::default(), doorbell })
    }

    /// Adds a message and wakes the reader. Bounded by the orders that control waits for: a few for
    /// each queue.
    pub fn put(&self, letter: T) {
        self.letters.lock().push_back(letter);
        // Writing fails only if the counter is full; then the reader is awake already.
        let _ = rustix::io::write(&self.doorbell, &1u64.to_ne_bytes());
    }

    /// Removes and returns all messages.
    pub fn take(&self) -> VecDeque<T> {
        let mut count = [0; 8];
        // EAGAIN means that no message has come since the last call.
        let _ = rustix::io::read(&self.doorbell, &mut count);
        std::mem::take(&mut self.letters.lock())
    }

    /// Readable when there is a message.
    pub fn doorbell(&self) -> BorrowedFd<'_> {
        self.doorbell.as_fd()
    }
}
