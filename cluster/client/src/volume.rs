//! The data path of one session: sends each span, attempt after attempt, until there is a definite answer. Called by the gateway's
//! cluster engine. Must never know how a guest's request was split.
//!
//! A span ends in one of four ways: with an answer, with a fault that a retry can not repair, when the policy's time is over
//! (`fail-after`), or when the session ends.

use crate::attempt::Attempts;
use crate::client::{ClientConfig, ClusterClient};
use crate::fencing::Places;
use crate::meta::{MetaError, OpenedSession};
use crate::metrics::Metrics;
use crate::retry::{Answer, Backoff, Step, judge};
use crate::route::Routes;
use crate::testimony::Testimony;
use crate::transport::{Network, Transport};
use bytes::Bytes;
use spline_types::{
    ChunkCommand, ChunkId, ChunkOp, ChunkRange, ChunkserverId, CopysetId, Epoch, Extent, Fault,
    OnUnavailable, SegmentIndex, Seq, Unavailable, VolumeId,
};
use spline_wire::chunk::decode_extents;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A span or request to the metadata server that waits this long is logged.
const SLOW: Duration = Duration::from_secs(5);

/// The part of one request that lies in one chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Span {
    /// The copyset that holds the chunk.
    pub copyset: CopysetId,
    /// The chunk.
    pub chunk: ChunkId,
    /// The operation.
    pub op: ChunkOp,
    /// The range, in bytes of the chunk.
    pub range: ChunkRange,
}

/// The answer to a span.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SpanAnswer {
    /// Written, zeroed or discarded; durable.
    Written,
    /// The bytes read, as many as the range has.
    Data(Bytes),
    /// The allocation of the range, from its start.
    Extents(Vec<Extent>),
}

/// The data path of one session. Clones share it.
#[derive(Clone)]
pub struct VolumeClient {
    pub(crate) cluster: ClusterClient,
    pub(crate) volume: VolumeId,
    pub(crate) epoch: Epoch,
    pub(crate) places: Arc<Places>,
    testimony: Arc<Testimony>,
    pub(crate) session: Arc<Session<Transport>>,
}

impl std::fmt::Debug for VolumeClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (volume, epoch) = (self.volume, self.epoch);
        f.debug_struct("VolumeClient").field("volume", &volume).field("epoch", &epoch).finish_non_exhaustive()
    }
}

impl VolumeClient {
    pub(crate) fn new(
        opened: &OpenedSession,
        cluster: ClusterClient,
        config: Arc<ClientConfig>,
        network: Arc<Transport>,
        routes: Arc<Routes>,
        metrics: Arc<Metrics>,
    ) -> Self {
        let session = Session {
            config,
            network,
            routes,
            metrics,
            attempts: Attempts::new(opened.epoch),
            policy: opened.on_unavailable,
            fence: Fence::default(),
        };
        let (volume, epoch, places) = (opened.volume, opened.epoch, Arc::new(Places::new(opened)));
        Self {
            testimony: cluster.testimonies().add(opened),
            cluster,
            volume,
            epoch,
            places,
            session: Arc::new(session),
        }
    }

    /// Carries out one span. `payload` is the data of a write, with the length of the range, in any number of parts; otherwise it is
    /// empty. While the cluster can not serve the span, waits as long as the volume's policy allows.
    ///
    /// # Errors
    /// `Fenced` once the session is lost; `Unavailable` when the policy's time is over; any other fault as the copyset returned it. After
    /// an error a write may have been carried out completely, partly or not at all.
    pub async fn execute(&self, span: Span, payload: Vec<Bytes>) -> Result<SpanAnswer, Fault> {
        self.session.execute(span, payload).await
    }

    /// Allocates a segment. While no metadata server answers, waits as long as the volume's policy allows.
    ///
    /// # Errors
    /// As [`VolumeClient::execute`]; `NoSpace` if the cluster is full.
    pub async fn allocate_segment(&self, index: SegmentIndex) -> Result<Arc<[CopysetId]>, Fault> {
        let ask = || self.cluster.allocate_segment(self.volume, self.epoch, index);
        let copysets = self.of_metadata(&format!("allocate segment {index}"), ask).await?;
        self.places.add(index, &copysets);
        self.testimony.allocated(index, &copysets);
        Ok(copysets)
    }

