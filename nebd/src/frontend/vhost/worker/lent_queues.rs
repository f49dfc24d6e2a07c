//! Lends busy queues to the gateway, and takes them back.
//!
//! Part of the worker; [`loan_policy`](super::loan_policy) says when. `queue_has_one_owner`: a
//! queue is taken back only after the gateway has returned it, or has closed the link. Must not
//! know: how the gateway serves it.

use super::{QUEUES, Worker};
use crate::backend::link::LinkDown;
use crate::backend::link::frames::QueueNews;
use anyhow::Context;
use std::time::{Duration, Instant};

/// How often the rings of lent queues are looked at while the gateway is silent.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// What the gateway has last told of lent queues.
#[derive(Clone, Copy, Debug)]
pub(super) struct LoanReport {
    pub at: Instant,
    /// Their requests under way.
    pub inflight: u32,
}

impl Worker {
    pub(super) fn has_lent(&self) -> bool {
        self.queues.values().any(|served| served.loan.is_lent())
    }

    /// Lends the queues that are due. Their answers must have been published. Returns whether a
    /// recall waits to be sent.
    pub(super) fn lend_queues(&mut self) -> anyhow::Result<bool> {
        let (now, had_lent) = (self.now, self.has_lent());
        // The gateway's flushes would not be counted.
        let is_free = || self.deferred.is_empty() && self.table.unflushed().is_empty();
        let mut transport = self.backend.ring();
        let (mut sent, mut has_recalled) = (Ok(()), false);

        for (number, served) in &mut self.queues {
            let is_taken =
                || transport.as_ref().is_some_and(|(ring, link)| ring.takes_queues(link));
            let is_wanted = served.wants_loan(|| is_taken() && is_free(), now);
            let Some((ring, link)) = &mut transport else { continue };

            if is_wanted && served.queue.is_settled() {
                sent = sent.and_then(|()| served.lend(*number, ring, link, &self.poller, now));
                self.setup.metrics.queue_loans.inc_by(served.loan.is_lent().into());
            } else if served.loan.deadline().is_some_and(|at| at <= now) && served.loan.recall() {
                ring.recall(*number);
                has_recalled = true;
            }
        }

        if !had_lent {
            self.loan_report = LoanReport { at: now, inflight: 0 };
        }
        sent.or_else(|why| self.link_failed(&why)).map(|()| has_recalled)
    }

    /// Asks for all lent queues. Returns whether there are any.
    pub(super) fn recall_queues(&mut self) -> bool {
        if let Some((ring, _)) = self.backend.ring() {
            for (number, served) in &mut self.queues {
                if served.loan.recall() {
                    ring.recall(*number);
                }
            }
        }
        self.has_lent()
    }

    pub(super) fn hear_of_queues(&mut self, news: QueueNews) {
        match news {
            QueueNews::Wanted => {}
            QueueNews::Returned { queue, has_kept } => self.take_back(queue, has_kept),
            QueueNews::Counts(counts) => {
                self.loan_report = LoanReport { at: self.now, inflight: counts.inflight };
                self.setup.metrics.add(&counts);
            }
        }
    }

    /// Takes all queues back from a link that is about to end.
    ///
    /// # Errors
    /// If the gateway may still serve them. The next nebd gets no welcome before that has ended.
    pub(super) fn end_loans(&mut self, why: &LinkDown) -> anyhow::Result<()> {
        let has_let_go = matches!(why, LinkDown::Closed | LinkDown::Lost);
        if let Some(link) = self.backend.link().filter(|_| !has_let_go && self.has_lent()) {
            link.await_close().with_context(|| {
                format!("the link has failed ({why}), but the gateway keeps the guest's queues")
            })?;
        }

        for queue in Vec::from_iter(self.queues.keys().copied()) {
            self.take_back(queue, true);
        }
        Ok(())
    }

    fn take_back(&mut self, queue: u16, has_kept: bool) {
        let Some(served) = self.queues.get_mut(&queue).filter(|it| it.loan.is_lent()) else {
            return;
        };
        let token = QUEUES + u64::from(queue);
        if let Err(why) = served.take_back(has_kept, &self.poller, token, self.now) {
            self.break_down(queue, why);
        }
    }

    /// Since when the gateway has been silent, if a lent queue waits for it.
    pub(super) fn silent_since(&self) -> Option<Instant> {
        let mut lent = self.queues.values().filter(|served| served.loan.is_lent());
        lent.any(|served| served.queue.has_unanswered()).then_some(self.loan_report.at)
    }

    /// When loans need the next look.
    pub(super) fn loans_deadline(&self) -> Option<Instant> {
        let deadlines = self.queues.values().filter_map(|served| served.loan.deadline());
        deadlines.chain(self.has_lent().then(|| self.now + LOOK_EVERY)).min()
    }
}
