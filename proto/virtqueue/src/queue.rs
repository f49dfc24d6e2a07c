//! One split virtqueue (virtio 1.2, 2.7): fetches chains of descriptors, writes used entries, and
//! handles notifications.
//!
//! Called by the thread that owns the queue. Must not know: what the buffers mean, sockets.
//! `guest_cannot_crash_us`: every word of the rings is copied once into private memory, then
//! checked, then used. If the rings are corrupt, an error is returned and only this queue ends.
//! `complete_once`: a head is used once for each time it was fetched.

use super::inflight_record::{InflightError, QueueRecord, RecordError, RecordPlace, Recovered};
use super::memory::{GuestMemory, OutsideMemory, Ring, Segment};
use crate::QUEUE_SIZE_MAX;
use spline_link::queue_loan::RingAddresses;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use thiserror::Error;
use virtio_bindings::virtio_ring;

/// A descriptor may point to a table of others.
pub const FEATURE_INDIRECT: u64 = 1 << virtio_ring::VIRTIO_RING_F_INDIRECT_DESC;
/// Each side says at which index it wants a notification.
pub const FEATURE_EVENT_INDEX: u64 = 1 << virtio_ring::VIRTIO_RING_F_EVENT_IDX;
/// Most descriptors of an indirect table: as many as the largest queue has.
const INDIRECT_MAX: usize = QUEUE_SIZE_MAX as usize;
/// Bytes of a descriptor (virtio 1.2, 2.7.5).
const DESCRIPTOR_BYTES: usize = 16;

const FLAG_NEXT: u16 = virtio_ring::VRING_DESC_F_NEXT as u16;
const FLAG_WRITE: u16 = virtio_ring::VRING_DESC_F_WRITE as u16;
const FLAG_INDIRECT: u16 = virtio_ring::VRING_DESC_F_INDIRECT as u16;
const NO_INTERRUPT: u16 = virtio_ring::VRING_AVAIL_F_NO_INTERRUPT as u16;
const NO_NOTIFY: u16 = virtio_ring::VRING_USED_F_NO_NOTIFY as u16;

/// Bytes of a queue's three parts: descriptor table, available ring and used ring, including the
/// event words.
pub const fn ring_bytes(size: u16) -> (u64, u64, u64) {
    let size = size as u64;
    (16 * size, 6 + 2 * size, 6 + 8 * size)
}

/// Why a queue is corrupt. The guest's chain cannot be answered, and the guest must reset the
/// queue.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum QueueError {
    /// The available index is further ahead than the queue is long.
    #[error("available index is ahead of the queue: available={available} next={next} size={size}")]
    AvailableIndex {
        /// The index that the guest wrote.
        available: u16,
        /// The index that would be fetched next.
        next: u16,
        /// The queue's size.
        size: u16,
    },
    /// A head that is not a descriptor's number.
    #[error("available ring names a descriptor that does not exist: head={head} size={size}")]
    Head {
        /// The head that the guest wrote.
        head: u16,
        /// The queue's size.
        size: u16,
    },
    /// A head that is not answered yet.
    #[error("available ring names a descriptor that is in use: head={0}")]
    HeadInUse(u16),
    /// A chain that continues at a descriptor that does not exist.
    #[error("chain continues at a descriptor that does not exist: next={next} size={size}")]
    Next {
        /// The number that the guest wrote.
        next: u16,
        /// Number of descriptors in the table.
        size: usize,
    },
    /// A chain that is longer than its table, so it must loop.
    #[error("chain has more descriptors than its table: head={0}")]
    Loop(u16),
    /// A device-readable descriptor after a device-writable one.
    #[error("chain has a readable descriptor after a writable one: head={0}")]
    Order(u16),
    /// An indirect table inside another one, or before other descriptors, or without the feature.
    #[error("indirect descriptor is not allowed here: head={0}")]
    Indirect(u16),
    /// An indirect table of an impossible size.
    #[error("indirect table has a wrong size: bytes={0}")]
    IndirectSize(u32),
    /// A buffer outside the guest's memory.
    #[error(transparent)]
    Outside(#[from] OutsideMemory),
    /// No room for the header, or none for the status byte.
    #[error(
        "chain has no room for a header and a status: head={head} readable={readable} \
         writable={writable}"
    )]
    Framing {
        /// The chain.
        head: u16,
        /// Device-readable bytes.
        readable: u64,
        /// Device-writable bytes.
        writable: u64,
    },
    /// Memory of the queue has vanished.
    #[error("guest memory was truncated by the front-end")]
    Truncated,
    /// The record that an earlier process left cannot be used.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// A descriptor that is not an eventfd.
    #[error("front-end passed an unusable descriptor: error={0}")]
    Doorbell(String),
}