    /// Calls the metadata server with `ask`. While none answers, waits as long as the volume's policy allows. `what` describes the call
    /// in the log.
    pub(crate) async fn of_metadata<T, A>(&self, what: &str, ask: impl Fn() -> A) -> Result<T, Fault>
    where
        A: Future<Output = Result<T, MetaError>>,
    {
        let (session, volume) = (&self.session, self.volume);
        let started = Instant::now();
        let give_up_at = session.give_up_at(started);
        let mut backoff = Backoff::new(&session.config);
        let mut told = false;
        loop {
            let error = match session.fence.or_fenced(ask()).await? {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            let fault = error.fault();
            if fault == Fault::Fenced {
                self.fence();
            }
            if !matches!(fault, Fault::Unavailable(_)) || passed(give_up_at) {
                tracing::warn!(%error, %volume, "can not {what}");
                return Err(fault);
            }
            let waited = started.elapsed();
            if waited > SLOW && !std::mem::replace(&mut told, true) {
                tracing::warn!(%error, %volume, ?waited,
                    "requests wait for the metadata server to {what}; check that it runs and can be reached");
            }
            let pause = backoff.pause(&mut rand::rng());
            session.fence.or_fenced(tokio::time::sleep_until(until(pause, give_up_at))).await?;
        }
    }

    /// Ends the session, because it is lost: every waiting span fails with `Fenced`, and so does every later one.
    pub fn fence(&self) {
        self.session.fence.shut();
    }

    /// Whether the session is lost.
    pub fn is_fenced(&self) -> bool {
        self.session.fence.is_shut()
    }

    /// Waits until the session is lost.
    pub(crate) async fn fenced(&self) {
        self.session.fence.shut_down().await;
    }
}

/// The state that all spans of one session share.
pub(crate) struct Session<N> {
    pub(crate) config: Arc<ClientConfig>,
    pub(crate) network: Arc<N>,
    pub(crate) routes: Arc<Routes>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) attempts: Attempts,
    pub(crate) policy: OnUnavailable,
    pub(crate) fence: Fence,
}

/// The progress of one span.
struct Progress {
    /// The highest seq that was abandoned, that is, given up without a definite answer.
    abandoned: Option<Seq>,
    /// Replicas asked since the last pause.
    asked: Vec<ChunkserverId>,
    backoff: Backoff,
    started: Instant,
    /// When the span fails if there is no answer by then.
    give_up_at: Option<Instant>,
    told: bool,
}

impl<N: Network> Session<N> {
    pub(crate) async fn execute(&self, span: Span, payload: Vec<Bytes>) -> Result<SpanAnswer, Fault> {
        self.execute_until(span, payload, self.give_up_at(Instant::now())).await
    }

    /// As [`Session::execute`], but the span fails at `give_up_at`, not when the volume's policy says.
    pub(crate) async fn execute_until(
        &self,
        span: Span,
        payload: Vec<Bytes>,
        give_up_at: Option<Instant>,
    ) -> Result<SpanAnswer, Fault> {
        let started = Instant::now();
        let inflight = self.metrics.enter();
        let result = match self.fence.or_fenced(self.drive(span, payload, started, give_up_at)).await {
            Ok(Ok(data)) => answer_of(&span, data),
            Ok(Err(fault)) => Err(fault),
            Err(fenced) => Err(fenced),
        };
        if result == Err(Fault::Fenced) {
            self.fence.shut();
        }
        drop(inflight);
        self.metrics.answered(span.op, started.elapsed(), result.as_ref().err().copied());
        result
    }

    /// When a request that started then fails according to the volume's policy.
    pub(crate) fn give_up_at(&self, started: Instant) -> Option<Instant> {
        match self.policy {
            OnUnavailable::Wait => None,
            OnUnavailable::FailAfter(limit) => Some(started + limit),
        }
    }

    async fn drive(
        &self,
        span: Span,
        payload: Vec<Bytes>,
        started: Instant,
        give_up_at: Option<Instant>,
    ) -> Result<Bytes, Fault> {
        let mut progress = Progress {
            abandoned: None,
            asked: Vec::new(),
            backoff: Backoff::new(&self.config),
            started,
            give_up_at,
            told: false,
        };
        let result = loop {
            // Rule 1 of no_late_duplicate.
            self.settled(&span, &progress).await;
            if passed(progress.give_up_at) {
                break Err(Fault::Unavailable(Unavailable::Unreachable));
            }
            let Some((server, address)) = self.routes.target(span.copyset, &progress.asked) else {
                self.routes.ask(&self.network, span.copyset);
                self.pause(&span, &mut progress).await;
                continue;
            };
            match self.attempt(&span, &payload, server, address, &mut progress).await {
                Step::Finish(result) => break result,
                Step::Elsewhere { reason, leader_hint } => {
                    self.metrics.retried(reason);
                    progress.asked.push(server);
                    self.routes.doubt(span.copyset, server);
                    if let Some(leader) = leader_hint.filter(|&leader| leader != server) {
                        self.routes.believe(span.copyset, leader);
                    }
                    tracing::debug!(chunk = %span.chunk, copyset = %span.copyset, chunkserver = %server,
                        reason = reason.name(), "span tries another replica");
                }
                Step::Later { reason } => {
                    self.metrics.retried(reason);
                    self.pause(&span, &mut progress).await;
                }
            }
        };
        // Rule 2 of no_late_duplicate.
        self.settled(&span, &progress).await;
        result
    }

