//! Executes control's orders.
//!
//! Part of the worker: starts and stops queues, and waits for the requests of an abandoned
//! connection. Must not know: virtqueues, frames.

use super::served_queue::ServedQueue;
use super::{QUEUES, Worker};
use crate::frontend::vhost::mailbox::{Done, Order, Report};
use crate::frontend::vhost::pending_request::PendingRequest;
use spline_link::queue_loan::ChainId;
use spline_types::{BlockOp, ByteRange};
use spline_virtqueue::queue::QueueError;
use spline_virtqueue::queue::QueueStart;

impl Worker {
    pub(super) fn report(&self, done: Done) {
        self.setup.reports.put(Report::Executed { worker: self.setup.number, done });
    }

    pub(super) fn execute_orders(&mut self) {
        self.deferred.extend(self.setup.orders.take());
        self.execute_deferred();
    }

    /// An order may change a queue or its memory, so it waits until the gateway has returned all
    /// queues.
    pub(super) fn execute_deferred(&mut self) {
        if self.deferred.is_empty() {
            return;
        }
        if self.recall_queues() {
            self.ended |= self.deferred.iter().any(|order| matches!(order, Order::End));
            return;
        }
        while let Some(order) = self.deferred.pop_front() {
            self.execute(order);
        }
    }

    pub(super) fn execute(&mut self, order: Order) {
        match order {
            Order::Start(start) => return self.start(*start),
            Order::Stop { queue } => {
                return match self.queues.get_mut(&queue) {
                    Some(served) => served.stopping = true,
                    None => {
                        let next_available = self.not_started.remove(&queue).unwrap_or_default();
                        self.report(Done::Stopped { queue, next_available });
                    }
                };
            }
            Order::Doorbell { queue, doorbell, fd } => {
                if let Some(served) = self.queues.get_mut(&queue)
                    && let Err(why) =
                        served.set(doorbell, fd, &self.poller, QUEUES + u64::from(queue))
                {
                    self.break_down(queue, why);
                }
            }
            Order::Enable { queue, enabled } => {
                // `finish` reports the end of a pause.
                if self.queues.get_mut(&queue).is_some_and(|served| !served.enable(enabled)) {
                    return;
                }
            }
            Order::Memory { memory, rings } => {
                for (queue, rings) in rings {
                    if let Some(served) = self.queues.get_mut(&queue) {
                        served.queue.remap(&memory, rings);
                    }
                }
            }
            // `finish` reports it when the last request has ended.
            Order::Abandon => return self.abandon(),
            Order::Join(hello) => {
                self.backend.join(|| self.setup.link(*hello, self.now));
            }
            Order::End => {
                self.ended = true;
                return;
            }
        }
        self.report(Done::Other);
    }

    pub(super) fn start(&mut self, start: QueueStart) {
        let queue = start.queue;
        let next_available = start.next_available;
        match ServedQueue::new(start, self.setup.pace, &self.poller, QUEUES + u64::from(queue)) {
            Ok(served) => {
                self.setup.metrics.resubmitted.inc_by(served.queue.orphans() as u64);
                if let Some(old) = self.queues.insert(queue, served) {
                    old.end(&self.poller);
                }
            }
            Err(why) => {
                self.not_started.insert(queue, next_available);
                self.setup.metrics.broken_queues.inc();
                self.setup.reports.put(Report::Broken { queue, why });
            }
        }
        self.report(Done::Started { queue });
    }

    /// The front-end has disconnected. Its memory is not touched any more: unsent requests are
    /// forgotten, sent ones are waited for.
    pub(super) fn abandon(&mut self) {
        // The gateway answers a probe on this link without waiting for what nobody has sent again.
        self.must_reconnect |= self.queues.values().any(|served| served.returned > 0)
            || self.table.unsent().any(|id| ChainId::of(id).is_some());

        for (_, served) in std::mem::take(&mut self.queues) {
            if served.pausing.is_some() {
                self.report(Done::Other);
            }
            served.end(&self.poller);
        }
        let nothing_open = self.table.is_empty();
        let unsent: Vec<_> = self.table.unsent().collect();
        unsent.into_iter().for_each(|id| drop(self.table.forget(id)));
        self.table.contexts_mut(|asked| {
            if let PendingRequest::Guest(guest) = asked {
                guest.abandoned = true;
            }
        });
        self.abandoning = true;
        if !nothing_open || self.must_reconnect {
            self.probe();
        }
    }

    /// Sends a flush, which is harmless. Its answer proves that everything sent earlier on another
    /// link has ended.
    pub(super) fn probe(&mut self) {
        // One probe is enough: it is sent again on each new link until it is answered.
        let mut is_asked = false;
        self.table.contexts_mut(|asked| is_asked |= matches!(asked, PendingRequest::Probe));
        if !self.lost && !is_asked {
            self.table.admit(
                BlockOp::Flush,
                ByteRange::EMPTY,
                false,
                PendingRequest::Probe,
                self.now,
            );
        }
    }

    pub(super) fn break_down(&mut self, queue: u16, why: QueueError) {
        if let Some(served) = self.queues.get_mut(&queue) {
            served.break_down();
            self.setup.metrics.broken_queues.inc();
            self.setup.reports.put(Report::Broken { queue, why });
        }
    }
}
