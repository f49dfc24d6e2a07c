//! A link whose requests and replies travel over its socket, data included.
//!
//! Run by [`link`](super) for a nebd of an earlier build, which has no ring. Reads requests, starts
//! them, collects completed ones and writes the replies.

mod frame_reader;
mod frame_writer;

use super::{
    ContractViolation, Ending, Links, Signal, WindsUp, data_of, fitting, next_signal,
    predecessors_ended, wind_up,
};
use crate::engine::EngineAnswer;
use crate::metrics::Metrics;
use crate::session::PartedSocket;
use crate::session::admission::Permit;
use crate::session::throttle::Held;
use crate::session::{Membership, Session};
use bytes::Bytes;
use frame_reader::{Arrival, FrameReader};
use frame_writer::FrameWriter;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use spline_link::{Header, Message};
use spline_types::{BlockRequest, Completion, Fault};
use std::future::{Future, poll_fn};
use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::net::UnixStream;
use tracing::{info, warn};

pub(super) struct Link {
    reader: FrameReader,
    writer: FrameWriter,
    running: FuturesUnordered<Running>,
    session: Arc<Session>,
    metrics: Arc<Metrics>,
    read_only: bool,
}

impl Link {
    pub(super) fn new(
        stream: UnixStream,
        session: Arc<Session>,
        read_only: bool,
        links: &Links,
    ) -> Self {
        let (read, write) = stream.into_split();
        Self {
            reader: FrameReader::new(read, links.buffers.clone(), Held::new(&session.throttle)),
            writer: FrameWriter::new(write),
            running: FuturesUnordered::new(),
            session,
            metrics: Arc::clone(&links.metrics),
            read_only,
        }
    }

    /// Serves the link until it ends.
    pub(super) async fn run(
        mut self,
        mut membership: Membership,
        socket: Arc<OwnedFd>,
        drain_limit: Duration,
    ) -> PartedSocket {
        let ending = match predecessors_ended(&mut membership).await {
            Ok(()) => self.serve_until_ending(&mut membership).await,
            Err(ending) => ending,
        };
        membership.refuse_orders();
        if matches!(ending, Ending::Gone) {
            self.writer.discard();
        }
        wind_up(&mut self, &ending, &membership.session, drain_limit).await;
        info!(volume = %self.session.name, reason = %ending, "link is closed");
        // Abandoned requests are dropped before others learn that this link has ended.
        drop(self);
        drop(membership);
        matches!(ending, Ending::Detached).then_some(socket)
    }

    async fn serve_until_ending(&mut self, membership: &mut Membership) -> Ending {
        loop {
            tokio::select! {
                biased;
                ending = poll_fn(|cx| self.poll_serve(cx)) => return ending,
                signal = next_signal(membership) => match signal {
                    // Unread requests are in the socket, so the link can not be handed over. The
                    // order is dropped.
                    Signal::End(Ending::Frozen(_)) => {}
                    Signal::End(ending) => return ending,
                    Signal::Recall => {}
                    Signal::Resized(size) => {
                        self.writer.push(&Header::bare(Message::Resized { size }));
                    }
                }
            }
        }
    }

    /// Reads, executes and answers requests until the link ends.
    fn poll_serve(&mut self, cx: &mut Context<'_>) -> Poll<Ending> {
        loop {
            let mut moved = false;
            while let Poll::Ready(arrival) = self.reader.poll_next(cx, &self.session.admission) {
                moved = true;
                match arrival {
                    Ok(Arrival::Request(request, payload, permit)) => {
                        self.start(request, payload, permit)
                    }
                    Ok(Arrival::Detach) => return Poll::Ready(Ending::Detached),
                    Ok(Arrival::Closed) => return Poll::Ready(Ending::Gone),
                    Err(error) => return Poll::Ready(self.broken(&error)),
                }
            }
            moved |= self.collect(cx);
            if let Poll::Ready(Err(error)) = self.writer.poll_flush(cx) {
                return Poll::Ready(self.broken(&ContractViolation::Socket(error)));
            }
            if !moved {
                return Poll::Pending;
            }
        }
    }

