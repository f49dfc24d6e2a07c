//! A queue that a worker serves, and the descriptors that belong to it.
//!
//! Called by the worker. Must not know: requests.

use super::loan_policy::{LoanPolicy, Pace};
use crate::backend::link::{Link, LinkDown};
use crate::frontend::vhost::config_space::FLUSH;
use crate::frontend::vhost::mailbox::Doorbell;
use crate::frontend::vhost::ring_transport::RingTransport;
use crate::sys::poller::Poller;
use rustix::event::epoll::EventFlags;
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::io::Errno;
use spline_link::queue_loan::QueueLoan;
use spline_virtqueue::queue::QueueStart;
use spline_virtqueue::queue::{Queue, QueueError};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

/// How long a front-end may take to map a part of the guest's memory again after it has unmapped
/// it.
const REARRANGED_WITHIN: Duration = Duration::from_millis(100);

/// How far the flush is that a queue needs before it stops or pauses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LastFlush {
    /// Not begun.
    Due,
    /// In the in-flight table.
    PendingRequest,
    /// Ended, or not needed.
    Over,
}

/// The queue.
#[derive(Debug)]
pub(crate) struct ServedQueue {
    /// The rings.
    pub queue: Queue,
    enabled: bool,
    /// The queue was enabled at some time. Requests that an earlier process fetched are then
    /// executed, even if the queue is disabled before it stops.
    was_enabled: bool,
    /// Since when the next chain refers to memory that is not mapped; the front-end may be about to
    /// map it.
    pub outside_since: Option<Instant>,
    /// The queue is corrupt. Nothing is fetched from it until it is started anew.
    pub broken: bool,
    /// The queue stops once all fetched requests are answered.
    pub stopping: bool,
    /// The queue is being disabled. The chains before this available index are answered first.
    pub pausing: Option<u16>,
    /// The flush that follows those requests.
    pub last_flush: LastFlush,
    /// Writes must be durable when they are answered, because the driver has not accepted FLUSH.
    pub writethrough: bool,
    /// Whether the gateway has the queue.
    pub loan: LoanPolicy,
    /// Number of heads, next to be fetched, whose requests the gateway may have begun while it had
    /// the queue.
    pub returned: usize,
    kick: Option<OwnedFd>,
    call: Option<OwnedFd>,
    error: Option<OwnedFd>,
}

impl ServedQueue {
    /// Takes over a queue. Events of its kick descriptor carry `token`.
    ///
    /// # Errors
    /// If its record makes no sense, or the front-end passed something other than an eventfd.
    pub(crate) fn new(
        mut start: QueueStart,
        pace: Pace,
        poller: &Poller,
        token: u64,
    ) -> Result<Self, QueueError> {
        let mut served = Self {
            queue: Queue::start(&mut start)?,
            enabled: start.enabled,
            was_enabled: start.enabled,
            outside_since: None,
            broken: false,
            stopping: false,
            pausing: None,
            last_flush: LastFlush::Due,
            writethrough: start.features & FLUSH == 0,
            loan: LoanPolicy::new(pace, Instant::now()),
            returned: 0,
            kick: None,
            call: None,
            error: None,
        };
        served.set(Doorbell::Call, start.call, poller, token)?;
        served.set(Doorbell::Error, start.error, poller, token)?;
        served.set(Doorbell::Kick, start.kick, poller, token)?;
        // A killed process may have shown answers to the guest without notifying it. The event
        // index would then suppress the next notification too. A superfluous notification is
        // harmless.
        served.call();
        Ok(served)
    }

    /// Uses another descriptor.
    ///
    /// # Errors
    /// If it cannot be used because the front-end passed something other than an eventfd.
    pub(crate) fn set(
        &mut self,
        doorbell: Doorbell,
        fd: Option<OwnedFd>,
        poller: &Poller,
        token: u64,
    ) -> Result<(), QueueError> {
        let unusable = |error: io::Error| QueueError::Doorbell(error.to_string());
        if let Some(fd) = &fd {
            // Neither reading nor writing the descriptor may block, because that would hold up the
            // other queues.
            let flags = fcntl_getfl(fd).map_err(|error| unusable(error.into()))?;
            fcntl_setfl(fd, flags | OFlags::NONBLOCK).map_err(|error| unusable(error.into()))?;
        }

        match doorbell {
            Doorbell::Kick => {
                if let Some(fd) = &fd {
                    poller.add(fd.as_fd(), token, EventFlags::IN).map_err(unusable)?;
                }
                if let Some(old) = std::mem::replace(&mut self.kick, fd) {
                    // Closing the descriptor would not remove it from epoll, because the front-end
                    // holds it too.
                    poller.remove(old.as_fd());
                }
            }
            Doorbell::Call => {
                self.call = fd;
                // Answers shown while the descriptor was being replaced may not have been notified.
                self.call();
            }
            Doorbell::Error => self.error = fd,
        }
        Ok(())
    }

    /// Enables or disables the queue (VHOST_USER_SET_VRING_ENABLE). Returns false if that is done
    /// only after a pause has ended.
    ///
    /// cloud-hypervisor migrates without stopping its queues. It disables them, and the destination
    /// continues at the available index. So whatever the guest has offered must be answered here,
    /// also if it was not fetched yet.
    pub(crate) fn enable(&mut self, enabled: bool) -> bool {
        let pauses = self.enabled && !enabled && self.pausing.is_none();
        if pauses {
            self.pausing = Some(self.queue.available());
        }
        self.enabled = enabled;
        self.was_enabled |= enabled;
        !pauses
    }

