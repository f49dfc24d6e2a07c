//! The chunks of a volume as a move writes them (`background_never_fills`). It is a type of its
//! own, so that the requests of guests carry no priority through the gateway.

use super::fanout::Chunks;
use super::split::Span;
use super::{ClusterSession, parts_of};
use bytes::Bytes;
use spline_client::SpanAnswer;
use spline_types::space::SpacePriority;
use spline_types::{ChunkOp, CopysetId, Fault, SegmentIndex};
use std::sync::Arc;

pub(super) struct InBackground {
    pub(super) session: Arc<ClusterSession>,
}

impl Chunks for InBackground {
    fn allocated(&self, segment: SegmentIndex) -> Option<Arc<[CopysetId]>> {
        self.session.allocated(segment)
    }

    async fn allocate(&self, segment: SegmentIndex) -> Result<Arc<[CopysetId]>, Fault> {
        self.session.allocate(segment).await
    }

    async fn confirm(&self) -> Result<(), Fault> {
        self.session.confirm().await
    }

    async fn execute(
        &self,
        copyset: CopysetId,
        op: ChunkOp,
        span: Span,
        payload: Bytes,
    ) -> Result<SpanAnswer, Fault> {
        let span = self.session.addressed(copyset, op, span);
        self.session.client.execute_with(SpacePriority::Background, span, parts_of(payload)).await
    }
}
