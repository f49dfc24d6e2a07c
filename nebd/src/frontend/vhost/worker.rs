//! A worker: one thread that serves a group of a guest's queues, with its own link to the gateway.
//!
//! Started by `vhost`; takes orders from `control`. Each iteration fetches chains from the queues,
//! sends them as requests, takes answers and shows them to the guest, each in as few calls as
//! possible. Shares no lock with other workers. Must not know: vhost-user messages, sockets of
//! front-ends.
//!
//! Its parts: `orders` executes control's orders. `requests` turns chains into requests and answers
//! them, for each [`served_queue`]. `link` sends requests to the gateway; `lent_file` executes them
//! instead if the gateway has lent the volume's file. [`polling`] decides how long the worker polls
//! the queues before it sleeps. `last_flush` flushes before a queue stops or pauses. `lent_queues`
//! lets the gateway serve a queue itself, as [`loan_policy`] decides.
//!
//! `complete_once`: a chain leaves the in-flight table when it is answered, and only then is it
//! marked as used. `no_late_duplicate`: when a front-end disconnects, its requests are waited for.
//! If the link was lost meanwhile, the worker sends a probe on the next link; the gateway answers
//! it only after all requests of the old link have ended. `bounded`: by the entries of the table; a
//! chain for which there is none stays in its queue.

mod last_flush;
mod lent_file;
mod lent_queues;
mod link;
mod loan_policy;
mod orders;
mod polling;
mod requests;
mod served_queue;

use crate::backend::export_info::Export;
use crate::backend::inflight::unflushed::Unflushed;
use crate::backend::inflight::{Entry, Inflight, Limits};
use crate::backend::lent_file::uring::Ring;
use crate::backend::link::Link;
use crate::backend::session_record::SessionRecord;
use crate::backend::{Backend, DOORBELL, LINK};
use crate::frontend::vhost::mailbox::{Done, Doorbell, Mailbox, Order, Report};
use crate::frontend::vhost::pending_request::PendingRequest;
use crate::frontend::vhost::ring_transport::RingTransport;
use crate::metrics::Metrics;
use crate::sys::allocator;
use crate::sys::poller::Poller;
use anyhow::{Context, anyhow};
use lent_queues::LoanReport;
pub(crate) use loan_policy::Pace;
use polling::Polling;
use rustix::event::epoll::EventFlags;
use served_queue::{LastFlush, ServedQueue};
use spline_link::Hello;
use spline_types::{Fault, Unavailable};
use spline_virtqueue::memory::{GuestMemory, Segment};
use spline_virtqueue::queue::{Chain, QueueError};
use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

const ORDERS: u64 = 0;
/// Queues are numbered from here up.
const QUEUES: u64 = 16;
/// Chains fetched from one queue before the next queue gets its turn.
const FETCHES_PER_ITERATION: usize = 64;
/// Rounds of fetching and answering before orders and the link are looked at again.
const ROUNDS_PER_ITERATION: usize = 16;
/// Bytes of the buffer for frames from the link's socket.
const SCRATCH_BYTES: usize = 128 << 10;
/// How often to look at a queue whose driver has no descriptor to notify with.
const LOOK_EVERY: Duration = Duration::from_millis(1);
/// Longest list of segments that is kept for reuse; longer ones are rare.
const SPARE_SEGMENTS_MAX: usize = 64;

/// What a worker is made of.
#[derive(Debug)]
pub(crate) struct Setup {
    /// The worker's number, from 0. It serves the queues whose number has this remainder when
    /// divided by the number of workers.
    pub number: usize,
    /// The gateway's socket.
    pub gateway: PathBuf,
    /// What the guest is told; size and traits come with the welcome.
    pub export: Export,
    /// The volume's size in bytes, shared by all workers of the export. A guest may use a new size
    /// as soon as one worker has reported it, before the others hear of it. A volume never shrinks.
    pub size: Arc<AtomicU64>,
    /// The device's serial number, at most 20 bytes. Set before a queue is started.
    pub serial: Arc<OnceLock<String>>,
    /// The session that all workers resume.
    pub record: Arc<SessionRecord>,
    /// Changes of all workers that no flush covers.
    pub unflushed: Arc<Unflushed>,
    /// How eagerly queues are lent.
    pub pace: Pace,
    /// Counters.
    pub metrics: Metrics,
    /// What control wants.
    pub orders: Arc<Mailbox<Order>>,
    /// Reports to control.
    pub reports: Arc<Mailbox<Report>>,
}

impl Setup {
    fn link(&self, hello: Hello, now: Instant) -> Link {
        Link::new(self.gateway.clone(), hello, now)
            .sharing(Arc::clone(&self.record))
            .lending_queues()
    }
}

