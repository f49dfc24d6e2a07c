//! Lays what a chunk has of its own over what the layer below it shows. Pure; called by
//! `clone_layers`.

use crate::span::SpanAnswer;
use bytes::BytesMut;
use spline_types::{ChunkOp, ChunkRange, CloneBitmap, Extent, Fault};

/// The answer of a chunk with a clone bitmap. It spans the whole range, and means nothing in the
/// gaps.
pub(super) struct OwnData {
    pub(super) answer: SpanAnswer,
    pub(super) bitmap: CloneBitmap,
    pub(super) range: ChunkRange,
}

impl OwnData {
    /// The range from the first gap to the last.
    pub(super) fn missing(&self) -> Option<ChunkRange> {
        let mut gaps = self.bitmap.gaps(self.range);
        let first = gaps.next()?;
        between(first.offset(), gaps.last().unwrap_or(first).end())
    }

    /// Fills the gaps from `below`, the layer's answer for the `missing` range.
    pub(super) fn over(self, below: &SpanAnswer, missing: ChunkRange) -> Result<SpanAnswer, Fault> {
        let Self { answer, bitmap, range } = self;
        match (answer, below) {
            (SpanAnswer::Data(own), SpanAnswer::Data(below)) => {
                let mut data = BytesMut::from(own);
                for gap in bitmap.gaps(range) {
                    let within = |all: ChunkRange| {
                        (gap.offset() - all.offset()) as usize..(gap.end() - all.offset()) as usize
                    };
                    data[within(range)].copy_from_slice(&below[within(missing)]);
                }
                Ok(SpanAnswer::Data(data.freeze()))
            }
            (SpanAnswer::Extents(own), SpanAnswer::Extents(below)) => {
                let mut own = Extents { rest: &own, at: range.offset().into() };
                let mut below = Extents { rest: below, at: missing.offset().into() };
                let mut all = Vec::new();
                let mut at = range.offset();
                for gap in bitmap.gaps(range) {
                    own.copy(at, gap.offset(), &mut all);
                    below.copy(gap.offset(), gap.end(), &mut all);
                    at = gap.end();
                }
                own.copy(at, range.end(), &mut all);
                Ok(SpanAnswer::Extents(all))
            }
            _ => Err(Fault::Internal),
        }
    }
}

/// Extents that are read from front to back. The first of `rest` begins `at` this byte of the
/// chunk.
struct Extents<'a> {
    rest: &'a [Extent],
    at: u64,
}

impl Extents<'_> {
    fn copy(&mut self, start: u32, end: u32, to: &mut Vec<Extent>) {
        while let Some((extent, rest)) = self.rest.split_first() {
            let next = self.at + extent.length;
            let length = next.min(end.into()).saturating_sub(self.at.max(start.into()));
            Extent::push_merged(to, Extent { length, ..*extent });
            if next > end.into() {
                return;
            }
            (self.rest, self.at) = (rest, next);
        }
    }
}

/// The bytes from `start` to `end`, if there are any.
pub(super) fn between(start: u32, end: u32) -> Option<ChunkRange> {
    ChunkRange::new(start, end.checked_sub(start).filter(|length| *length > 0)?)
}

/// The answer for so many bytes where there is nothing.
pub(super) fn zeros(op: ChunkOp, length: u32) -> SpanAnswer {
    match op {
        ChunkOp::Status => padded(SpanAnswer::Extents(Vec::new()), length),
        _ => SpanAnswer::Data(BytesMut::zeroed(length as usize).freeze()),
    }
}

/// Appends so many bytes where there is nothing.
pub(super) fn padded(answer: SpanAnswer, length: u32) -> SpanAnswer {
    match answer {
        SpanAnswer::Data(data) if length > 0 => {
            let mut data = BytesMut::from(data);
            data.resize(data.len() + length as usize, 0);
            SpanAnswer::Data(data.freeze())
        }
        SpanAnswer::Extents(mut extents) => {
            Extent::push_merged(
                &mut extents,
                Extent { length: length.into(), hole: true, zero: true },
            );
            SpanAnswer::Extents(extents)
        }
        whole => whole,
    }
}
