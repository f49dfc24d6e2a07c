//! Which ranges of a volume a round looks at, and how. Pure.

use spline_types::limits::{CHUNK_BYTES, EIGHTH_BYTES};
use spline_types::{ChunkChanges, ChunkDiff};
use std::collections::BTreeMap;
use std::ops::Range;

/// Most bytes that one message covers, as data or as hashes.
pub(super) const BATCH_BYTES: u64 = 1 << 20;
/// Most ranges of a batch.
const BATCH_RANGES: usize = 256;

/// What is done with a range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Treatment {
    /// It has changed.
    Send,
    /// The standby has zeros there.
    Fill,
    /// It may have changed.
    Compare,
    /// The primary has zeros there.
    Discard,
}

/// Ranges in ascending order, with one treatment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Batch {
    pub(super) treatment: Treatment,
    pub(super) ranges: Vec<Range<u64>>,
}

impl Batch {
    pub(super) fn bytes(&self) -> u64 {
        self.ranges.iter().map(|range| range.end - range.start).sum()
    }

    /// What a round has to read for it.
    pub(super) fn work(&self) -> u64 {
        if self.treatment == Treatment::Discard { 0 } else { self.bytes() }
    }

    pub(super) fn end(&self) -> u64 {
        self.ranges.last().map_or(0, |range| range.end)
    }
}

/// The ranges that differ between two live snapshots.
pub(super) fn of_diff(chunk: &ChunkDiff) -> impl Iterator<Item = (Treatment, Range<u64>)> {
    let treatment = if chunk.is_coarse { Treatment::Compare } else { Treatment::Send };
    chunk.ranges().map(move |range| (treatment, range))
}

/// The same where only eighths are known. `theirs` has a byte for each chunk of the standby's
/// point, with a bit for each eighth that has data. The standby may be larger than `size`.
pub(super) fn of_eighths(
    ours: &[ChunkChanges],
    theirs: &[u8],
    size: u64,
) -> impl Iterator<Item = (Treatment, Range<u64>)> + Send + use<> {
    let mut chunks = BTreeMap::<u64, [u8; 3]>::new();
    for (index, filled) in (0..).zip(theirs).filter(|(_, filled)| **filled != 0) {
        chunks.insert(index, [0, 0, *filled]);
    }
    for chunk in ours {
        let bits = chunks.entry(chunk.index.get().into()).or_default();
        *bits = [chunk.changed, chunk.filled, bits[2]];
    }

    let eighths = chunks.into_iter().flat_map(|chunk| (0..u8::BITS).map(move |at| (chunk, at)));
    eighths.flat_map(move |((index, bits), at)| {
        let start = index * u64::from(CHUNK_BYTES) + u64::from(at * EIGHTH_BYTES);
        let end = start + u64::from(EIGHTH_BYTES);
        let [has_changed, is_filled, is_filled_there] = bits.map(|it| it >> at & 1 == 1);

        let data_end = if is_filled { size.clamp(start, end) } else { start };
        let treatment = if is_filled_there { Treatment::Compare } else { Treatment::Fill };
        let data = has_changed.then_some((treatment, start..data_end));
        let rest = is_filled_there.then_some((Treatment::Discard, data_end..end));
        data.into_iter().chain(rest).filter(|(_, range)| !range.is_empty())
    })
}

/// Groups what lies within `part` into batches. One that is compared has a single range.
pub(super) fn batches(
    steps: impl Iterator<Item = (Treatment, Range<u64>)>,
    part: Range<u64>,
) -> impl Iterator<Item = Batch> {
    let pieces = steps.flat_map(move |(treatment, range)| {
        let (start, end) = (range.start.max(part.start), range.end.min(part.end));
        let length = if treatment == Treatment::Discard { CHUNK_BYTES.into() } else { BATCH_BYTES };
        (start..end).step_by(length as usize).map(move |at| (treatment, at..end.min(at + length)))
    });

    let mut pieces = pieces.peekable();
    std::iter::from_fn(move || {
        let (treatment, first) = pieces.next()?;
        let (mut bytes, mut ranges) = (first.end - first.start, vec![first]);
        while treatment != Treatment::Compare && ranges.len() < BATCH_RANGES {
            let fits = |(other, range): &(Treatment, Range<u64>)| {
                let has_room = bytes + (range.end - range.start) <= BATCH_BYTES;
                *other == treatment && (has_room || treatment == Treatment::Discard)
            };
            let Some((_, range)) = pieces.next_if(fits) else { break };
            bytes += range.end - range.start;
            ranges.push(range);
        }
        Some(Batch { treatment, ranges })
    })
}

#[cfg(test)]
mod tests {
    use super::Treatment::*;
    use super::*;
    use spline_types::ChunkIndex;

    const MIB: u64 = 1 << 20;

    #[test]
    fn eighths_are_filled_compared_skipped_or_discarded() {
        let ours = [ChunkChanges { index: ChunkIndex::new(0), changed: 0b10011, filled: 0b10111 }];
        assert_eq!(
            Vec::from_iter(of_eighths(&ours, &[0b11110, 0, 1], 9 * MIB)),
            [
                (Fill, 0..2 * MIB),
                (Compare, 2 * MIB..4 * MIB),
                (Discard, 6 * MIB..8 * MIB),
                (Compare, 8 * MIB..9 * MIB),
                (Discard, 9 * MIB..10 * MIB),
                (Discard, 32 * MIB..34 * MIB),
            ]
        );
    }

    #[test]
    fn batches_begin_at_the_position_and_keep_their_limits() {
        let small = (0..600).map(|at| (Send, at * 8192..at * 8192 + 512));
        let steps = small.chain([(Compare, 8 * MIB..10 * MIB), (Discard, 16 * MIB..64 * MIB)]);
        let shapes =
            batches(steps, 8192..48 * MIB).map(|it| (it.treatment, it.ranges.len(), it.bytes()));
        assert_eq!(
            Vec::from_iter(shapes),
            [
                (Send, 256, 256 * 512),
                (Send, 256, 256 * 512),
                (Send, 87, 87 * 512),
                (Compare, 1, MIB),
                (Compare, 1, MIB),
                (Discard, 2, 32 * MIB),
            ]
        );
    }
}
