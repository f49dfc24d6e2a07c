//! Limits the reads of one mount that wait for a stalled store, so that its other calls go on.
//!
//! The kernel has at least 64 places for a mount's reads, and stops reading ahead at 48 of them.
//! If a read ahead fails, the kernel asks once more for the page that a program needs. That retry
//! takes no such place, so it may wait, and the program sees no error.

use spline_files::limits::{BLOCK_BYTES, MOUNT_REQUESTS_MAX, WINDOW_BYTES};
use spline_tree::FileRange;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::pending;
use tokio::sync::Semaphore;

const READS_MAX: usize = 32;
/// These two leave most of the mount's window free.
const BYTES_MAX: usize = WINDOW_BYTES / 5;
const RETRIES_MAX: usize = MOUNT_REQUESTS_MAX / 8;
/// Refused reads whose retries are recognised.
const REFUSED_MAX: usize = 256;
/// The length of a retry.
const PAGE_BYTES: u64 = BLOCK_BYTES;

pub(in crate::file_system) struct WaitingReads {
    reads: Semaphore,
    bytes: Semaphore,
    retries: Semaphore,
    /// The most recent first.
    refused: RefCell<VecDeque<FileRange>>,
}

impl WaitingReads {
    pub(super) fn new() -> Self {
        Self {
            reads: Semaphore::new(READS_MAX),
            bytes: Semaphore::new(BYTES_MAX),
            retries: Semaphore::new(RETRIES_MAX),
            refused: RefCell::default(),
        }
    }

    /// Returns at once if a read is one too many. Otherwise it counts until this is dropped.
    pub(in crate::file_system) async fn until_refused(&self, read: FileRange) {
        let length = read.range.end - read.range.start;
        if length == PAGE_BYTES && self.was_refused(&read) {
            if let Ok(_permit) = self.retries.try_acquire() {
                pending::<()>().await;
            }
            return;
        }
        if let Ok(_read) = self.reads.try_acquire()
            && let Ok(_bytes) = self.bytes.try_acquire_many(length as u32)
        {
            pending::<()>().await;
        }

        // A program that repeats its own direct read of one page would pass for the kernel.
        if length > PAGE_BYTES {
            let mut refused = self.refused.borrow_mut();
            refused.push_front(read);
            refused.truncate(REFUSED_MAX);
        }
    }

    fn was_refused(&self, page: &FileRange) -> bool {
        let has_page = |it: &FileRange| it.ino == page.ino && it.range.contains(&page.range.start);
        self.refused.borrow().iter().any(has_page)
    }
}