    /// Makes one attempt: sends the command, waits for the answer and judges the outcome.
    async fn attempt(
        &self,
        span: &Span,
        payload: &[Bytes],
        server: ChunkserverId,
        address: SocketAddr,
        progress: &mut Progress,
    ) -> Step {
        let attempt = self.attempts.begin(span.copyset);
        let &Span { copyset, chunk, op, range } = span;
        let command =
            ChunkCommand { copyset, chunk, op, range, fence: attempt.fence, view: spline_types::View::PLAIN };
        let deadline = until(self.config.attempt_timeout, progress.give_up_at);
        let outcome = self.network.attempt(address, &command, payload.to_vec(), deadline).await;
        if let Ok(Answer { result: Ok(_), .. }) = outcome {
            self.routes.believe(copyset, server);
        }
        let judgement = judge(op, outcome);
        if judgement.abandoned {
            self.metrics.abandoned.inc();
            progress.abandoned = Some(attempt.fence.seq);
        }
        judgement.step
    }

    async fn settled(&self, span: &Span, progress: &Progress) {
        if let Some(seq) = progress.abandoned {
            self.attempts.settled(span.copyset, seq).await;
        }
    }

    /// Pauses. Afterwards all replicas may be asked again.
    async fn pause(&self, span: &Span, progress: &mut Progress) {
        let waited = progress.started.elapsed();
        if waited > SLOW && !std::mem::replace(&mut progress.told, true) {
            tracing::warn!(chunk = %span.chunk, copyset = %span.copyset, op = span.op.name(), ?waited,
                asked = ?progress.asked, "span waits for its copyset; check that its chunkservers run");
        }
        let pause = until(progress.backoff.pause(&mut rand::rng()), progress.give_up_at);
        let pause = pause.saturating_duration_since(Instant::now());
        if self.routes.target(span.copyset, &[]).is_none() {
            self.routes.learned_within(pause).await;
        } else {
            tokio::time::sleep(pause).await;
        }
        progress.asked.clear();
    }
}

fn passed(limit: Option<Instant>) -> bool {
    limit.is_some_and(|limit| Instant::now() >= limit)
}

/// The time `after` from now, but not later than the limit.
fn until(after: Duration, limit: Option<Instant>) -> Instant {
    let at = Instant::now() + after;
    limit.map_or(at, |limit| limit.min(at))
}

/// Checks that a reply contains what the span asked for.
fn answer_of(span: &Span, data: Bytes) -> Result<SpanAnswer, Fault> {
    let fits = |fine: bool, what: &str| {
        if !fine {
            tracing::error!(chunk = %span.chunk, range = ?span.range, bytes = data.len(), "chunkserver returned an invalid answer: {what}");
        }
        if fine { Ok(()) } else { Err(Fault::Internal) }
    };
    match span.op {
        ChunkOp::Write | ChunkOp::WriteZeroes | ChunkOp::Discard => Ok(SpanAnswer::Written),
        ChunkOp::Fill => Ok(SpanAnswer::Written),
        ChunkOp::Cover | ChunkOp::Changes => Ok(SpanAnswer::Data(data)),
        ChunkOp::Read | ChunkOp::Peek => {
            fits(data.len() == span.range.length() as usize, "wrong number of bytes")?;
            Ok(SpanAnswer::Data(data))
        }
        ChunkOp::Status => {
            let extents = decode_extents(&data).unwrap_or_default();
            let total: u64 = extents.iter().map(|extent| extent.length).sum();
            fits(total == u64::from(span.range.length()), "extents do not cover the range")?;
            Ok(SpanAnswer::Extents(extents))
        }
    }
}

/// Marks the end of a session, which is final.
#[derive(Debug, Default)]
pub(crate) struct Fence {
    shut: AtomicBool,
    change: Notify,
}

impl Fence {
    pub(crate) fn shut(&self) {
        self.shut.store(true, Ordering::SeqCst);
        self.change.notify_waiters();
    }

    fn is_shut(&self) -> bool {
        self.shut.load(Ordering::SeqCst)
    }

    async fn shut_down(&self) {
        // Created before the check, so that no change is missed.
        let change = self.change.notified();
        if !self.is_shut() {
            change.await;
        }
    }

    /// Returns the result of `work`, or `Fenced` if the session ends first.
    async fn or_fenced<T>(&self, work: impl Future<Output = T>) -> Result<T, Fault> {
        tokio::select! {
            biased;
            () = self.shut_down() => Err(Fault::Fenced),
            done = work => Ok(done),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