    /// Whether a chain that was offered before the pause is still to be fetched.
    fn has_offered(&self) -> bool {
        let is_left = |end| {
            self.queue.orphans() > 0
                || (self.queue.next_available() != end && self.queue.has_work())
        };
        !self.broken && !self.stopping && self.pausing.is_some_and(is_left)
    }

    /// Whether the queue has no descriptor for notifications and must be polled.
    pub(crate) fn has_no_kick(&self) -> bool {
        self.kick.is_none()
    }

    /// Whether chains may be fetched now.
    pub(crate) fn is_open(&self) -> bool {
        // Requests that an earlier process fetched must be answered before the queue may stop.
        let left = self.stopping && self.was_enabled && self.queue.orphans() > 0;
        let is_wanted = left || (self.enabled && !self.stopping) || self.has_offered();
        !self.broken && is_wanted && self.loan.is_own()
    }

    /// Whether looking for chains is worth while: the next one does not wait for memory.
    pub(crate) fn can_fetch(&self) -> bool {
        self.is_open() && self.outside_since.is_none()
    }

    /// Whether it was told to stop or pause, and has no unanswered request left.
    pub(crate) fn is_drained(&self) -> bool {
        let nothing_left = self.queue.orphans() == 0 || self.broken || !self.was_enabled;
        (self.stopping || self.pausing.is_some())
            && self.queue.open() == 0
            && nothing_left
            && !self.has_offered()
    }

    /// As [`LoanPolicy::wants_loan`], for a queue that is in its usual state.
    pub(crate) fn wants_loan(&mut self, is_possible: impl FnOnce() -> bool, now: Instant) -> bool {
        let memory = self.queue.memory();
        let is_usual = || {
            self.enabled
                && !(self.broken || self.stopping || self.pausing.is_some())
                && self.queue.orphans() == 0
                && self.outside_since.is_none()
                && self.kick.is_some()
                && self.call.is_some()
                && !memory.is_logged()
                && !memory.is_damaged()
        };
        self.loan.wants_loan(|| is_usual() && is_possible(), now)
    }

    /// Lends a settled queue, or else gives the attempt up.
    ///
    /// # Errors
    /// The link ended; the caller calls [`Link::fail`].
    pub(crate) fn lend(
        &mut self,
        number: u16,
        ring: &mut RingTransport,
        link: &Link,
        poller: &Poller,
        now: Instant,
    ) -> Result<(), LinkDown> {
        let queue = &mut self.queue;
        let (size, features, rings) = (queue.size(), queue.features(), queue.addresses());
        let regions = ring.regions_of(queue.memory());
        let (Ok(record), Some(kick), Some(call)) = (queue.record_place(), &self.kick, &self.call)
        else {
            self.loan.resume(now);
            return Ok(());
        };

        let loan = QueueLoan {
            queue: number,
            size,
            record_size: record.size,
            writethrough: self.writethrough,
            features,
            rings,
            record_offset: record.offset,
            regions,
        };
        let sent = ring.lend(link, &loan, [record.file, kick.as_fd(), call.as_fd()]);
        if matches!(sent, Ok(true)) {
            // Nobody reads the kick now, so epoll would report it for ever.
            poller.remove(kick.as_fd());
            self.loan.note_loan(now);
        } else {
            self.loan.resume(now);
        }
        sent.map(drop)
    }

    /// Continues a queue that the gateway no longer serves, as after a crash.
    ///
    /// # Errors
    /// As [`ServedQueue::new`].
    pub(crate) fn take_back(
        &mut self,
        has_kept: bool,
        poller: &Poller,
        token: u64,
        now: Instant,
    ) -> Result<(), QueueError> {
        self.loan.resume(now);
        let kick = self.kick.take();
        self.set(Doorbell::Kick, kick, poller, token)?;

        self.queue.resume()?;
        self.returned = if has_kept { self.queue.orphans() } else { 0 };
        // As at a start.
        self.call();
        Ok(())
    }

    /// Takes the guest's notification.
    ///
    /// # Errors
    /// If the descriptor is not an eventfd.
    pub(crate) fn kicked(&mut self) -> io::Result<()> {
        let Some(kick) = &self.kick else { return Ok(()) };
        let mut count = [0; 8];
        match rustix::io::read(kick, &mut count) {
            Ok(8) | Err(Errno::AGAIN | Errno::INTR) => Ok(()),
            Ok(_) => Err(io::ErrorKind::InvalidData.into()),
            Err(error) => Err(error.into()),
        }
    }

    /// Whether to try a chain again that refers to memory which is not mapped. A front-end that
    /// rearranges the guest's memory unmaps a part before it maps it again.
    pub(crate) fn may_come(&mut self, now: Instant) -> bool {
        now.saturating_duration_since(*self.outside_since.get_or_insert(now)) < REARRANGED_WITHIN
    }

    /// Shows answers to the guest, and notifies it if it asked for that.
    pub(crate) fn publish(&mut self) {
        if self.queue.publish() {
            self.call();
        }
    }

    fn call(&self) {
        if let Some(call) = &self.call {
            // A full counter has notified already. Any other error harms only the front-end that
            // passed the descriptor.
            let _ = rustix::io::write(call, &1u64.to_ne_bytes());
        }
    }

    /// Stops fetching from the queue and tells the front-end.
    pub(crate) fn break_down(&mut self) {
        self.broken = true;
        if let Some(error) = &self.error {
            let _ = rustix::io::write(error, &1u64.to_ne_bytes());
        }
    }

    /// Ends it: its kicks wake the worker no more.
    pub(crate) fn end(mut self, poller: &Poller) {
        if let Some(kick) = self.kick.take() {
            poller.remove(kick.as_fd());
        }
    }
}
