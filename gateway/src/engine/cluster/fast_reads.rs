//! The cluster engine's fast path: reads of one span of an allocated chunk.
//!
//! Called by links, each with a table of its own. Must not know: where the data goes.

use super::ClusterSession;
use super::split::spans;
use crate::engine::EngineAnswer;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use spline_client::FastRead;
use spline_types::{ByteRange, ChunkOp, Fault};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

/// How a read has left the fast path.
pub enum FastOutcome {
    /// With its data.
    Data(Bytes),
    /// It goes on as this future, which is like one of [`Engine::execute`](crate::Engine::execute).
    Repeated(BoxFuture<'static, Result<EngineAnswer, Fault>>),
}

/// The reads of one task that are under way. They end when it is dropped.
pub struct FastReads {
    session: Arc<ClusterSession>,
    reads: spline_client::FastReads,
}

impl FastReads {
    pub(super) fn new(session: &Arc<ClusterSession>) -> Self {
        Self { session: Arc::clone(session), reads: session.client.fast_reads() }
    }

    /// Begins a read that was checked against the geometry, unless it needs the general path. The
    /// caller then polls [`Self::poll_next`].
    pub fn try_read(&mut self, ticket: usize, range: ByteRange, started: Instant) -> bool {
        let mut spans = spans(range, range);
        let (Some(span), None) = (spans.next(), spans.next()) else { return false };
        let segments = self.session.segments.read();
        let copyset = segments.get(&span.segment).and_then(|it| it.get(span.position)).copied();
        drop(segments);

        copyset.is_some_and(|copyset| {
            let span = self.session.addressed(copyset, ChunkOp::Read, span);
            self.reads.try_read(FastRead { ticket, span, started: started.into() })
        })
    }

    /// The ticket of the next read that leaves the fast path.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<(usize, FastOutcome)> {
        let mut ended = std::task::ready!(self.reads.poll_next(cx));
        let (ticket, data) = (ended.read.ticket, ended.data.take());
        let repeat = || {
            let session = Arc::clone(&self.session);
            FastOutcome::Repeated(Box::pin(async move {
                let data = session.client.repeat(ended).await;
                session.conclude(data.map(|data| EngineAnswer::Data(vec![data]))).await
            }))
        };
        Poll::Ready((ticket, data.map_or_else(repeat, FastOutcome::Data)))
    }
}
