//! Sends reads to the replica on this host, where `LocalReads` allows it, and tells that what the
//! leader has answered. Must never know retries: whatever goes wrong here is left to the leader.

use super::{ChunkView, NO_SESSION, Session, Span, Writers};
use crate::local_reads::Subject;
use crate::retry::{Answer, Outcome};
use crate::route::LocalReplica;
use crate::transport::Network;
use bytes::Bytes;
use futures_util::FutureExt;
use spline_process::clock::Moment;
use spline_types::space::SpacePriority;
use spline_types::{ChunkCommand, ChunkOp, Fault, FenceTag, View};
use spline_wire::CallError;
use spline_wire::chunk_messages::{ReadMode, RequestTerms};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// A local replica that answers no read for so long is avoided.
const SILENCE: Duration = Duration::from_millis(20);
/// So is one that answers other reads, but not this one for so long.
const READ_LIMIT: Duration = Duration::from_millis(250);

/// A change of the session that has been sent. Unless it is told its place in the log, it counts as
/// failed when it is dropped.
pub(super) struct SentChange<'a, N: Network> {
    session: &'a Session<N>,
    span: Span,
    pub(super) index: Option<u64>,
}

impl<'a, N: Network> SentChange<'a, N> {
    pub(super) fn new(session: &'a Session<N>, span: Span) -> Self {
        Self { session, span, index: None }
    }
}

impl<N: Network> Drop for SentChange<'_, N> {
    fn drop(&mut self) {
        let Span { copyset, chunk, range, .. } = self.span;
        let mut reads = self.session.local_reads.lock();
        match self.index {
            Some(index) => {
                reads.of(copyset).note_change(range.in_volume(chunk.index), index, Moment::now());
            }
            None => reads.of(copyset).note_failure(),
        }
    }
}

/// A read's request for a grant.
pub(super) struct GrantRequest {
    pub(super) mode: ReadMode,
    subject: Subject,
    since: Moment,
}

impl<N: Network> Session<N> {
    /// As [`Session::call_with`], but a read goes to the replica on this host if it may.
    pub(crate) async fn call_nearest(
        &self,
        priority: SpacePriority,
        span: Span,
        aim: ChunkView,
        payload: Vec<Bytes>,
        give_up_at: Option<Instant>,
    ) -> Result<Bytes, Fault> {
        match self.read_locally(span, aim).await {
            Some(body) => Ok(body),
            None => self.call_with(priority, span, aim, payload, give_up_at).await,
        }
    }

    /// Returns the local replica's answer to a read; `None` if the leader must be asked.
    pub(crate) async fn read_locally(&self, span: Span, aim: ChunkView) -> Option<Bytes> {
        let subject = subject_of(&span, aim, self.writers)?;
        let replica = self.routes.local_replica(span.copyset)?;
        if self.is_changing(subject) || self.fence.is_shut() {
            return None;
        }
        let needed = self.local_reads.lock().of(span.copyset).needed(subject, Moment::now())?;

        let started = Instant::now();
        // Boxed, so that the state of every request stays small.
        let outcome = Box::pin(self.ask_follower(&span, aim, replica, needed)).await;
        let is_banned = self.network.is_banned(replica.server);
        let (Ok(Answer { result: Ok(body), .. }), false) = (&outcome, is_banned) else {
            self.local_reads.lock().of(span.copyset).note_refusal(Moment::now());
            if outcome.is_err() {
                self.routes.avoid(replica.server);
            }
            self.metrics.local_refusals.inc();
            return None;
        };

        // The replica may have applied a change that began meanwhile, and the leader may not.
        if self.is_overtaken(&span, subject) || self.fence.is_shut() {
            return None;
        }
        self.metrics.local_reads.inc();
        self.metrics.answered(span.op, started.elapsed());
        Some(body.clone())
    }

    async fn ask_follower(
        &self,
        &Span { copyset, chunk, op, range }: &Span,
        aim: ChunkView,
        replica: LocalReplica,
        needed: u64,
    ) -> Outcome {
        let (fence, view) = match aim {
            ChunkView::Session { layered } => (
                FenceTag { epoch: self.attempts.epoch(), ..NO_SESSION },
                View { era: self.eras.now(), snapshot: false, layered },
            ),
            ChunkView::Anybody(view) => (NO_SESSION, view),
        };
        let command = ChunkCommand { copyset, chunk, op, range, fence, view };
        let terms = RequestTerms { mode: ReadMode::Follower { needed }, ..Default::default() };
        let deadline = Instant::now() + READ_LIMIT;

        let _inflight = self.metrics.enter();
        let attempt = self.network.attempt(replica.address, &command, terms, Vec::new(), deadline);
        let mut attempt = std::pin::pin!(attempt);
        let counted =
            |outcome: Outcome| outcome.inspect(|_| self.routes.note_local_answer(replica.server));

        let mut answers = replica.answers;
        loop {
            if let Ok(outcome) = timeout(SILENCE, &mut attempt).await {
                return counted(outcome);
            }
            // After a pause of this process, answers may wait to be read.
            tokio::task::yield_now().await;
            if let Some(outcome) = (&mut attempt).now_or_never() {
                return counted(outcome);
            }
            match self.routes.local_replica(copyset) {
                Some(now) if now.answers != answers => answers = now.answers,
                _ => return Err(CallError::Deadline),
            }
        }
    }

    /// Whether a read that goes to the leader asks for a grant.
    pub(super) fn grant_request(&self, span: &Span, aim: ChunkView) -> Option<GrantRequest> {
        let subject = subject_of(span, aim, self.writers)?;
        let mode = ReadMode::AskGrant(self.routes.local_replica(span.copyset)?.server);
        let since = Moment::now();
        let is_wanted = self.local_reads.lock().of(span.copyset).wants_grant(subject, since);
        is_wanted.then_some(GrantRequest { mode, subject, since })
    }

    pub(super) fn note_grant(&self, span: &Span, request: &GrantRequest, applied: u64) {
        let mut reads = self.local_reads.lock();
        reads.of(span.copyset).note_grant(request.subject, applied, request.since);
    }

    /// Must be asked before the list of changes: a change is listed before it ends.
    fn is_changing(&self, subject: Subject) -> bool {
        matches!(subject, Subject::Volume(range) if self.changes.overlaps(range))
    }

    fn is_overtaken(&self, span: &Span, subject: Subject) -> bool {
        let Subject::Volume(range) = subject else { return false };
        self.is_changing(subject) || !self.local_reads.lock().of(span.copyset).is_unchanged(range)
    }
}

/// What a span reads, if a follower may ever answer it.
fn subject_of(span: &Span, aim: ChunkView, writers: Writers) -> Option<Subject> {
    match aim {
        _ if span.op != ChunkOp::Read || writers != Writers::Sole => None,
        ChunkView::Session { .. } => Some(Subject::Volume(span.range.in_volume(span.chunk.index))),
        ChunkView::Anybody(view) => view.snapshot.then_some(Subject::Snapshot),
    }
}

#[cfg(test)]
mod tests;