/// A chain of descriptors, copied so that the guest cannot change it. Reused for each fetch.
#[derive(Clone, Debug, Default)]
pub struct Chain {
    /// Its first descriptor, by which the used ring names the chain.
    pub head: u16,
    /// Buffers with data from the guest, in order.
    pub readable: Vec<Segment>,
    /// Buffers for data to the guest, in order.
    pub writable: Vec<Segment>,
    /// Bytes of `readable`.
    pub readable_bytes: u64,
    /// Bytes of `writable`.
    pub writable_bytes: u64,
}

#[derive(Clone, Copy)]
struct Descriptor {
    address: u64,
    length: u32,
    flags: u16,
    next: u16,
}

impl Descriptor {
    fn parse(bytes: &[u8; DESCRIPTOR_BYTES]) -> Self {
        let [a0, a1, a2, a3, a4, a5, a6, a7, l0, l1, l2, l3, f0, f1, n0, n1] = *bytes;
        Self {
            address: u64::from_le_bytes([a0, a1, a2, a3, a4, a5, a6, a7]),
            length: u32::from_le_bytes([l0, l1, l2, l3]),
            flags: u16::from_le_bytes([f0, f1]),
            next: u16::from_le_bytes([n0, n1]),
        }
    }

    fn has(&self, flag: u16) -> bool {
        self.flags & flag != 0
    }
}

/// The queue.
#[derive(Debug)]
pub struct Queue {
    size: u16,
    memory: Arc<GuestMemory>,
    rings: Rings,
    event_index: bool,
    indirect: bool,
    record: Option<QueueRecord>,
    /// Heads that an earlier process fetched and did not answer, the oldest last.
    orphans: Vec<u16>,
    next_available: u16,
    /// The used index, including entries that the guest cannot see yet.
    used: u16,
    /// The used index that the guest sees.
    published: u16,
    /// One bit for each head that is fetched and not used.
    in_use: [u64; QUEUE_SIZE_MAX as usize / 64],
    open: u16,
    /// The guest was last told to send notifications.
    listening: bool,
    /// A copy of the last indirect table, and where it was.
    table: Vec<u8>,
    table_at: Vec<Segment>,
}

impl Queue {
    /// Takes over a queue. Requests that an earlier process left unanswered are fetched first, the
    /// oldest first.
    ///
    /// # Errors
    /// If that process's record cannot be used.
    pub fn start(start: &mut QueueStart) -> Result<Self, QueueError> {
        let mut queue = Self {
            size: start.size,
            memory: Arc::clone(&start.memory),
            rings: start.rings.clone(),
            event_index: start.features & FEATURE_EVENT_INDEX != 0,
            indirect: start.features & FEATURE_INDIRECT != 0,
            record: start.record.take(),
            orphans: Vec::new(),
            next_available: start.next_available,
            used: 0,
            published: 0,
            in_use: [0; QUEUE_SIZE_MAX as usize / 64],
            open: 0,
            listening: true,
            table: Vec::new(),
            table_at: Vec::new(),
        };

        queue.resume()?;
        Ok(queue)
    }

