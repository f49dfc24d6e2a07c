//! The invalidations that the kernel has not finished, and the confirmations that wait for them.

use crate::kernel::{Invalidation, Kernel};
use spline_process::clock::Moment;
use std::collections::VecDeque;
use std::time::Duration;

/// An invalidation that may be blocked is confirmed after so long. The call that blocks it may wait
/// for the mount that waits for the confirmation.
pub(crate) const BLOCKED_LIMIT: Duration = Duration::from_millis(20);

struct Confirmation {
    id: u64,
    /// It is due when so many invalidations have finished.
    after: u64,
    since: Moment,
}

#[derive(Default)]
pub(crate) struct Invalidations {
    begun: u64,
    finished: u64,
    confirmations: VecDeque<Confirmation>,
}

impl Invalidations {
    pub(crate) fn begin(&mut self, kernel: &mut dyn Kernel, invalidation: Invalidation) {
        self.begun += 1;
        kernel.invalidate(invalidation);
    }

    pub(crate) fn finish_one(&mut self) {
        self.finished += 1;
    }

    /// Whether the kernel may still use a name that it should not.
    pub(crate) fn are_under_way(&self) -> bool {
        self.finished < self.begun
    }

    /// Confirms the server's `id` after all that have begun.
    pub(crate) fn confirm_later(&mut self, id: u64, now: Moment) {
        self.confirmations.push_back(Confirmation { id, after: self.begun, since: now });
    }

    pub(crate) fn has_confirmations(&self) -> bool {
        !self.confirmations.is_empty()
    }

    /// Ids mean nothing on another connection.
    pub(crate) fn forget_confirmations(&mut self) {
        self.confirmations.clear();
    }

    pub(crate) fn next_due(&mut self, may_be_blocked: bool, now: Moment) -> Option<u64> {
        let due = self.confirmations.pop_front_if(|it| {
            it.after <= self.finished || (may_be_blocked && now >= it.since + BLOCKED_LIMIT)
        });
        due.map(|confirmation| confirmation.id)
    }
}
