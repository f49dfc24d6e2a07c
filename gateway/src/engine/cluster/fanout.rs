//! Executes a request: sends its spans to their chunks, and joins the answers into one
//! (`complete_once`).
//!
//! Called by the cluster engine. Knows: what an unallocated segment means. Must not know: copysets'
//! leaders, retries. A request is answered only when all its spans have ended, even if one fails. A
//! span that is still running could otherwise overwrite what the guest writes next
//! (`no_late_duplicate`).

use crate::engine::EngineAnswer;
use crate::engine::cluster::split::{Span, chunk_op, segment_ranges, spans};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use spline_client::SpanAnswer;
use spline_types::limits::{CHUNK_BYTES, SEGMENT_BYTES};
use spline_types::{BlockRequest, ByteRange, ChunkOp, CopysetId, Extent, Fault, SegmentIndex};
use std::future::Future;
use std::sync::Arc;

/// Spans of one request that run at the same time (`bounded`). A 32 MiB write has three; a large
/// discard has more, which wait.
const SPANS_MAX: usize = 16;
/// Most bytes that one status request covers. The client asks again for the rest.
pub(crate) const STATUS_BYTES_MAX: u64 = 4 * SEGMENT_BYTES;
/// The data of unallocated segments, copied from here piece by piece.
static ZEROS: [u8; 1 << 20] = [0; 1 << 20];

/// The chunks of one volume.
pub(crate) trait Chunks: Sync {
    /// The copysets of a segment's chunks, if it is allocated.
    fn allocated(&self, segment: SegmentIndex) -> Option<Arc<[CopysetId]>>;

    /// Allocates a segment. Concurrent calls for the same segment share one allocation.
    fn allocate(
        &self,
        segment: SegmentIndex,
    ) -> impl Future<Output = Result<Arc<[CopysetId]>, Fault>> + Send;

    /// Checks that no other gateway held the volume when this was called. Then a segment that is
    /// not allocated here is not allocated at all.
    fn confirm(&self) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Executes one span.
    fn execute(
        &self,
        copyset: CopysetId,
        op: ChunkOp,
        span: Span,
        payload: Bytes,
    ) -> impl Future<Output = Result<SpanAnswer, Fault>> + Send;
}

/// A piece of the range.
enum Piece {
    /// Served by a chunk.
    Span(Span),
    /// Not allocated: this many zeros.
    Hole(u64),
}

/// Executes a request.
///
/// # Errors
/// The first fault of any span, in the order of the range.
pub(crate) async fn execute<C: Chunks>(
    chunks: &C,
    request: BlockRequest,
    payload: Bytes,
) -> Result<EngineAnswer, Fault> {
    let Some(op) = chunk_op(request.op) else { return Ok(EngineAnswer::Done) };
    let range = match op {
        ChunkOp::Status => shortened(request.range, STATUS_BYTES_MAX),
        _ => request.range,
    };

    let mut joined = Joined::new(op);
    let mut pieces = pieces(chunks, op, range);
    let first = pieces.next();
    match (first, pieces.next()) {
        (None, _) => {}
        // Nearly every request lies in one chunk.
        (Some(piece), None) => joined.add(serve(chunks, op, piece, payload).await),
        (Some(first), Some(second)) => {
            let all = [first, second].into_iter().chain(pieces);
            let mut answers = stream::iter(all)
                .map(|piece| {
                    let data = payload_of(&payload, &piece);
                    serve(chunks, op, piece, data)
                })
                .buffered(SPANS_MAX);
            while let Some(answer) = answers.next().await {
                joined.add(answer);
            }
        }
    }

    if joined.has_holes && joined.fault.is_none() {
        Box::pin(chunks.confirm()).await?;
    }
    joined.finish()
}

pub(crate) fn shortened(range: ByteRange, limit: u64) -> ByteRange {
    ByteRange::new(range.offset(), range.length().min(limit)).unwrap_or(range)
}