    /// Continues where the rings and the record are, after another process has served the queue.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub fn resume(&mut self) -> Result<(), QueueError> {
        debug_assert_eq!(self.open, 0, "requests of this process would be fetched again");
        self.used = self.rings.used.load_u16(2, Ordering::Acquire);
        self.published = self.used;
        // The process before may have told the guest to send no notifications.
        self.listening = self.rings.used.load_u16(0, Ordering::Relaxed) & NO_NOTIFY == 0;
        if let Some(record) = &mut self.record {
            if record.recover(self.used, &mut self.orphans)? == Recovered::Known {
                self.next_available = self.used.wrapping_add(self.orphans.len() as u16);
            }
            self.orphans.reverse();
        }
        self.log_used_ring();
        Ok(())
    }

    /// Whether the guest has the answers to all that was fetched, so that another process could
    /// take over.
    pub fn is_settled(&self) -> bool {
        self.open == 0 && self.orphans.is_empty() && self.published == self.next_available
    }

    /// Returns the record of a settled queue. Makes one if the front-end keeps none.
    ///
    /// # Errors
    /// If the kernel has no memory or descriptor left.
    pub fn record_place(&mut self) -> Result<RecordPlace<'_>, InflightError> {
        let record = match self.record.take() {
            Some(record) => record,
            None => {
                let mut record = QueueRecord::create(self.size)?;
                record.begin(self.used);
                record
            }
        };
        Ok(self.record.insert(record).place())
    }

    /// Its number of descriptors.
    pub fn size(&self) -> u16 {
        self.size
    }

    /// The features that it heeds.
    pub fn features(&self) -> u64 {
        (FEATURE_EVENT_INDEX * u64::from(self.event_index))
            | (FEATURE_INDIRECT * u64::from(self.indirect))
    }

    /// Where the guest has the rings.
    pub fn addresses(&self) -> RingAddresses {
        let Rings { descriptors, available, used, .. } = &self.rings;
        let [descriptors, available, used] =
            [descriptors, available, used].map(Ring::guest_address);
        RingAddresses { descriptors, available, used }
    }

    /// Whether there are used entries that the guest can not see yet.
    pub fn has_unpublished(&self) -> bool {
        self.used != self.published
    }

    /// Whether the rings show chains without an answer, whichever process serves them.
    pub fn has_unanswered(&self) -> bool {
        self.available() != self.rings.used.load_u16(2, Ordering::Acquire)
    }

    /// Continues with other memory, or with rings at other addresses.
    pub fn remap(&mut self, memory: &Arc<GuestMemory>, rings: Rings) {
        self.memory = Arc::clone(memory);
        self.rings = rings;
        // QEMU gives a new process the dirty log only after it has started the queues.
        self.log_used_ring();
    }

    /// Marks the whole used ring, because a killed process may have written it without marking it.
    fn log_used_ring(&self) {
        self.log(0, self.rings.used.length());
    }

    /// The guest's memory for new chains.
    pub fn memory(&self) -> &Arc<GuestMemory> {
        &self.memory
    }

    /// Number of heads that an earlier process left unanswered and that were not fetched again yet.
    pub fn orphans(&self) -> usize {
        self.orphans.len()
    }

    /// Number of heads that are fetched and not used.
    pub fn open(&self) -> u16 {
        self.open
    }

    /// The available index that will be fetched next (VHOST_USER_GET_VRING_BASE).
    pub fn next_available(&self) -> u16 {
        self.next_available
    }

    /// Whether there is something to fetch.
    pub fn has_work(&self) -> bool {
        !self.orphans.is_empty() || self.available() != self.next_available
    }

    /// The index after the last chain that the guest has offered.
    pub fn available(&self) -> u16 {
        // Acquire: everything that the guest wrote before the index is visible after this load.
        self.rings.available.load_u16(2, Ordering::Acquire)
    }

    /// Fetches the next chain into `chain`. Returns false if there is none.
    ///
    /// # Errors
    /// The queue is corrupt.
    pub fn fetch(&mut self, chain: &mut Chain) -> Result<bool, QueueError> {
        if let Some(head) = self.orphans.last().copied() {
            self.walk(head, chain)?;
            self.orphans.pop();
            self.take(head);
            return Ok(true);
        }

        let available = self.available();
        let next = self.next_available;
        let size = self.size;
        let waiting = available.wrapping_sub(next);
        if waiting == 0 {
            return Ok(false);
        }
        if waiting > size {
            return Err(QueueError::AvailableIndex { available, next, size });
        }

        let at = 4 + 2 * usize::from(next % size);
        let head = self.rings.available.load_u16(at, Ordering::Relaxed);
        self.walk(head, chain)?;
        // Vanished memory reads as zeros, which look like a chain.
        if self.memory.is_damaged() {
            return Err(QueueError::Truncated);
        }
        if let Some(record) = &mut self.record {
            record.fetched(head);
        }
        self.next_available = next.wrapping_add(1);
        self.take(head);
        Ok(true)
    }

    fn take(&mut self, head: u16) {
        self.in_use[usize::from(head / 64)] |= 1 << (head % 64);
        self.open += 1;
    }

    /// Copies a chain, so that the guest cannot change it any more.
    fn walk(&mut self, head: u16, chain: &mut Chain) -> Result<(), QueueError> {
        if head >= self.size {
            return Err(QueueError::Head { head, size: self.size });
        }
        if self.in_use[usize::from(head / 64)] & 1 << (head % 64) != 0 {
            return Err(QueueError::HeadInUse(head));
        }

        chain.head = head;
        chain.readable.clear();
        chain.writable.clear();
        chain.readable_bytes = 0;
        chain.writable_bytes = 0;

        let mut at = head;
        for _ in 0..self.size {
            let descriptor = self.descriptor(at);
            if descriptor.has(FLAG_INDIRECT) {
                // An indirect table must be the last descriptor of its chain (virtio 1.2,
                // 2.7.5.3.2).
                if !self.indirect || descriptor.has(FLAG_NEXT) {
                    return Err(QueueError::Indirect(head));
                }
                return self.walk_indirect(&descriptor, chain);
            }
            chain.push(&self.memory, &descriptor)?;
            if !descriptor.has(FLAG_NEXT) {
                return Ok(());
            }
            at = descriptor.next;
            if at >= self.size {
                return Err(QueueError::Next { next: at, size: usize::from(self.size) });
            }
        }
        Err(QueueError::Loop(head))
    }

    fn descriptor(&self, at: u16) -> Descriptor {
        let mut bytes = [0; DESCRIPTOR_BYTES];
        self.rings.descriptors.read(DESCRIPTOR_BYTES * usize::from(at), &mut bytes);
        Descriptor::parse(&bytes)
    }

    fn walk_indirect(&mut self, table: &Descriptor, chain: &mut Chain) -> Result<(), QueueError> {
        let bytes = table.length as usize;
        let entries = bytes / DESCRIPTOR_BYTES;
        if entries == 0 || entries > INDIRECT_MAX || !bytes.is_multiple_of(DESCRIPTOR_BYTES) {
            return Err(QueueError::IndirectSize(table.length));
        }
        self.copy_table(table)?;
        let mut at = 0;
        for _ in 0..entries {
            let entry = self.table.as_chunks::<DESCRIPTOR_BYTES>().0.get(at);
            let descriptor = Descriptor::parse(entry.ok_or(QueueError::Loop(chain.head))?);
            if descriptor.has(FLAG_INDIRECT) {
                return Err(QueueError::Indirect(chain.head));
            }
            chain.push(&self.memory, &descriptor)?;
            if !descriptor.has(FLAG_NEXT) {
                return Ok(());
            }
            at = usize::from(descriptor.next);
            if at >= entries {
                return Err(QueueError::Next { next: descriptor.next, size: entries });
            }
        }
        Err(QueueError::Loop(chain.head))
    }

    fn copy_table(&mut self, table: &Descriptor) -> Result<(), QueueError> {
        self.table_at.clear();
        self.memory.locate(table.address, table.length, &mut self.table_at)?;
        self.table.resize(table.length as usize, 0);
        let mut rest = &mut self.table[..];
        for segment in self.table_at.drain(..) {
            let (part, behind) = rest.split_at_mut((segment.length as usize).min(rest.len()));
            self.memory.read(segment, 0, part);
            rest = behind;
        }
        Ok(())
    }

    /// Marks a chain as used, with `written` bytes in its writable part. The guest sees it after
    /// [`publish`](Self::publish).
    pub fn add_used(&mut self, head: u16, written: u32) {
        let (word, bit) = (usize::from(head / 64), 1 << (head % 64));
        debug_assert!(self.in_use[word] & bit != 0, "a head is used once");
        self.in_use[word] &= !bit;
        self.open -= 1;
        if let Some(record) = &mut self.record {
            record.batch(head);
        }
        let at = 4 + 8 * usize::from(self.used % self.size);
        self.rings.used.store_u32(at, u32::from(head), Ordering::Relaxed);
        self.rings.used.store_u32(at + 4, written, Ordering::Relaxed);
        self.log(at as u64, 8);
        self.used = self.used.wrapping_add(1);
    }

    /// Gives up a chain that cannot be answered because the queue is corrupt, so that nothing waits
    /// for it.
    pub fn forget(&mut self, head: u16) {
        self.in_use[usize::from(head / 64)] &= !(1 << (head % 64));
        self.open -= 1;
    }

    /// Shows new used entries to the guest. Returns whether it wants a notification.
    pub fn publish(&mut self) -> bool {
        if self.used == self.published {
            return false;
        }
        // Release: the entries and their data are visible before the index.
        self.rings.used.store_u16(2, self.used, Ordering::Release);
        self.log(2, 2);
        if let Some(record) = &mut self.record {
            record.published(self.used);
        }
        let before = std::mem::replace(&mut self.published, self.used);
        // The guest writes its wish and then reads the index; the device has written the index and
        // now reads the wish.
        fence(Ordering::SeqCst);
        if !self.event_index {
            return self.rings.available.load_u16(0, Ordering::Relaxed) & NO_INTERRUPT == 0;
        }
        let wanted =
            self.rings.available.load_u16(4 + 2 * usize::from(self.size), Ordering::Relaxed);
        // True if `wanted` is in before..used (virtio 1.2, 2.7.7.2).
        self.used.wrapping_sub(wanted).wrapping_sub(1) < self.used.wrapping_sub(before)
    }

    /// Asks the guest to notify of the next chain. Returns whether there already is one, for which
    /// no notification will come.
    pub fn listen(&mut self) -> bool {
        if self.event_index {
            let at = 4 + 8 * usize::from(self.size);
            self.rings.used.store_u16(at, self.next_available, Ordering::Relaxed);
            self.log(at as u64, 2);
        } else if !self.listening {
            self.rings.used.store_u16(0, 0, Ordering::Relaxed);
            self.log(0, 2);
        }
        self.listening = true;
        // The guest writes the index and then reads the device's wish; the device has written the
        // wish and now reads the index.
        fence(Ordering::SeqCst);
        self.has_work()
    }

    /// Tells the guest that notifications are not needed, because the queue is polled anyway.
    pub fn ignore(&mut self) {
        // With event indexes, the last requested index has passed already.
        if self.listening && !self.event_index {
            self.rings.used.store_u16(0, NO_NOTIFY, Ordering::Relaxed);
            self.log(0, 2);
        }
        self.listening = false;
    }

    /// Marks bytes of the used ring in the dirty log.
    fn log(&self, at: u64, length: u64) {
        if let Some(address) = self.rings.used_log {
            self.memory.log_range(address.wrapping_add(at), length);
        }
    }
}

