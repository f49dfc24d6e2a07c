//! Where a snapshot may differ from an older one: eighths, and within them blocks. Pure.
//!
//! Made by `snapshot_image`. Must not know how they are read.

use spline_types::geometry::locate;
use spline_types::limits::{CHUNK_BYTES, DIFF_CHUNKS, EIGHTH_BYTES};
use spline_types::{ChunkDiff, ChunkIndex};
use std::collections::BTreeMap;
use std::ops::Range;

/// Most chunks whose blocks are kept: 4 TiB, in about 256 MiB. Of further ones, whole eighths are
/// read.
const CHUNKS_MAX: usize = 1 << 18;
/// An eighth with more runs of changed blocks is read in one piece, which is faster.
const RUNS_MAX: usize = 32;

/// Some eighths of a volume: a bit for each, by chunk.
#[derive(Clone)]
pub(super) struct Eighths(pub(super) BTreeMap<ChunkIndex, u8>);

impl Eighths {
    /// The parts of a range that lie in them, in order.
    pub(super) fn within(&self, range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let chunks = self.0.range(locate(range.start).0..=locate(range.end.max(range.start)).0);
        let starts = chunks.flat_map(|(index, bits)| {
            let chunk = u64::from(index.get()) * u64::from(CHUNK_BYTES);
            (0..u8::BITS)
                .filter(move |bit| bits >> bit & 1 == 1)
                .map(move |bit| chunk + u64::from(bit * EIGHTH_BYTES))
        });
        starts
            .map(move |start| {
                start.max(range.start)..range.end.min(start + u64::from(EIGHTH_BYTES))
            })
            .filter(|part| !part.is_empty())
    }

    pub(super) fn of(&self, chunk: ChunkIndex) -> u8 {
        self.0.get(&chunk).copied().unwrap_or_default()
    }
}

/// The parts of a volume that must be compared.
pub(super) struct ChangedBlocks {
    eighths: Eighths,
    /// Chunks before this one have changed only as `chunks` says.
    known_until: u32,
    chunks: BTreeMap<ChunkIndex, ChunkDiff>,
}

impl ChangedBlocks {
    /// All blocks of these eighths.
    pub(super) fn of(eighths: Eighths) -> Self {
        Self { eighths, known_until: 0, chunks: BTreeMap::new() }
    }

    /// The next chunk for which a diff is of use.
    pub(super) fn next_unknown(&self, size: u64) -> Option<ChunkIndex> {
        let start = u64::from(self.known_until) * u64::from(CHUNK_BYTES);
        let next = self.eighths.within(start..size).next();
        next.filter(|_| self.chunks.len() < CHUNKS_MAX).map(|eighth| locate(eighth.start).0)
    }

    /// Takes the diff that begins at the chunk of [`ChangedBlocks::next_unknown`].
    pub(super) fn narrow(&mut self, first: ChunkIndex, diff: Vec<ChunkDiff>) {
        self.known_until = first.get() + DIFF_CHUNKS;
        self.chunks.extend(diff.into_iter().map(|chunk| (chunk.index, chunk)));
    }

    /// The parts of a range that may have changed, in order. Each lies in one eighth.
    pub(super) fn within(&self, range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        self.eighths.within(range).flat_map(|eighth| self.runs(eighth))
    }

    fn runs(&self, eighth: Range<u64>) -> Vec<Range<u64>> {
        let index = locate(eighth.start).0;
        if index.get() >= self.known_until {
            return vec![eighth];
        }

        let all = self.chunks.get(&index).into_iter().flat_map(ChunkDiff::ranges);
        let inside = all.map(|run| run.start.max(eighth.start)..run.end.min(eighth.end));
        let runs: Vec<_> = inside.filter(|run| !run.is_empty()).collect();
        match &runs[..] {
            [first, .., last] if runs.len() > RUNS_MAX => {
                std::iter::once(first.start..last.end).collect()
            }
            _ => runs,
        }
    }
}
