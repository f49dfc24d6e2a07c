//! Lets overlapping changes of a session run one after the other (`takes_effect_once`).
//!
//! An attempt whose answer is lost may have been executed, so its repetition may write the same
//! data again. That shows only if another change of those bytes comes in between, and none can.
//! Called by `volume`. Must never know attempts.

use spline_types::ByteRange;
use spline_types::lock::Mutex;
use std::collections::VecDeque;
use tokio::sync::Notify;

/// The changes of one session that have not been answered. The gateway limits their number.
#[derive(Debug, Default)]
pub(crate) struct RangeLocks {
    queue: Mutex<Queue>,
    released: Notify,
}

#[derive(Debug, Default)]
struct Queue {
    next: u64,
    /// Oldest first, each with its number.
    ranges: VecDeque<(u64, ByteRange)>,
}

/// A change's place in the queue, until it is dropped.
#[derive(Debug)]
pub(crate) struct RangeLock<'a> {
    locks: &'a RangeLocks,
    number: u64,
}

impl RangeLocks {
    /// Waits until all earlier changes that overlap `range` have ended.
    pub(crate) async fn lock(&self, range: ByteRange) -> RangeLock<'_> {
        let number = {
            let mut queue = self.queue.lock();
            let number = queue.next;
            queue.next += 1;
            queue.ranges.push_back((number, range));
            number
        };
        let lock = RangeLock { locks: self, number };

        loop {
            let released = {
                let queue = self.queue.lock();
                let mut earlier = queue.ranges.iter().take_while(|(other, _)| *other < number);
                if !earlier.any(|(_, other)| other.overlaps(range)) {
                    return lock;
                }
                // Created under the lock, so that no notification is missed.
                self.released.notified()
            };
            released.await;
        }
    }

    /// Whether a change of any byte of `range` runs or waits.
    pub(crate) fn overlaps(&self, range: ByteRange) -> bool {
        self.queue.lock().ranges.iter().any(|(_, other)| other.overlaps(range))
    }
}

impl Drop for RangeLock<'_> {
    fn drop(&mut self) {
        let mut queue = self.locks.queue.lock();
        let at = queue.ranges.partition_point(|(other, _)| *other < self.number);
        queue.ranges.remove(at);
        drop(queue);
        self.locks.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn only_overlapping_changes_wait_and_they_keep_their_order() {
        let locks = RangeLocks::default();
        let lock =
            |offset, length| Box::pin(locks.lock(ByteRange::new(offset, length).expect("fits")));
        let first = lock(0, 10).now_or_never().expect("nothing is locked");
        assert!(lock(10, 5).now_or_never().is_some());

        let (mut second, mut third, mut fourth) = (lock(9, 2), lock(10, 1), lock(10, 1));
        for waiting in [&mut second, &mut third, &mut fourth] {
            assert!(waiting.now_or_never().is_none());
        }

        drop(first);
        assert!((&mut third).now_or_never().is_none(), "it overlaps the second");
        drop(third);
        drop(second.now_or_never().expect("the first has ended"));
        assert!(fourth.now_or_never().is_some(), "one that gave up holds nothing");
    }
}