impl Chain {
    fn push(&mut self, memory: &GuestMemory, descriptor: &Descriptor) -> Result<(), QueueError> {
        let writable = descriptor.has(FLAG_WRITE);
        if !writable && !self.writable.is_empty() {
            return Err(QueueError::Order(self.head));
        }
        if descriptor.length == 0 {
            return Ok(());
        }
        let (segments, bytes) = if writable {
            (&mut self.writable, &mut self.writable_bytes)
        } else {
            (&mut self.readable, &mut self.readable_bytes)
        };
        memory.locate(descriptor.address, descriptor.length, segments)?;
        // Cannot overflow: at most 2048 descriptors of 4 GiB, those of the queue and of one
        // indirect table.
        *bytes += u64::from(descriptor.length);
        Ok(())
    }
}

/// The three parts of a queue, found in the front-end's address space.
///
/// # Errors
/// If one of them is outside the shared memory or misaligned (virtio 1.2, 2.7).
pub fn find_rings(
    memory: &Arc<GuestMemory>,
    size: u16,
    (descriptors, available, used): (u64, u64, u64),
    used_log: Option<u64>,
) -> Result<Rings, OutsideMemory> {
    let (descriptor_bytes, available_bytes, used_bytes) = ring_bytes(size);
    let find = |address, length, align| -> Result<Ring, OutsideMemory> {
        memory.ring(address, length, align)
    };
    Ok(Rings {
        descriptors: find(descriptors, descriptor_bytes, 16)?,
        available: find(available, available_bytes, 2)?,
        used: find(used, used_bytes, 4)?,
        used_log,
    })
}

