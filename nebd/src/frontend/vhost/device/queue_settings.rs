//! What a front-end has set for one queue.
//!
//! Owned by `device`. Must not know: other queues.

use super::Refusal;
use crate::frontend::vhost::config_space;
use crate::frontend::vhost::mailbox::{Doorbell, Order};
use crate::frontend::vhost::message::QueueAddresses;
use spline_virtqueue::inflight_record::QueueRecord;
use spline_virtqueue::memory::GuestMemory;
use spline_virtqueue::queue::find_rings;
use spline_virtqueue::queue::{QueueStart, Rings};
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// The state of the queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Phase {
    /// Nobody.
    #[default]
    Stopped,
    /// To be started once no worker has requests of an abandoned connection.
    Held,
    /// A worker.
    Running,
    /// A worker is answering the fetched requests before it stops the queue.
    Stopping,
}

/// One queue. The worker owns the kick of a running queue, and copies of the other descriptors.
#[derive(Debug, Default)]
pub(crate) struct QueueState {
    /// Number of descriptors, a power of two.
    pub size: Option<u16>,
    /// Where its rings are.
    pub addresses: Option<QueueAddresses>,
    /// The index at which it starts to fetch.
    pub next_available: u16,
    /// Set by SET_VRING_ENABLE.
    pub enabled: bool,
    /// Who has it.
    pub phase: Phase,
    /// Its rings, unless it is stopped. A front-end that rearranges its memory may remove a region
    /// before it adds it again. So the old rings are kept until they are found in the new memory.
    pub rings: Option<Rings>,
    /// Readable when the guest has work.
    pub kick: Option<OwnedFd>,
    /// Notifies the guest.
    pub call: Option<OwnedFd>,
    /// Tells the front-end that the queue is broken.
    pub error: Option<OwnedFd>,
}

impl QueueState {
    /// The descriptor for one purpose.
    pub(crate) fn doorbell(&mut self, doorbell: Doorbell) -> &mut Option<OwnedFd> {
        match doorbell {
            Doorbell::Kick => &mut self.kick,
            Doorbell::Call => &mut self.call,
            Doorbell::Error => &mut self.error,
        }
    }

    /// Finds its rings in `memory`.
    ///
    /// # Errors
    /// If their addresses were not set, or are not in the memory.
    pub(crate) fn find(&self, memory: &Arc<GuestMemory>) -> Result<Rings, Refusal> {
        let size = self.size.ok_or(Refusal::Early("size"))?;
        let at = self.addresses.ok_or(Refusal::Early("addresses"))?;
        if memory.regions().len() == 0 {
            return Err(Refusal::Early("memory"));
        }
        Ok(find_rings(memory, size, (at.descriptors, at.available, at.used), at.used_log)?)
    }

    /// The order to start it with these `rings`. Without protocol features the front-end cannot
    /// enable queues, so the queue is enabled at once.
    pub(super) fn start(
        &mut self,
        queue: u16,
        memory: Arc<GuestMemory>,
        rings: Rings,
        record: Option<QueueRecord>,
        features: u64,
    ) -> Order {
        self.phase = Phase::Running;
        Order::Start(Box::new(QueueStart {
            queue,
            size: self.size.unwrap_or_default(),
            memory,
            rings,
            next_available: self.next_available,
            features,
            enabled: self.enabled || features & config_space::PROTOCOL == 0,
            kick: self.kick.take(),
            call: duplicate(&mut self.call),
            error: duplicate(&mut self.error),
            record,
        }))
    }
}

/// A copy of a descriptor for the worker. The queue keeps the original for its next start, because
/// the front-end may send it only once. If no copy can be made, the worker gets the original.
pub(super) fn duplicate(fd: &mut Option<OwnedFd>) -> Option<OwnedFd> {
    match fd.as_ref().map(OwnedFd::try_clone) {
        Some(Ok(copy)) => Some(copy),
        _ => fd.take(),
    }
}
