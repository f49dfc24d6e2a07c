//! Reads through the layers below a clone, and fills blocks of which a write changes only a part.
//!
//! Called by `volume` for chunks that have a layer below them, and by `snapshot` and `flatten`.
//! [`bitmap_cache`] spares round trips, [`overlay`] joins answers. Must never know: where a layer
//! comes from, routes, retries.
//!
//! A session's layers never change. After a flatten they may vanish, so a layer that fails or does
//! not answer is a reason to ask the clone again. A `Fill` carries nothing but what the layers
//! show, so it may arrive at any time.

pub(crate) mod bitmap_cache;
mod overlay;

use crate::transport::Network;
use crate::volume::{Aim, Session, Span, SpanAnswer, answer_of};
use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};
use overlay::{Own, between, padded, zeros};
use spline_types::geometry::segment_of;
use spline_types::limits::{CHUNK_BLOCK_BYTES, CHUNK_BYTES, SEGMENT_CHUNKS};
use spline_types::{
    ChunkId, ChunkIndex, ChunkOp, ChunkRange, CopysetId, Cover, Era, Fault, Invalid, SegmentIndex,
    VolumeId,
};
use spline_wire::layered::take_cover;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// How often a request that waits for a layer asks whether the clone still needs it.
const LAYER_PATIENCE: Duration = Duration::from_secs(2);
const UNCOVERED: Fault = Fault::Invalid(Invalid::Uncovered);
/// A chunk beyond the largest volume. A cover in it marks its volume as a clone.
const MARK: ChunkIndex = ChunkIndex::new(u32::MAX - 1);

/// A snapshot or a backup that is read. It has zeros beyond its size and outside its segments,
/// whatever lies below it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layer {
    pub(crate) volume: VolumeId,
    pub(crate) era: Era,
    /// Bytes.
    pub(crate) size: u64,
    pub(crate) segments: Segments,
}

/// The copysets of segments. They take turns among the chunks of their segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Segments(pub(crate) BTreeMap<SegmentIndex, Arc<[CopysetId]>>);

impl Segments {
    pub(crate) fn copyset_of(&self, chunk: ChunkIndex) -> Option<CopysetId> {
        let (segment, place) = segment_of(chunk);
        let copysets = self.0.get(&segment)?;
        Some(copysets[(place as usize).checked_rem(copysets.len())?])
    }

    /// Each copyset at least once, with one of its chunks.
    pub(crate) fn places(&self) -> impl Iterator<Item = (CopysetId, ChunkIndex)> {
        self.0
            .iter()
            .flat_map(|(segment, copysets)| copysets.iter().copied().zip(chunks_of(*segment)))
    }
}

fn chunks_of(segment: SegmentIndex) -> impl Iterator<Item = ChunkIndex> {
    (0..SEGMENT_CHUNKS).map(move |place| ChunkIndex::new(segment.get() * SEGMENT_CHUNKS + place))
}

impl Layer {
    /// The copyset of a chunk, and how many of its bytes lie inside the layer. `None` if the layer
    /// does not have the chunk.
    pub(crate) fn place_of(&self, chunk: ChunkIndex) -> Option<(CopysetId, u32)> {
        let inside = self.size.saturating_sub(ChunkRange::whole().in_volume(chunk).offset());
        let copyset = self.segments.copyset_of(chunk).filter(|_| inside > 0)?;
        Some((copyset, inside.min(CHUNK_BYTES.into()) as u32))
    }

    /// The chunks that it has, in order.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = ChunkIndex> {
        self.segments
            .0
            .keys()
            .copied()
            .flat_map(chunks_of)
            .filter(|chunk| self.place_of(*chunk).is_some())
    }
}

/// Whether the first of `layers` has a chunk, so that the one above it has a cover.
pub(crate) fn is_layered(layers: &[Layer], chunk: ChunkIndex) -> bool {
    layers.first().is_some_and(|layer| layer.place_of(chunk).is_some())
}

/// Whether the first of `layers` is truly that of a clone, so that there are zeros wherever it has
/// no chunk. A lost one names the clone.
fn is_known(layers: &[Layer], clone: VolumeId) -> bool {
    layers.first().is_some_and(|layer| layer.volume != clone)
}

/// The copysets of layers, some of them several times.
pub(crate) fn copysets_of(layers: &[Layer]) -> impl Iterator<Item = CopysetId> {
    layers.iter().flat_map(|layer| layer.segments.places()).map(|(copyset, _)| copyset)
}

/// A read or a status of a part of a chunk, in whichever layer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Look {
    pub(crate) chunk: ChunkIndex,
    pub(crate) op: ChunkOp,
    pub(crate) range: ChunkRange,
    pub(crate) give_up_at: Option<Instant>,
}

