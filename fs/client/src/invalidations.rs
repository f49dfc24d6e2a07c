//! The invalidations that the kernel has not finished, and what waits for them.

use crate::kernel::{Invalidation, Kernel};
use spline_files::ChangeNumber;
use spline_process::clock::Moment;
use std::collections::VecDeque;
use std::time::Duration;

/// An invalidation that may be blocked is confirmed after so long. The call that blocks it may wait
/// for the mount that waits for the confirmation.
pub(crate) const BLOCKED_LIMIT: Duration = Duration::from_millis(20);
/// A call that may hold its inode locked waits so long for pages to be dropped. That outlasts a
/// failover and a new holder. A longer wait is a deadlock with an unlink or a rename of its file.
pub(crate) const DROP_LIMIT: Duration = Duration::from_secs(10);

/// The place of an invalidation in their order. The default lies before the first.
#[derive(Clone, Copy, Default)]
pub(crate) struct Position(u64);

struct Confirmation {
    id: u64,
    /// It is due when so many invalidations have finished.
    after: u64,
    since: Moment,
}

struct HeldReply {
    number: ChangeNumber,
    after: u64,
    deadline: Option<Moment>,
}

#[derive(Default)]
pub(crate) struct Invalidations {
    begun: u64,
    finished: u64,
    confirmations: VecDeque<Confirmation>,
    replies: VecDeque<HeldReply>,
}

impl Invalidations {
    pub(crate) fn begin(
        &mut self,
        kernel: &mut dyn Kernel,
        invalidation: Invalidation,
    ) -> Position {
        self.begun += 1;
        kernel.invalidate(invalidation);
        Position(self.begun)
    }

    pub(crate) fn has_finished(&self, position: Position) -> bool {
        position.0 <= self.finished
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

    /// The same for a reply. One whose call may block an invalidation needs a deadline.
    pub(crate) fn reply_later(&mut self, number: ChangeNumber, deadline: Option<Moment>) {
        self.replies.push_back(HeldReply { number, after: self.begun, deadline });
    }

    pub(crate) fn next_reply(&mut self, now: Moment) -> Option<ChangeNumber> {
        let is_due =
            |it: &HeldReply| it.after <= self.finished || it.deadline.is_some_and(|at| at <= now);
        self.replies.remove(self.replies.iter().position(is_due)?).map(|reply| reply.number)
    }

    /// Whether anything waits for invalidations.
    pub(crate) fn are_awaited(&self) -> bool {
        !self.confirmations.is_empty() || !self.replies.is_empty()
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
