//! A link whose requests travel in a ring of shared memory, and their data in memory that nebd
//! shares.
//!
//! Run by [`link`](super). In each iteration the link takes new requests from the ring, starts
//! them, collects completed ones and publishes their answers. Then it waits for the doorbell, for a
//! frame, or for a reason to end. Data is copied between nebd's memory and the gateway's.
//! [`handover`] hands the link over to another process of this gateway.
//!
//! `complete_once`: a request is answered when its ticket leaves the table.
//! `guest_cannot_crash_us`: what nebd wrote is checked by the ring and by
//! [`memory_regions`](crate::link::memory_regions). `bounded`: each request needs a permit; without
//! one it stays in the ring. nebd's memory is touched only while the link, or the process that
//! resumes it, holds the request: before the next link is served, the requests of this one must
//! have ended.

mod handover;
mod requests;

use super::control::{Control, Incoming};
use super::{
    ContractViolation, Ending, Links, Signal, WindsUp, next_signal, predecessors_ended, wind_up,
};
use crate::engine::buffer::BufferPool;
use crate::engine::doorbell::Doorbell;
use crate::link::memory_regions::{Regions, SharedData};
use crate::metrics::Metrics;
use crate::session::PartedSocket;
use crate::session::admission::Permit;
use crate::session::frozen_link::LinkFacts;
use crate::session::throttle::Held;
use crate::session::{Membership, Session};
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use requests::{Connection, NotDone, Requests, RunningRequest};
use spline_link::Message;
use spline_link::ring::{GatewayRing, Piece};
use spline_types::{BlockRequest, Fault};
use std::future::poll_fn;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tracing::{info, warn};

/// Most iterations before the link yields to the other tasks of its thread.
const ITERATIONS_MAX: usize = 32;
/// Longest time before it yields. Engines that find the data in the page cache copy it during a
/// iteration.
const ITERATIONS_TIME: Duration = Duration::from_millis(1);
/// Most requests taken in one iteration, so that completed ones are answered soon.
const TAKES_PER_ITERATION: usize = 128;

/// The ticket of a completed request, and its result: bytes of extents, or why it was not executed.
type Answer = (u32, Result<u32, NotDone>);

pub(super) struct RingLink {
    control: Control,
    /// The connection to nebd; empty before the link is served.
    connection: Arc<Connection>,
    ring: GatewayRing,
    doorbell: Doorbell,
    regions: Arc<Regions>,
    running: FuturesUnordered<BoxFuture<'static, Answer>>,
    requests: Requests,
    /// Requests that wait because of the volume's limits.
    held: Held<(BlockRequest, SharedData)>,
    /// A request that waits for its permit.
    waiting: Option<(BlockRequest, SharedData, BoxFuture<'static, Permit>)>,
    /// Reused in each iteration.
    pieces: Vec<Piece>,
    session: Arc<Session>,
    metrics: Arc<Metrics>,
    buffers: BufferPool,
    facts: LinkFacts,
    /// Why the link ends, if nebd said so while requests were taken.
    over: Option<Ending>,
    /// nebd no longer reads answers.
    deaf: bool,
}

impl RingLink {
    /// Makes the link from a ring and its doorbell.
    ///
    /// # Errors
    /// If the doorbell can not be polled.
    pub(super) fn new(
        control: Control,
        ring: GatewayRing,
        doorbell: OwnedFd,
        facts: LinkFacts,
        session: &Arc<Session>,
        links: &Links,
    ) -> io::Result<Self> {
        Ok(Self {
            control,
            connection: Arc::default(),
            ring,
            doorbell: Doorbell::new(doorbell)?,
            regions: Arc::default(),
            running: FuturesUnordered::new(),
            requests: Requests::default(),
            held: Held::new(&session.throttle),
            waiting: None,
            pieces: Vec::new(),
            session: Arc::clone(session),
            metrics: Arc::clone(&links.metrics),
            buffers: links.buffers.clone(),
            facts,
            over: None,
            deaf: false,
        })
    }