impl<N: Network> Session<N> {
    /// Carries out a span of a clone's chunk that has a layer below it.
    pub(crate) async fn execute_layered(
        &self,
        span: Span,
        payload: Vec<Bytes>,
    ) -> Result<SpanAnswer, Fault> {
        let give_up_at = self.give_up_at(Instant::now());
        let look = Look { chunk: span.chunk.index, op: span.op, range: span.range, give_up_at };
        match span.op.modifies() {
            true => self.change_clone(span, payload, look).await.map(|_| SpanAnswer::Written),
            false => self.look_at_clone(span, look).await,
        }
    }

    /// Carries out a span of a clone's chunk that has no layer below it.
    pub(crate) async fn execute_beside_layers(
        &self,
        span: Span,
        payload: Vec<Bytes>,
    ) -> Result<SpanAnswer, Fault> {
        let give_up_at = self.give_up_at(Instant::now());
        if matches!(span.op, ChunkOp::Write | ChunkOp::WriteZeroes) {
            self.mark_clone(span, give_up_at).await;
        }

        let call = || self.call(span, Aim::Session { layered: false }, payload.clone(), give_up_at);
        let body = match call().await {
            // The chunk was first written while a restore had lost the layer, and took it for
            // larger.
            Err(UNCOVERED) if is_known(&self.layers, span.chunk.volume) => {
                self.fill(Span { range: ChunkRange::whole(), ..span }, None, give_up_at).await?;
                call().await
            }
            answer => answer,
        };
        answer_of(&span, body?).inspect_err(|fault| self.metrics.failed(*fault))
    }

    /// Leaves a cover in the copyset of a write that makes none. Only covers tell restored metadata
    /// that a volume is a clone; without any, it would come back with zeros for its layer. The
    /// cover takes no slot and needs no layer.
    async fn mark_clone(&self, write: Span, give_up_at: Option<Instant>) {
        // With a gap before it, no build takes it for the work of a flatten.
        let Some(range) = ChunkRange::new(CHUNK_BLOCK_BYTES, CHUNK_BLOCK_BYTES) else { return };
        let mark = Span { chunk: ChunkId { index: MARK, ..write.chunk }, range, ..write };
        // What hinders the mark also hinders the write, which then returns the fault.
        if !self.covers.is_marked.load(Ordering::Acquire)
            && self.fill(mark, None, give_up_at).await.is_ok()
        {
            self.covers.is_marked.store(true, Ordering::Release);
        }
    }

    async fn look_at_clone(&self, span: Span, look: Look) -> Result<SpanAnswer, Fault> {
        // A backup is far slower than the clone, which a worker may be filling.
        let bottom = self.layers.last().and_then(|layer| layer.segments.copyset_of(look.chunk));
        let mut by_cache = bottom != Some(CopysetId::WORKERS);
        let mut has_failed = false;
        loop {
            let own = self.own(span, Aim::CLONE, std::mem::take(&mut by_cache), look).await?;
            tokio::select! {
                biased;
                answer = self.complete(own, &self.layers, look) => match answer {
                    Err(_) if !has_failed => has_failed = true,
                    answer => return answer,
                },
                () = self.covered(span) => {}
            }
        }
    }

    async fn change_clone(
        &self,
        span: Span,
        payload: Vec<Bytes>,
        look: Look,
    ) -> Result<Bytes, Fault> {
        let _noted = self.covers.changing(span.chunk, span.range);
        let change = || self.call(span, Aim::CLONE, payload.clone(), look.give_up_at);
        match change().await {
            Err(UNCOVERED) => {}
            done => return done,
        }
        let edges =
            partial_blocks(span.range).map(|range| self.fill_block(Span { range, ..span }, look));
        let filled = try_join_all(edges).await;
        // Also after a failure: a flatten may have filled them.
        match (change().await, filled) {
            (Err(UNCOVERED), Err(fault)) => Err(fault),
            (done, _) => done,
        }
    }

    async fn fill_block(&self, block: Span, look: Look) -> Result<(), Fault> {
        let look = Look { op: ChunkOp::Read, range: block.range, ..look };
        let data = tokio::select! {
            biased;
            answer = self.look_through(&self.layers, look) => answer?.into_data()?,
            () = self.covered(block) => return Ok(()),
        };
        self.fill(block, Some(data).filter(|data| !is_zero(data)), look.give_up_at).await
    }

    /// Sends what the layers show in whole blocks to the clone. `None` stands for zeros.
    pub(crate) async fn fill(
        &self,
        span: Span,
        data: Option<Bytes>,
        give_up_at: Option<Instant>,
    ) -> Result<(), Fault> {
        self.call(Span { op: ChunkOp::Fill, ..span }, Aim::COVER, Vec::from_iter(data), give_up_at)
            .await
            .map(drop)
    }

