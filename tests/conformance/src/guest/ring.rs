//! The driver's side of a split virtqueue (virtio 1.2, 2.7). Tests can write every word of it.

use super::PATIENCE;
use super::memory::{GUEST, Memory};
use anyhow::{Context, ensure};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use std::os::fd::{AsFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd};
use std::time::{Duration, Instant};
use vmm_sys_util::eventfd::EventFd;

/// The chain continues at `next`.
pub const NEXT: u16 = 1;
/// The device writes this buffer.
pub const WRITE: u16 = 2;
/// The buffer contains a table of descriptors.
pub const INDIRECT: u16 = 4;
/// Distance between the memory of two queues.
const EACH: u64 = 128 << 10;

/// A descriptor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Desc {
    /// Guest address.
    pub address: u64,
    /// Bytes.
    pub length: u32,
    /// [`NEXT`], [`WRITE`], [`INDIRECT`].
    pub flags: u16,
    /// Next descriptor of the chain.
    pub next: u16,
}

impl Desc {
    /// Its representation in memory.
    pub fn bytes(&self) -> Vec<u8> {
        let mut bytes = self.address.to_le_bytes().to_vec();
        bytes.extend(self.length.to_le_bytes());
        bytes.extend(self.flags.to_le_bytes());
        bytes.extend(self.next.to_le_bytes());
        bytes
    }
}

/// An eventfd that guest and device share.
#[derive(Debug)]
pub struct Doorbell(OwnedFd);

impl Doorbell {
    /// A new one.
    ///
    /// # Errors
    /// Those of the system.
    pub fn new() -> anyhow::Result<Self> {
        Ok(Self(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?))
    }

    /// In the type of the `vhost` crate.
    ///
    /// # Errors
    /// Those of the system.
    pub fn shared(&self) -> anyhow::Result<EventFd> {
        let own = self.0.try_clone()?.into_raw_fd();
        // SAFETY: the descriptor was just created, and nothing else closes it.
        Ok(unsafe { EventFd::from_raw_fd(own) })
    }

    /// Its descriptor.
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    /// Notifies the other side.
    ///
    /// # Errors
    /// Those of the system.
    pub fn ring(&self) -> anyhow::Result<()> {
        rustix::io::write(&self.0, &1u64.to_ne_bytes())?;
        Ok(())
    }

    /// Whether there is a notification that was not read yet.
    ///
    /// # Errors
    /// Those of the system.
    pub fn is_rung(&self) -> anyhow::Result<bool> {
        let mut fds = [PollFd::new(&self.0, PollFlags::IN)];
        Ok(poll(&mut fds, Some(&Timespec::default()))? == 1)
    }

    /// Waits for a notification and reads it.
    ///
    /// # Errors
    /// If there is none.
    pub fn wait(&self, limit: Duration) -> anyhow::Result<()> {
        let mut fds = [PollFd::new(&self.0, PollFlags::IN)];
        ensure!(poll(&mut fds, Some(&limit.try_into()?))? == 1, "waited in vain: limit={limit:?}");
        rustix::io::read(&self.0, &mut [0; 8])?;
        Ok(())
    }
}

/// A virtqueue.
#[derive(Debug)]
pub struct Ring {
    /// Its number.
    pub queue: u16,
    /// Descriptors.
    pub size: u16,
    /// Guest address of the descriptor table.
    pub descriptors: u64,
    /// Guest address of the available ring.
    pub available: u64,
    /// Guest address of the used ring.
    pub used: u64,
    /// Number of chains that were offered.
    pub offered: u16,
    /// Number of used entries that were read.
    pub seen: u16,
    next_descriptor: u16,
    /// Notifies the device.
    pub kick: Doorbell,
    /// Notifies the guest.
    pub call: Doorbell,
    /// Notifies the front-end that the queue is broken.
    pub error: Doorbell,
}

impl Ring {
    /// A new queue.
    ///
    /// # Errors
    /// Those of the system.
    pub fn new(queue: u16, size: u16) -> anyhow::Result<Self> {
        let base = GUEST + u64::from(queue) * EACH;
        Ok(Self {
            queue,
            size,
            descriptors: base,
            available: base + (32 << 10),
            used: base + (64 << 10),
            offered: 0,
            seen: 0,
            next_descriptor: 0,
            kick: Doorbell::new()?,
            call: Doorbell::new()?,
            error: Doorbell::new()?,
        })
    }

    /// Fills its memory with zeros.
    ///
    /// # Errors
    /// Those of the system.
    pub fn clear(&self, memory: &Memory) -> anyhow::Result<()> {
        memory.write(self.descriptors, &vec![0; EACH as usize])
    }

    /// Writes a descriptor to the table.
    ///
    /// # Errors
    /// Those of the system.
    pub fn set(&self, memory: &Memory, at: u16, desc: Desc) -> anyhow::Result<()> {
        memory.write(self.descriptors + 16 * u64::from(at), &desc.bytes())
    }

    /// Writes descriptors as one chain, to the entries that were unused for longest. Returns the
    /// first entry.
    ///
    /// # Errors
    /// If the table has fewer entries.
    pub fn chain(&mut self, memory: &Memory, parts: &[Desc]) -> anyhow::Result<u16> {
        ensure!(
            parts.len() <= usize::from(self.size),
            "longer than the queue: descriptors={}",
            parts.len()
        );
        let head = self.next_descriptor;
        for (at, part) in parts.iter().enumerate() {
            let next = (self.next_descriptor + 1) % self.size;
            let last = at + 1 == parts.len();
            let flags = part.flags | if last { 0 } else { NEXT };
            self.set(memory, self.next_descriptor, Desc { flags, next, ..*part })?;
            self.next_descriptor = next;
        }
        Ok(head)
    }

    /// Offers a chain without notifying the device.
    ///
    /// # Errors
    /// Those of the system.
    pub fn offer(&mut self, memory: &Memory, head: u16) -> anyhow::Result<()> {
        memory.write(
            self.available + 4 + 2 * u64::from(self.offered % self.size),
            &head.to_le_bytes(),
        )?;
        self.offered = self.offered.wrapping_add(1);
        memory.write(self.available + 2, &self.offered.to_le_bytes())
    }

    /// Number of used entries that were not read yet.
    ///
    /// # Errors
    /// Those of the system.
    pub fn unseen(&self, memory: &Memory) -> anyhow::Result<u16> {
        Ok(memory.u16(self.used + 2)?.wrapping_sub(self.seen))
    }

    /// The next used entry: its head and the number of bytes written.
    ///
    /// # Errors
    /// If there is none.
    pub fn used(&mut self, memory: &Memory) -> anyhow::Result<(u32, u32)> {
        let deadline = Instant::now() + PATIENCE;
        while self.unseen(memory)? == 0 {
            let left = deadline.checked_duration_since(Instant::now()).context("no answer came")?;
            let _ = self.call.wait(left);
        }
        let entry = memory.read(self.used + 4 + 8 * u64::from(self.seen % self.size), 8)?;
        self.seen = self.seen.wrapping_add(1);
        let word = |at: usize| {
            u32::from_le_bytes([entry[at], entry[at + 1], entry[at + 2], entry[at + 3]])
        };
        Ok((word(0), word(4)))
    }
}