/// The three parts of a virtqueue.
#[derive(Clone, Debug)]
pub struct Rings {
    /// Descriptor table.
    pub descriptors: Ring,
    /// Available ring, written by the guest.
    pub available: Ring,
    /// Used ring: ours.
    pub used: Ring,
    /// The guest address that is marked in the dirty log for writes to the used ring, if they must
    /// be logged (VHOST_VRING_F_LOG).
    pub used_log: Option<u64>,
}

/// Everything that a worker needs to serve a queue.
#[derive(Debug)]
pub struct QueueStart {
    /// Number of the queue.
    pub queue: u16,
    /// Number of descriptors, a power of two.
    pub size: u16,
    /// The guest's memory.
    pub memory: Arc<GuestMemory>,
    /// Where the queue is in that memory.
    pub rings: Rings,
    /// The index at which to start fetching, unless `record` has a newer one.
    pub next_available: u16,
    /// Features that the driver has accepted.
    pub features: u64,
    /// Whether it is served at once (VHOST_USER_SET_VRING_ENABLE).
    pub enabled: bool,
    /// Becomes readable when the guest has work. Without it the queue is polled every millisecond.
    pub kick: Option<OwnedFd>,
    /// Notifies the guest. Without it the guest polls.
    pub call: Option<OwnedFd>,
    /// Tells the front-end that the queue is corrupt.
    pub error: Option<OwnedFd>,
    /// The record of unanswered heads, for the process that comes after this one.
    pub record: Option<QueueRecord>,
}

#[cfg(test)]
mod tests;