    /// Asks for the cover of the clone's chunk in which a span lies.
    pub(crate) async fn cover(&self, span: Span) -> Result<Cover, Fault> {
        let span = Span { op: ChunkOp::Cover, range: ChunkRange::whole(), ..span };
        cover_of(&span, &mut self.call(span, Aim::COVER, Vec::new(), None).await?)
    }

    /// Returns some time after the clone has covered all of a span.
    async fn covered(&self, span: Span) {
        loop {
            tokio::time::sleep(LAYER_PATIENCE).await;
            if Box::pin(self.cover(span))
                .await
                .is_ok_and(|cover| cover.gaps(span.range).next().is_none())
            {
                return;
            }
        }
    }

    /// Returns what the first of `layers` shows, with the others below it.
    pub(crate) fn look_through<'a>(
        &'a self,
        layers: &'a [Layer],
        look: Look,
    ) -> BoxFuture<'a, Result<SpanAnswer, Fault>> {
        Box::pin(async move {
            let Look { chunk, op, range, give_up_at } = look;
            let found = layers.split_first().and_then(|(layer, below)| {
                let (copyset, inside) = layer.place_of(chunk)?;
                let range = between(range.offset(), range.end().min(inside))?;
                let chunk = ChunkId { volume: layer.volume, index: chunk };
                Some((Span { copyset, chunk, op, range }, layer.era, below))
            });
            let Some((span, era, below)) = found else { return Ok(zeros(op, range.length())) };
            let plain = match is_layered(below, chunk) {
                true => None,
                false => {
                    match self.call(span, Aim::snapshot(era, false), Vec::new(), give_up_at).await {
                        // As in `execute_beside_layers`.
                        Err(UNCOVERED) if is_known(below, span.chunk.volume) => None,
                        body => Some(body?),
                    }
                }
            };
            let answer = match plain {
                Some(body) => answer_of(&span, body)?,
                None => {
                    let (look, aim) =
                        (Look { range: span.range, ..look }, Aim::snapshot(era, true));
                    self.complete(self.own(span, aim, true, look).await?, below, look).await?
                }
            };
            Ok(padded(answer, range.length() - span.range.length()))
        })
    }

    /// Returns what a chunk with a cover has of a span; `None` if it has nothing.
    async fn own(
        &self,
        span: Span,
        aim: Aim,
        by_cache: bool,
        look: Look,
    ) -> Result<Option<Box<Own>>, Fault> {
        let (known, now) = (self.covers.of(span.chunk), Instant::now());
        let is_live = aim == Aim::CLONE;
        if by_cache
            && known.is_uncovered(span.range, now)
            && (!is_live || self.covers.is_trusted(now))
        {
            self.metrics.cover_hits.inc();
            return Ok(None);
        }
        let mut body = self.call(span, aim, Vec::new(), look.give_up_at).await?;
        let cover = cover_of(&span, &mut body)?;
        known.learn(&cover, now);
        // Without a session, somebody else changes the clone at any time.
        if is_live && self.eras.has_session() {
            self.covers.confirmed(now);
        }
        match cover.has_any(span.range) {
            true => Ok(Some(Box::new(Own {
                answer: answer_of(&span, body)?,
                cover,
                range: span.range,
            }))),
            false => Ok(None),
        }
    }

    /// Completes `own` from the layers below it. One request spans all gaps, so that a scattered
    /// cover costs no more round trips.
    async fn complete(
        &self,
        own: Option<Box<Own>>,
        below: &[Layer],
        look: Look,
    ) -> Result<SpanAnswer, Fault> {
        let through = |range| {
            self.metrics.layer_reads.inc();
            self.look_through(below, Look { range, ..look })
        };
        let Some(own) = own else { return through(look.range).await };
        match own.missing() {
            Some(range) => own.over(&through(range).await?, range),
            None => Ok(own.answer),
        }
    }
}

fn cover_of(span: &Span, body: &mut Bytes) -> Result<Cover, Fault> {
    take_cover(body).map_err(|error| {
        tracing::error!(chunk = %span.chunk, %error, "chunkserver returned an invalid cover");
        Fault::Internal
    })
}

/// The blocks of which a range has only a part: two at most.
fn partial_blocks(range: ChunkRange) -> impl Iterator<Item = ChunkRange> {
    let block =
        |at: u32| (!at.is_multiple_of(CHUNK_BLOCK_BYTES)).then_some(at - at % CHUNK_BLOCK_BYTES);
    let (first, last) = (block(range.offset()), block(range.end()));
    let starts = first.into_iter().chain(last.filter(|_| last != first));
    starts.filter_map(|start| ChunkRange::new(start, CHUNK_BLOCK_BYTES))
}

pub(crate) fn is_zero(data: &[u8]) -> bool {
    static ZEROS: [u8; CHUNK_BLOCK_BYTES as usize] = [0; _];
    data.chunks(ZEROS.len()).all(|block| *block == ZEROS[..block.len()])
}

#[cfg(test)]
mod tests;