/// Everything that the thread owns.
pub(crate) struct Worker {
    setup: Setup,
    poller: Poller,
    backend: Backend<RingTransport, Option<Arc<GuestMemory>>>,
    table: Inflight<PendingRequest>,
    queues: BTreeMap<u16, ServedQueue>,
    /// Queues that could not be started, each with the index at which it would have continued.
    not_started: BTreeMap<u16, u16>,
    /// Orders that wait for lent queues.
    deferred: VecDeque<Order>,
    loan_report: LoanReport,
    /// The gateway may still execute requests of an abandoned queue that it has had.
    must_reconnect: bool,
    chain: Chain,
    spare: Vec<Vec<Segment>>,
    /// Requests that ended in this iteration. Empty between iterations; kept for its memory.
    answers: Vec<(Entry<PendingRequest>, Result<(), Fault>)>,
    scratch: Vec<u8>,
    /// A gateway has told the volume's size and traits. Before that no request can be checked.
    known: bool,
    /// Another gateway has the volume: every request fails.
    lost: bool,
    /// A queue has stopped with a flush, which also covered what an earlier process left in the
    /// cache.
    has_flushed: bool,
    /// A front-end has disconnected, and not all of its requests have ended.
    abandoning: bool,
    ended: bool,
    now: Instant,
    polling: Polling,
    /// Since when no request is unanswered; the guest's next request is awaited.
    answered: Option<Instant>,
}

impl Worker {
    /// A worker that waits for orders. The first worker of an export also opens the volume, with
    /// the hello `open`. `ring` serves a lent file.
    ///
    /// # Errors
    /// If there is no descriptor left.
    pub(crate) fn new(
        setup: Setup,
        open: Option<Hello>,
        ring: Option<Ring>,
    ) -> anyhow::Result<Self> {
        let poller = Poller::new().context("create an epoll instance")?;
        poller.add(setup.orders.doorbell(), ORDERS, EventFlags::IN)?;
        let volume = setup.metrics.volume().to_owned();
        let now = Instant::now();
        let link = open.map(|hello| setup.link(hello, now));
        let backend =
            Backend::new(link, volume, ring, &poller, now).context("prepare for a lent file")?;

        Ok(Self {
            table: Inflight::sharing(Limits::VOLUME, Arc::clone(&setup.unflushed)),
            setup,
            poller,
            backend,
            queues: BTreeMap::new(),
            not_started: BTreeMap::new(),
            deferred: VecDeque::new(),
            loan_report: LoanReport { at: now, inflight: 0 },
            must_reconnect: false,
            chain: Chain::default(),
            spare: Vec::new(),
            answers: Vec::new(),
            scratch: vec![0; SCRATCH_BYTES],
            known: false,
            lost: false,
            has_flushed: false,
            abandoning: false,
            ended: false,
            now,
            polling: Polling::default(),
            answered: None,
        })
    }

    /// Runs until it is told to end, and reports its end.
    pub(crate) fn run(mut self) {
        let reports = Arc::clone(&self.setup.reports);
        let served = catch_unwind(AssertUnwindSafe(|| {
            let result = self.serve();
            self.backend.detach(&self.setup.metrics, self.table.load());
            result
        }));
        // Without this report control would wait for ever for its orders to be executed.
        reports.put(Report::Ended(served.unwrap_or_else(|_| Err(anyhow!("a worker panicked")))));
    }

    fn serve(&mut self) -> anyhow::Result<()> {
        let mut ready = Vec::new();
        let mut more = false;
        while !self.ended {
            let timeout = if more { Some(Duration::ZERO) } else { self.timeout() };
            self.poller.wait(&mut ready, timeout).context("wait for events")?;
            self.now = Instant::now();
            if self.backend.woke(self.now, more || !ready.is_empty()) {
                self.rest();
            }

            for (token, flags) in &ready {
                match *token {
                    ORDERS => self.execute_orders(),
                    LINK => self.link_ready()?,
                    // `settle` looks for completions in every iteration.
                    DOORBELL => {}
                    queue => self.kicked((queue - QUEUES) as u16, *flags),
                }
            }

            self.deadlines()?;
            more = self.settle()?;
            if self.backend.is_update_due(self.now) {
                self.tell_state();
                self.report_counts()?;
            }
        }
        Ok(())
    }

    /// Tells control whether the guest waits for the gateway.
    fn tell_state(&mut self) {
        let waited = self.backend.waits();
        let oldest = self.table.oldest().into_iter().chain(self.silent_since()).min();
        let waits = self.backend.update_waits(self.now, oldest);
        if waits != waited {
            self.setup.reports.put(Report::Waits { worker: self.setup.number, waits });
        }
    }

