//! A layer below a clone: which chunks it has, and in which copysets. Pure.
//!
//! Made by `transport` from the answers of the metadata server. Must never know how it is read.

use spline_types::geometry::segment_of;
use spline_types::limits::{CHUNK_BYTES, SEGMENT_CHUNKS};
use spline_types::{ChunkIndex, ChunkRange, CopysetId, Era, SegmentIndex, VolumeId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A snapshot or a backup that is read. It has zeros beyond its size and outside its segments,
/// whatever lies below it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layer {
    pub(crate) volume: VolumeId,
    pub(crate) era: Era,
    /// Bytes.
    pub(crate) size: u64,
    pub(crate) segments: Segments,
    /// As [`OpenedSession::zero_gaps`](crate::OpenedSession::zero_gaps).
    pub(crate) zero_gaps: bool,
}

/// The copysets of segments. They take turns among the chunks of their segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Segments(pub(crate) BTreeMap<SegmentIndex, Arc<[CopysetId]>>);

impl Segments {
    pub(crate) fn copyset_of(&self, chunk: ChunkIndex) -> Option<CopysetId> {
        let (segment, position) = segment_of(chunk);
        let copysets = self.0.get(&segment)?;
        Some(copysets[(position as usize).checked_rem(copysets.len())?])
    }

    /// Each copyset at least once, with one of its chunks.
    pub(crate) fn placements(&self) -> impl Iterator<Item = (CopysetId, ChunkIndex)> {
        self.0
            .iter()
            .flat_map(|(segment, copysets)| copysets.iter().copied().zip(chunks_of(*segment)))
    }
}

fn chunks_of(segment: SegmentIndex) -> impl Iterator<Item = ChunkIndex> {
    (0..SEGMENT_CHUNKS)
        .map(move |position| ChunkIndex::new(segment.get() * SEGMENT_CHUNKS + position))
}

impl Layer {
    /// The copyset of a chunk, and how many of its bytes lie inside the layer. `None` if the layer
    /// does not have the chunk.
    pub(crate) fn locate(&self, chunk: ChunkIndex) -> Option<(CopysetId, u32)> {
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
            .filter(|chunk| self.locate(*chunk).is_some())
    }
}

/// Whether the first of `layers` has a chunk, so that the one above it has a clone bitmap.
pub(crate) fn is_layered(layers: &[Layer], chunk: ChunkIndex) -> bool {
    layers.first().is_some_and(|layer| layer.locate(chunk).is_some())
}

/// The copysets of layers, some of them several times.
pub(crate) fn copysets_of(layers: &[Layer]) -> impl Iterator<Item = CopysetId> {
    layers.iter().flat_map(|layer| layer.segments.placements()).map(|(copyset, _)| copyset)
}
