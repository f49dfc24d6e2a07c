//! The in-flight record of a queue, which a front-end returns to nebd. A record with arbitrary
//! content is refused, or used within its bounds. A record that nebd keeps itself lists exactly the
//! unanswered requests after every step, oldest first.
//!
//! The first byte of an input selects one of these two cases, the second the size of the queue.
//! Then come bytes of the record, or steps.
#![no_main]

use libfuzzer_sys::fuzz_target;
use spline_virtqueue::inflight_record::{InflightRegion, QueueRecord, Recovered};
use std::collections::HashSet;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

fuzz_target!(|bytes: &[u8]| {
    let [mode, size, rest @ ..] = bytes else { return };
    let size = 1u16 << (1 + size % 6);
    let (fd, length) = InflightRegion::create(2, size).expect("a small region");
    if mode & 1 == 0 { foreign(&fd, length, size, rest) } else { own(&fd, length, size, rest) }
});

/// The record as the next process sees it.
fn record(fd: &OwnedFd, length: u64, size: u16) -> QueueRecord {
    let region = InflightRegion::adopt(fd.as_fd(), 0, length, 2, size).expect("our own region");
    Arc::new(region).queue(1, size).expect("the second of two")
}

/// Offset of the second queue's part.
fn part(length: u64) -> u64 {
    length / 2
}

/// The record may contain anything.
fn foreign(fd: &OwnedFd, length: u64, size: u16, content: &[u8]) {
    let Some((used, content)) = content.split_first_chunk() else { return };
    let used = u16::from_le_bytes(*used);
    let content = &content[..content.len().min(part(length) as usize)];
    rustix::io::pwrite(fd, content, part(length)).expect("writes");
    let mut record = record(fd, length, size);
    let mut heads = Vec::new();
    if record.recover(used, &mut heads).is_err() {
        return;
    }
    assert!(heads.len() <= usize::from(size), "{heads:?}");
    assert!(heads.iter().all(|head| *head < size), "{heads:?} size={size}");
    assert_eq!(heads.iter().collect::<HashSet<_>>().len(), heads.len(), "{heads:?}");
    // From here on this process owns the record: it answers everything, and nothing remains.
    heads.iter().for_each(|head| record.batch(*head));
    let used = used.wrapping_add(heads.len() as u16);
    record.published(used);
    left(fd, length, size, used, &[]);
}

/// Checks that the next process finds exactly this.
fn left(fd: &OwnedFd, length: u64, size: u16, used: u16, expected: &[u16]) {
    let mut heads = Vec::new();
    record(fd, length, size).recover(used, &mut heads).expect("our own record");
    assert_eq!(heads, expected, "used={used}");
}

/// Steps of a queue. The process may end wherever the input says.
fn own(fd: &OwnedFd, length: u64, size: u16, steps: &[u8]) {
    let mut record = record(fd, length, size);
    let mut heads = Vec::new();
    assert_eq!(record.recover(0, &mut heads), Ok(Recovered::Fresh));

    // Unanswered requests, oldest first; those in a batch that the guest does not see yet; and what
    // the guest has seen.
    let (mut open, mut batch, mut used): (Vec<u16>, Vec<u16>, u16) = (Vec::new(), Vec::new(), 0);
    for step in steps {
        match step % 8 {
            0..4 => {
                let head = u16::from(step / 8) % size;
                if !open.contains(&head) {
                    record.fetched(head);
                    open.push(head);
                }
            }
            4 | 5 => {
                let free: Vec<u16> =
                    open.iter().copied().filter(|head| !batch.contains(head)).collect();
                if let Some(head) = free.get(usize::from(step / 8) % free.len().max(1)) {
                    record.batch(*head);
                    batch.push(*head);
                }
            }
            6 => {
                used = used.wrapping_add(batch.len() as u16);
                open.retain(|head| !batch.contains(head));
                batch.clear();
                record.published(used);
            }
            // The process ends before or after the guest has seen the batch, and the next process
            // continues.
            _ => {
                if step & 8 != 0 {
                    used = used.wrapping_add(batch.len() as u16);
                    open.retain(|head| !batch.contains(head));
                }
                batch.clear();
                heads.clear();
                record = self::record(fd, length, size);
                record.recover(used, &mut heads).expect("our own record");
                assert_eq!(heads, open, "used={used}");
            }
        }
    }
}