    /// Polls the queues for a moment if the guest's next request is likely to come soon. During
    /// that time the guest need not notify. Returns true if a request has come.
    fn look(&mut self) -> bool {
        if !self.table.is_empty() {
            return false;
        }
        let answered = *self.answered.get_or_insert_with(Instant::now);
        let mut now = answered;
        if self.polling.window() > Duration::ZERO {
            self.setup.metrics.polls.inc();
        }
        while now - answered < self.polling.window() {
            now = Instant::now();
            if self.queues.values().any(|served| served.can_fetch() && served.queue.has_work()) {
                self.now = now;
                self.setup.metrics.poll_hits.inc();
                return true;
            }
            std::hint::spin_loop();
        }
        false
    }

    fn timeout(&self) -> Option<Duration> {
        let look = |served: &ServedQueue| {
            served.is_open() && (served.has_no_kick() || served.outside_since.is_some())
        };
        let look = self.queues.values().any(look);
        let look = look.then(|| self.now + LOOK_EVERY);
        [self.backend.deadline(|| self.table.oldest()), look, self.loans_deadline()]
            .into_iter()
            .flatten()
            .min()
            .map(|at| at.saturating_duration_since(Instant::now()))
    }

    fn kicked(&mut self, queue: u16, flags: EventFlags) {
        let Some(served) = self.queues.get_mut(&queue) else { return };
        let result = if flags.intersects(EventFlags::ERR | EventFlags::HUP) {
            Err(std::io::ErrorKind::BrokenPipe.into())
        } else {
            served.kicked()
        };
        if let Err(error) = result {
            // epoll would report the broken descriptor for ever.
            if served.set(Doorbell::Kick, None, &self.poller, QUEUES + u64::from(queue)).is_ok() {
                self.break_down(queue, QueueError::Doorbell(error.to_string()));
            }
        }
    }

    fn deadlines(&mut self) -> anyhow::Result<()> {
        let now = self.now;
        if let Err(why) = self.backend.tick(now, &self.poller, || self.table.has_changes()) {
            self.link_failed(&why)?;
        }

        if let Some((down_since, cutoff)) = self.backend.expiry(now) {
            while let Some(entry) = self.table.expire(down_since, cutoff) {
                self.fail(entry, Fault::Unavailable(Unavailable::Unreachable));
            }
        }
        Ok(())
    }

    /// Fetches, sends and answers until nothing is left to do. Returns true if it stopped early and
    /// must be called again at once.
    fn settle(&mut self) -> anyhow::Result<bool> {
        for _ in 0..ROUNDS_PER_ITERATION {
            self.take_answers()?;
            self.execute_deferred();
            let room = self.fetch_all();
            self.begin_last_flushes();
            self.flush()?;
            self.queues.values_mut().for_each(ServedQueue::publish);
            // A link that has just ended has returned the queues.
            let more = self.lend_queues()? || (!self.deferred.is_empty() && !self.has_lent());
            let more = (room && (self.look() || self.listen_all())) | self.has_answers() | more;
            if !more && self.backend.sleep() {
                self.finish();
                return Ok(false);
            }
        }
        self.finish();
        Ok(true)
    }

    /// Asks for notifications from all queues. Returns whether a queue got work before that, of
    /// which no notification will tell.
    fn listen_all(&mut self) -> bool {
        let open = self.queues.values_mut().filter(|served| served.can_fetch());
        // `count` asks every queue; `any` would stop at the first with work.
        open.filter_map(|served| served.queue.listen().then_some(())).count() > 0
    }

    /// Reports queues that have stopped or paused, and the end of an abandoned connection's
    /// requests.
    fn finish(&mut self) {
        let lent = if self.has_lent() { self.loan_report.inflight } else { 0 };
        self.setup.metrics.inflight.set(self.table.len() as i64 + i64::from(lent));
        self.setup.metrics.link_wakeups.inc_by(self.backend.new_doorbells());

        let flushed = self.queues.iter().filter(|(_, served)| served.last_flush == LastFlush::Over);
        let flushed: Vec<u16> = flushed.map(|(queue, _)| *queue).collect();
        for queue in flushed {
            let Some(mut served) = self.queues.remove(&queue) else { continue };
            if served.pausing.take().is_some() {
                self.report(Done::Other);
            }
            if served.stopping {
                self.report(Done::Stopped { queue, next_available: served.queue.next_available() });
                served.end(&self.poller);
            } else {
                served.last_flush = LastFlush::Due;
                self.queues.insert(queue, served);
            }
        }
        if self.abandoning && self.table.is_empty() {
            self.abandoning = false;
            self.report(Done::Abandoned);
        }
    }

    /// Gives memory back after a quiet time.
    fn rest(&mut self) {
        if self.table.is_empty() {
            self.scratch = vec![0; SCRATCH_BYTES];
            self.spare = Vec::new();
            self.answers = Vec::new();
            if let Some((ring, _)) = self.backend.ring() {
                ring.forget_memories();
            }
            allocator::trim();
        }
    }

    fn has_answers(&mut self) -> bool {
        self.backend.ring_has_answers() || self.backend.lent.has_completions()
    }
}

#[cfg(test)]
mod tests;
