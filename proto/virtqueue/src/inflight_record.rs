//! The in-flight record: a device's unanswered requests, in memory that outlives this process
//! (vhost-user specification, "Inflight I/O tracking", split virtqueues). The front-end keeps the
//! memory while nebd is away, and gives it to the next nebd.
//!
//! Updated by `queue`. [`Tracker`] defines the order of the steps. Must
//! not know: what the descriptors mean. `complete_once`: after a crash, exactly the heads that were
//! fetched and not answered come back.
//!
//! Layout, in the machine's byte order; a queue's part starts at a multiple of 64 bytes: features
//! u64 | version u16 | descriptors u16 | last_batch_head u16 | used_index u16, then for each
//! descriptor inflight u8 | reserved 5 | next u16 | counter u64.

mod tracker;

pub use tracker::{RecordError, Recovered, Tracker};

use super::memory::{MapError, Mapping};
use crate::{QUEUE_SIZE_MAX, QUEUES_MAX};
use rustix::fs::{MemfdFlags, SealFlags};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use thiserror::Error;
use tracker::Cells;

/// Alignment of each queue's part, the same as in libvhost-user.
const ALIGN: u64 = 64;
/// Bytes before the first descriptor of a queue's part.
const HEAD_BYTES: u64 = 16;
/// Bytes of a descriptor's entry.
const ENTRY_BYTES: u64 = 16;

/// Version of a queue's part, newest first. 0 is an unused part.
///
/// 1: as described above.
const VERSION: u16 = 1;

/// Why memory for a record is refused.
#[derive(Debug, Error)]
pub enum InflightError {
    /// Impossible numbers of queues or descriptors.
    #[error("impossible shape: queues={queues} queue_size={queue_size}")]
    Shape {
        /// Queues.
        queues: u16,
        /// Descriptors of each.
        queue_size: u16,
    },
    /// The memory is too small.
    #[error("region is too small: bytes={bytes} needed={needed}")]
    Small {
        /// What it has.
        bytes: u64,
        /// The bytes that the queues need.
        needed: u64,
    },
    /// It cannot be mapped.
    #[error("region: {0}")]
    Map(#[from] MapError),
}

/// A region, mapped.
#[derive(Debug)]
pub struct InflightRegion {
    mapping: Mapping,
    queues: u16,
    queue_size: u16,
}

/// Bytes of one queue's part.
const fn part_bytes(queue_size: u16) -> u64 {
    (HEAD_BYTES + ENTRY_BYTES * queue_size as u64).next_multiple_of(ALIGN)
}

fn needed(queues: u16, queue_size: u16) -> Result<u64, InflightError> {
    let possible = queue_size.is_power_of_two() && queue_size <= QUEUE_SIZE_MAX;
    if !(1..=QUEUES_MAX).contains(&queues) || !possible {
        return Err(InflightError::Shape { queues, queue_size });
    }
    Ok(part_bytes(queue_size) * u64::from(queues))
}

/// Only then are the integers in a record aligned.
fn ensure_aligned(offset: u64, length: u64) -> Result<(), MapError> {
    if offset.is_multiple_of(ALIGN) { Ok(()) } else { Err(MapError::Wraps { offset, length }) }
}

impl InflightRegion {
    /// Makes the file for a new record, filled with zeros, that can neither shrink nor grow
    /// (VHOST_USER_GET_INFLIGHT_FD). Returns the file and its size in bytes.
    ///
    /// # Errors
    /// If the numbers are impossible or the kernel has no memory left.
    pub fn create(queues: u16, queue_size: u16) -> Result<(OwnedFd, u64), InflightError> {
        let bytes = needed(queues, queue_size)?;
        let make = || {
            let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
            let fd = rustix::fs::memfd_create("spline-inflight", flags)?;
            rustix::fs::ftruncate(&fd, bytes)?;
            rustix::fs::fcntl_add_seals(
                &fd,
                SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL,
            )?;
            Ok(fd)
        };
        let fd = make().map_err(|error: rustix::io::Errno| MapError::Io(io::Error::from(error)))?;
        Ok((fd, bytes))
    }