    /// Serves the link until it ends.
    pub(super) async fn run(
        mut self,
        mut membership: Membership,
        socket: Arc<OwnedFd>,
        drain_limit: Duration,
    ) -> PartedSocket {
        let volume = self.session.name.clone();
        self.connection = Arc::new(Connection::new(Arc::downgrade(&socket)));
        let ending = match predecessors_ended(&mut membership).await {
            Ok(()) => self.serve_until_ending(&mut membership).await,
            Err(ending) => ending,
        };
        membership.refuse_orders();
        let detached = matches!(ending, Ending::Detached);
        if let Ending::Frozen(freeze) = ending {
            self.freeze(freeze).await;
            info!(%volume, "link is handed over");
        } else {
            self.deaf = matches!(ending, Ending::Gone);
            wind_up(&mut self, &ending, &membership.session, drain_limit).await;
            for given_up in self.requests.drain() {
                self.metrics.dropped(given_up.request.op, super::data_of(&given_up.request).into());
            }
            info!(%volume, reason = %ending, "link is closed");
            // Abandoned requests are dropped before others learn that this link has ended.
            drop(self);
        }
        drop(membership);
        detached.then_some(socket)
    }

    async fn serve_until_ending(&mut self, membership: &mut Membership) -> Ending {
        loop {
            tokio::select! {
                biased;
                ending = poll_fn(|cx| self.poll_serve(cx)) => return ending,
                signal = next_signal(membership) => match signal {
                    Signal::End(ending) => return ending,
                    Signal::Recall => {}
                    Signal::Resized(size) => self.control.push(Message::Resized { size }),
                }
            }
        }
    }

    /// Takes, executes and answers requests until the link ends.
    fn poll_serve(&mut self, cx: &mut Context<'_>) -> Poll<Ending> {
        self.ring.wake();
        match self.iterate(cx) {
            Ok(Poll::Pending) => Poll::Pending,
            Ok(Poll::Ready(ending)) => Poll::Ready(ending),
            Err(error) => {
                warn!(volume = %self.session.name, %error, "link is closed because of an error");
                Poll::Ready(Ending::Gone)
            }
        }
    }

    fn iterate(&mut self, cx: &mut Context<'_>) -> Result<Poll<Ending>, ContractViolation> {
        if let Some(ending) = self.hear(cx)? {
            return Ok(Poll::Ready(ending));
        }

        let since = Instant::now();
        for _ in 0..ITERATIONS_MAX {
            let taken = self.take(cx)?;
            let ended = self.collect(cx)?;
            let moved = ended || taken;
            if let Some(ending) = self.over.take() {
                return Ok(Poll::Ready(ending));
            }
            self.publish();
            if let Poll::Ready(Err(error)) = self.control.poll_flush(cx) {
                return Err(error.into());
            }
            if moved || (self.waiting.is_none() && !self.ring.sleep()?) {
                if since.elapsed() > ITERATIONS_TIME {
                    break;
                }
                continue;
            }
            match self.doorbell.poll(cx)? {
                Poll::Pending => return Ok(Poll::Pending),
                Poll::Ready(()) => self.ring.wake(),
            }
        }

        // Lets other tasks run first.
        cx.waker().wake_by_ref();
        Ok(Poll::Pending)
    }

    /// Publishes new answers, and wakes nebd if it sleeps.
    fn publish(&mut self) {
        if self.ring.publish() {
            self.metrics.link_wakeups.inc();
        }
    }

    /// Processes the frames that nebd has sent.
    fn hear(&mut self, cx: &mut Context<'_>) -> Result<Option<Ending>, ContractViolation> {
        while let Poll::Ready(said) = self.control.poll_next(cx) {
            let regions = match said? {
                Incoming::Region(number, memory) => {
                    self.regions.with(number, memory).ok_or(ContractViolation::Region(number))
                }
                Incoming::RegionGone(number) => {
                    self.regions.without(number).ok_or(ContractViolation::Region(number))
                }
                Incoming::Detach => return Ok(Some(Ending::Detached)),
                Incoming::Closed => return Ok(Some(Ending::Gone)),
            };
            self.regions = Arc::new(regions?);
        }
        Ok(None)
    }

    /// Takes requests from the ring and starts them, as long as there are permits. Returns whether
    /// it took any.
    fn take(&mut self, cx: &mut Context<'_>) -> Result<bool, ContractViolation> {
        let now = Instant::now();
        self.held.look();
        if let Some((request, data, mut permit)) = self.waiting.take() {
            match permit.as_mut().poll(cx) {
                Poll::Ready(permit) => self.start(request, data, permit, now),
                Poll::Pending => {
                    self.waiting = Some((request, data, permit));
                    return Ok(false);
                }
            }
        }
        for taken in 0..TAKES_PER_ITERATION {
            let Some((request, data)) = self.next(cx)? else { return Ok(taken > 0) };
            let bytes = super::data_of(&request);
            match self.session.admission.try_acquire(bytes) {
                Some(permit) => self.start(request, data, permit, now),
                None => {
                    self.waiting = Some((request, data, self.session.admission.acquire(bytes)));
                    // Registers the waker, or continues at once.
                    return self.take(cx).map(|_| true);
                }
            }
        }
        Ok(true)
    }

