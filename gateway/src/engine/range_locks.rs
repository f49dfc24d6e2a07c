//! Keeps requests to the same pages apart: overlapping writes run in the order of their arrival,
//! and no read runs beside a write. There are two reasons. A disconnected client may leave writes
//! running, and these must not overwrite what the next client writes to the same place
//! (`no_late_duplicate`). And the page cache works with whole pages: a small buffered write that
//! ran beside a direct write of the same page could restore the page's old bytes.
//!
//! Called by the file engine, and by the repeater of a move, whose two copies need the same order.
//! Requests that do not overlap do not wait for each other.

#[cfg(test)]
mod tests;

use crate::engine::buffer::ALIGNMENT;
use spline_types::ByteRange;
use spline_types::lock::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::oneshot;

/// The ranges of one volume that are in use.
#[derive(Clone, Default)]
pub(crate) struct RangeLocks(Arc<Mutex<Table>>);

/// The right to use a range, until this is dropped.
pub(crate) struct RangeGuard {
    range_locks: RangeLocks,
    index: usize,
}

/// A range of whole pages, and whether it must be used exclusively.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Claim {
    first: u64,
    last: u64,
    alone: bool,
}

#[derive(Default)]
struct Table {
    held: Vec<Option<Claim>>,
    free: Vec<usize>,
    waiting: VecDeque<(Claim, oneshot::Sender<RangeGuard>)>,
}

/// Claims that may proceed, with their indices in the table.
type Granted = Vec<(oneshot::Sender<RangeGuard>, usize)>;

impl Claim {
    /// Contains no page, and conflicts with nothing.
    const NONE: Self = Self { first: u64::MAX, last: 0, alone: false };

    fn of(range: ByteRange, alone: bool) -> Self {
        if range.is_empty() {
            return Self::NONE;
        }
        let page = ALIGNMENT as u64;
        Self { first: range.offset() / page, last: (range.end() - 1) / page, alone }
    }

    const fn conflicts(&self, other: &Self) -> bool {
        (self.alone || other.alone) && self.first <= other.last && other.first <= self.last
    }
}

impl Table {
    fn is_free(&self, claim: &Claim) -> bool {
        !self.held.iter().flatten().any(|held| held.conflicts(claim))
    }

    /// Whether a new claim may be taken at once.
    fn may_take(&self, claim: &Claim) -> bool {
        self.waiting.iter().all(|(earlier, _)| !earlier.conflicts(claim)) && self.is_free(claim)
    }

    fn take(&mut self, claim: Claim) -> usize {
        match self.free.pop() {
            Some(index) => {
                self.held[index] = Some(claim);
                index
            }
            None => {
                self.held.push(Some(claim));
                self.held.len() - 1
            }
        }
    }

    fn give_back(&mut self, index: usize) {
        if self.held[index].take().is_some() {
            self.free.push(index);
        }
    }

    /// Takes the waiting claims that no longer conflict.
    fn grant(&mut self) -> Granted {
        let mut granted = Vec::new();
        if self.waiting.is_empty() {
            return granted;
        }
        let mut still: VecDeque<(Claim, oneshot::Sender<RangeGuard>)> = VecDeque::new();
        for (claim, ready) in std::mem::take(&mut self.waiting) {
            if self.is_free(&claim) && !still.iter().any(|(earlier, _)| earlier.conflicts(&claim)) {
                granted.push((ready, self.take(claim)));
            } else {
                still.push_back((claim, ready));
            }
        }
        self.waiting = still;
        granted
    }
}

impl RangeLocks {
    /// Waits until no conflicting request uses the range's pages.
    pub(crate) async fn hold(&self, range: ByteRange, alone: bool) -> RangeGuard {
        let claim = Claim::of(range, alone);
        let waiting = {
            let mut table = self.0.lock();
            if table.may_take(&claim) {
                let index = table.take(claim);
                return RangeGuard { range_locks: self.clone(), index };
            }
            let (ready, waiting) = oneshot::channel();
            table.waiting.push_back((claim, ready));
            waiting
        };
        waiting.await.expect("whoever waits is granted when the last conflicting hold is dropped")
    }

    fn tell(&self, granted: Granted) {
        for (ready, index) in granted {
            // If the receiver is gone, the hold is dropped here, which locks the table. So it must
            // not be locked now.
            drop(ready.send(RangeGuard { range_locks: self.clone(), index }));
        }
    }
}

impl Drop for RangeGuard {
    fn drop(&mut self) {
        let mut table = self.range_locks.0.lock();
        table.give_back(self.index);
        let granted = table.grant();
        drop(table);
        self.range_locks.tell(granted);
    }
}