    fn broken(&self, error: &ContractViolation) -> Ending {
        warn!(volume = %self.session.name, %error, "link is closed because of an error");
        Ending::Gone
    }

    fn start(&mut self, request: BlockRequest, payload: Bytes, permit: Permit) {
        self.metrics.started(request.op, data_of(&request).into());
        let work = match self.session.ensure_allowed(&request, self.read_only) {
            Ok(()) => Work::Engine(self.session.execute(request, payload)),
            Err(fault) => Work::Refused(fault),
        };
        let metrics = Arc::clone(&self.metrics);
        self.running.push(Running {
            request,
            work,
            permit: Some(permit),
            since: Instant::now(),
            metrics,
        });
    }

    /// Queues the replies to completed requests. Returns whether there were any.
    fn collect(&mut self, cx: &mut Context<'_>) -> bool {
        let mut any = false;
        while let Poll::Ready(Some(ended)) = self.running.poll_next_unpin(cx) {
            any = true;
            // Fenced by the process that this one hands over to: the request is withdrawn, and
            // nebd sends it again.
            let withdrawn = ended.answer == Err(Fault::Fenced) && self.session.withdraws();
            let op = ended.request.op;
            let bytes = data_of(&ended.request).into();
            if withdrawn {
                self.metrics.dropped(op, bytes);
                continue;
            }
            let fault = ended.answer.as_ref().err().copied();
            if fault.is_some() && self.writer.is_deaf() {
                // nebd has disconnected, so no guest sees this error.
                self.metrics.dropped(op, bytes);
                continue;
            }
            self.metrics.ended(&self.session.metrics, op, bytes, fault, ended.took);
            reply(&mut self.writer, ended);
        }
        any
    }
}

impl WindsUp for Link {
    fn poll_ended(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self.collect(cx) {}
        // A failed socket empties the outbox. Then only the requests are waited for.
        let _ = self.writer.poll_flush(cx);
        if self.running.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer.poll_flush(cx)
    }

    fn push(&mut self, message: Message) {
        self.writer.push(&Header::bare(message));
    }
}

/// Queues the reply to a request (`complete_once`).
fn reply(writer: &mut FrameWriter, ended: Ended) {
    let Ended { request, answer, permit, .. } = ended;
    let done = |payload: usize| Header::reply(request.id, Completion::Done(()), payload as u32);
    match answer {
        Ok(EngineAnswer::Done) => writer.push_reply(&done(0), [], permit),
        Ok(EngineAnswer::Data(parts)) => {
            let length: usize = parts.iter().map(Bytes::len).sum();
            writer.push_reply(&done(length), parts, permit);
        }
        Ok(EngineAnswer::Extents(extents)) => {
            let payload = Bytes::from(spline_link::extents::encode(&extents));
            writer.push_reply(&done(payload.len()), [payload], permit);
        }
        Err(fault) => {
            writer.push_reply(&Header::reply(request.id, Completion::Failed(fault), 0), [], permit)
        }
    }
}

/// A running request. If it is dropped before it has ended, it removes itself from the metrics.
struct Running {
    request: BlockRequest,
    work: Work,
    /// Present until the request has ended.
    permit: Option<Permit>,
    since: Instant,
    metrics: Arc<Metrics>,
}

enum Work {
    Engine(BoxFuture<'static, Result<EngineAnswer, Fault>>),
    Refused(Fault),
}

struct Ended {
    request: BlockRequest,
    answer: Result<EngineAnswer, Fault>,
    permit: Permit,
    took: Duration,
}

impl Future for Running {
    type Output = Ended;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Ended> {
        let answer = match &mut self.work {
            Work::Engine(future) => std::task::ready!(future.as_mut().poll(cx)),
            Work::Refused(fault) => Err(*fault),
        };
        let request = self.request;
        let answer = answer.and_then(|answer| fitting(&request, answer));
        let permit = self.permit.take().expect("a future is not polled after it is ready");
        Poll::Ready(Ended { request, answer, permit, took: self.since.elapsed() })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if self.permit.is_some() {
            self.metrics.dropped(self.request.op, data_of(&self.request).into());
        }
    }
}