    /// The next request that the volume's limits allow: one that was held, or a new one.
    fn next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Result<Option<(BlockRequest, SharedData)>, ContractViolation> {
        if let Poll::Ready(due) = self.held.poll_next(cx) {
            return Ok(Some(due));
        }
        while let Some(request) = self.ring.pop(&mut self.pieces)? {
            if self.pieces.iter().any(|piece| !self.regions.has(piece.region)) {
                // nebd announces a region before the first request that uses it, but the runtime
                // may report the ring first.
                self.control.read_now()?;
                self.over = self.hear(cx)?;
            }
            let data = SharedData::new(&self.regions, &self.pieces)?;
            let passed = self.held.pass(&request, super::data_of(&request), (request, data));
            if passed.is_some() {
                return Ok(passed);
            }
        }
        Ok(None)
    }

    fn start(&mut self, request: BlockRequest, data: SharedData, permit: Permit, since: Instant) {
        self.metrics.started(request.op, super::data_of(&request).into());
        let refused = self.session.ensure_allowed(&request, self.facts.read_only).err();
        let ticket = self.requests.insert(RunningRequest { request, permit, since });
        if let Some(fault) = refused {
            return self.running.push(Box::pin(std::future::ready((ticket, Err(fault.into())))));
        }
        let (session, buffers) = (Arc::clone(&self.session), self.buffers.clone());
        let connection = Arc::clone(&self.connection);
        self.running.push(Box::pin(async move {
            (ticket, requests::execute(&session, &buffers, &connection, request, data).await)
        }));
    }

    /// Answers completed requests. Returns whether there were any.
    fn collect(&mut self, cx: &mut Context<'_>) -> Result<bool, ContractViolation> {
        use futures_util::stream::StreamExt;
        let mut any = false;
        while !self.running.is_empty()
            && let Poll::Ready(Some((ticket, result))) = self.running.poll_next_unpin(cx)
        {
            any = true;
            self.answer(ticket, result, Instant::now())?;
        }
        Ok(any)
    }

    fn answer(
        &mut self,
        ticket: u32,
        result: Result<u32, NotDone>,
        now: Instant,
    ) -> Result<(), ContractViolation> {
        let Some(ongoing) = self.requests.remove(ticket) else {
            tracing::error!(ticket, "engine completed an unknown request");
            return Ok(());
        };
        let result = match result {
            // Fenced by the process that this one hands over to: the request is withdrawn, and
            // nebd sends it again.
            Err(NotDone::Fault(Fault::Fenced)) if self.session.withdraws() => None,
            Err(NotDone::Left) => None,
            Err(NotDone::Fault(fault)) => Some(Err(fault)),
            Ok(payload) => Some(Ok(payload)),
        };

        let request = ongoing.request;
        let bytes = super::data_of(&request).into();
        let took = now.saturating_duration_since(ongoing.since);
        match result {
            None => self.metrics.dropped(request.op, bytes),
            // nebd has disconnected and its memory is gone, so no guest sees this error.
            Some(Err(_)) if self.deaf => self.metrics.dropped(request.op, bytes),
            Some(result) => {
                self.metrics.ended(&self.session.metrics, request.op, bytes, result.err(), took)
            }
        }

        if self.deaf {
            return Ok(());
        }
        let answer = match result {
            None => requests::withdrawn(request.id),
            Some(result) => requests::answer(request.id, result),
        };
        Ok(self.ring.push(&answer)?)
    }
}

impl WindsUp for RingLink {
    fn poll_ended(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            match self.collect(cx) {
                Ok(true) => {}
                Ok(false) => break,
                // nothing more is sent to nebd, but running requests must still end.
                Err(_) => self.deaf = true,
            }
        }
        self.publish();
        // A failed socket has nothing left to flush.
        let _ = self.control.poll_flush(cx);
        if self.requests.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.control.poll_flush(cx)
    }

    fn push(&mut self, message: Message) {
        self.control.push(message);
    }
}