    /// Maps `bytes` from `offset` of a record's file (VHOST_USER_SET_INFLIGHT_FD). The content is
    /// checked when a queue starts.
    ///
    /// # Errors
    /// If the numbers are impossible, the memory is too small, or it cannot be mapped.
    pub fn adopt(
        fd: BorrowedFd<'_>,
        offset: u64,
        bytes: u64,
        queues: u16,
        queue_size: u16,
    ) -> Result<Self, InflightError> {
        let needed = needed(queues, queue_size)?;
        if bytes < needed {
            return Err(InflightError::Small { bytes, needed });
        }
        ensure_aligned(offset, bytes)?;
        Ok(Self { mapping: Mapping::shared(fd, offset, needed)?, queues, queue_size })
    }

    /// Number of queues that it has room for.
    pub fn queues(&self) -> u16 {
        self.queues
    }

    /// Number of descriptors that it has room for in each queue.
    pub fn queue_size(&self) -> u16 {
        self.queue_size
    }

    /// The record of queue `index`, which has `size` descriptors. `None` if there is no room for
    /// this queue.
    pub fn queue(self: &Arc<Self>, index: u16, size: u16) -> Option<QueueRecord> {
        let fits = index < self.queues && size <= self.queue_size;
        let start = part_bytes(self.queue_size) * u64::from(index);
        fits.then(|| Tracker::new(Part { region: Arc::clone(self), start }, self.queue_size))
    }
}

/// One queue's part of the memory.
#[derive(Debug)]
pub struct Part {
    region: Arc<InflightRegion>,
    start: u64,
}

/// The record of one queue.
pub type QueueRecord = Tracker<Part>;

/// Where another process finds the record of one queue.
#[derive(Clone, Copy, Debug)]
pub struct RecordPlace<'a> {
    /// Its file.
    pub file: BorrowedFd<'a>,
    /// The offset of the queue's part, bytes.
    pub offset: u64,
    /// The descriptors for which it has entries.
    pub size: u16,
}

impl QueueRecord {
    /// An unused record that no front-end keeps.
    ///
    /// # Errors
    /// As [`InflightRegion::create`].
    pub fn create(size: u16) -> Result<Self, InflightError> {
        let (file, _) = InflightRegion::create(1, size)?;
        Self::adopt(RecordPlace { file: file.as_fd(), offset: 0, size })
    }

    /// Maps the record of one queue.
    ///
    /// # Errors
    /// As [`InflightRegion::adopt`].
    pub fn adopt(
        RecordPlace { file, offset, size }: RecordPlace<'_>,
    ) -> Result<Self, InflightError> {
        let bytes = needed(1, size)?;
        ensure_aligned(offset, bytes)?;
        let mapping = Mapping::among_many(file, offset, bytes)?;
        let region = Arc::new(InflightRegion { mapping, queues: 1, queue_size: size });
        Ok(Self::new(Part { region, start: 0 }, size))
    }

    /// Where it is.
    pub fn place(&self) -> RecordPlace<'_> {
        let Part { region, start } = self.cells();
        let offset = region.mapping.offset() + start;
        RecordPlace { file: region.mapping.fd(), offset, size: self.size() }
    }
}

impl Cells for Part {
    fn load_u8(&self, at: u64) -> u8 {
        self.region.mapping.load_u8(self.start + at, Ordering::Acquire)
    }

    fn load_u16(&self, at: u64) -> u16 {
        self.region.mapping.load_u16(self.start + at, Ordering::Acquire)
    }

    fn load_u64(&self, at: u64) -> u64 {
        self.region.mapping.load_u64(self.start + at, Ordering::Acquire)
    }

    fn store_u8(&mut self, at: u64, value: u8) {
        self.region.mapping.store_u8(self.start + at, value, Ordering::Release);
    }

    fn store_u16(&mut self, at: u64, value: u16) {
        self.region.mapping.store_u16(self.start + at, value, Ordering::Release);
    }

    fn store_u64(&mut self, at: u64, value: u64) {
        self.region.mapping.store_u64(self.start + at, value, Ordering::Release);
    }

    fn is_damaged(&self) -> bool {
        self.region.mapping.is_damaged()
    }
}

#[cfg(test)]
mod tests;