/// The pieces of a range, in order. An unallocated segment is one piece, unless the operation needs
/// space in it.
fn pieces<C: Chunks>(chunks: &C, op: ChunkOp, range: ByteRange) -> impl Iterator<Item = Piece> {
    let needs_space = matches!(op, ChunkOp::Write | ChunkOp::WriteZeroes);
    segment_ranges(range).flat_map(move |(segment, within)| {
        let there = needs_space || chunks.allocated(segment).is_some();
        let hole = (!there).then(|| Piece::Hole(within.length()));
        let asked = there.then(|| spans(range, within).map(Piece::Span));
        hole.into_iter().chain(asked.into_iter().flatten())
    })
}

fn payload_of(payload: &Bytes, piece: &Piece) -> Bytes {
    match piece {
        Piece::Span(span) if !payload.is_empty() => {
            let start = span.payload_at as usize;
            payload.slice(start..start + span.range.length() as usize)
        }
        _ => Bytes::new(),
    }
}

/// The answer to a piece of the range.
enum Answer {
    Chunk(SpanAnswer),
    Hole(u64),
}

async fn serve<C: Chunks>(
    chunks: &C,
    op: ChunkOp,
    piece: Piece,
    payload: Bytes,
) -> Result<Answer, Fault> {
    let span = match piece {
        Piece::Hole(length) => return Ok(Answer::Hole(length)),
        Piece::Span(span) => span,
    };
    let copysets = match chunks.allocated(span.segment) {
        Some(copysets) => copysets,
        // Calls of the metadata server are boxed: their state is large, and would be moved with
        // every request.
        None => Box::pin(chunks.allocate(span.segment)).await?,
    };
    // A segment has one copyset for each of its chunks. If one is missing, the metadata server has
    // a defect.
    let copyset = *copysets.get(span.position).ok_or(Fault::Internal)?;
    chunks.execute(copyset, op, span, payload).await.map(Answer::Chunk)
}

/// The answers so far, joined.
struct Joined {
    answer: EngineAnswer,
    fault: Option<Fault>,
    /// Some of them are holes, for which no chunkserver was asked.
    has_holes: bool,
}

impl Joined {
    fn new(op: ChunkOp) -> Self {
        let answer = match op {
            ChunkOp::Read | ChunkOp::Peek | ChunkOp::Bitmap | ChunkOp::Changes | ChunkOp::Diff => {
                EngineAnswer::Data(Vec::new())
            }
            ChunkOp::Status => EngineAnswer::Extents(Vec::new()),
            ChunkOp::Write | ChunkOp::WriteZeroes | ChunkOp::Discard | ChunkOp::CopyUp => {
                EngineAnswer::Done
            }
        };
        Self { answer, fault: None, has_holes: false }
    }

    fn add(&mut self, answer: Result<Answer, Fault>) {
        let answer = match answer {
            Ok(answer) => answer,
            Err(fault) => {
                self.fault.get_or_insert(fault);
                return;
            }
        };
        self.has_holes |= matches!(answer, Answer::Hole(_));
        match (&mut self.answer, answer) {
            (EngineAnswer::Data(all), Answer::Chunk(SpanAnswer::Data(data))) => all.push(data),
            (EngineAnswer::Data(all), Answer::Hole(mut left)) => {
                while left > 0 {
                    let length = left.min(ZEROS.len() as u64);
                    all.push(Bytes::from_static(&ZEROS[..length as usize]));
                    left -= length;
                }
            }
            (EngineAnswer::Extents(all), Answer::Chunk(SpanAnswer::Extents(extents))) => {
                extents.into_iter().for_each(|extent| Extent::push_merged(all, extent));
            }
            (EngineAnswer::Extents(all), Answer::Hole(length)) => {
                Extent::push_merged(all, Extent { length, hole: true, zero: true });
            }
            (EngineAnswer::Done, Answer::Chunk(SpanAnswer::Written) | Answer::Hole(_)) => {}
            _ => {
                tracing::error!("chunkserver returned an answer of the wrong kind");
                self.fault.get_or_insert(Fault::Internal);
            }
        }
    }

    fn finish(self) -> Result<EngineAnswer, Fault> {
        self.fault.map_or(Ok(self.answer), Err)
    }
}

const _: () = assert!(STATUS_BYTES_MAX.is_multiple_of(CHUNK_BYTES as u64));

#[cfg(test)]
mod tests;
