//! Which eighths a backup reads, and which it takes from its base. Pure.

use crate::cold_table::{self, TABLE_SEGMENT, Table};
use crate::format::{Eighths, Manifest, Segment};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use spline_types::geometry::{locate, segment_of};
use spline_types::limits::{CHUNK_BYTES, EIGHTH_BYTES, SEGMENT_BYTES};
use spline_types::{ByteRange, ChunkChanges, SegmentIndex};
use std::collections::BTreeMap;

/// The plan for one segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Step {
    pub(crate) index: SegmentIndex,
    /// May have data. All others are zeros, whatever the base has there.
    pub(crate) filled: Eighths,
    /// Those of `filled` that may differ from the base.
    pub(crate) changed: Eighths,
    pub(crate) base: Option<Segment>,
}

impl Step {
    pub(crate) fn unchanged(&self) -> Eighths {
        self.filled.without(self.changed)
    }

    /// Whether the segment reads as in the base. A chunk that has vanished since is not among the
    /// changes, but the base has data there.
    pub(crate) fn is_as_base(&self) -> bool {
        self.changed == Eighths::NONE
            && self.base.is_none_or(|base| base.stored.without(self.filled) == Eighths::NONE)
    }
}

/// The bytes of an eighth in a volume of this size.
pub(crate) fn range_of(size: u64, segment: SegmentIndex, eighth: u16) -> ByteRange {
    let offset =
        u64::from(segment.get()) * SEGMENT_BYTES + u64::from(eighth) * u64::from(EIGHTH_BYTES);
    ByteRange::new(offset, size.saturating_sub(offset).min(EIGHTH_BYTES.into()))
        .unwrap_or(ByteRange::EMPTY)
}

/// The eighths of a chunk that begin below `size`.
fn below(size: u64, chunk: &ChunkChanges) -> u8 {
    first_eighths(size.saturating_sub(u64::from(chunk.index.get()) * u64::from(CHUNK_BYTES)))
}

/// The eighths of a chunk that so many bytes at its start touch.
fn first_eighths(bytes: u64) -> u8 {
    ((1u16 << bytes.div_ceil(EIGHTH_BYTES.into()).min(8)) - 1) as u8
}

/// How much of a volume a base knows. The rest of a smaller base's last eighth may have data that
/// is older than the base: restored metadata takes a volume's size back, but not its content.
fn known_bytes(size: u64, base: &Manifest) -> u64 {
    let end = base.geometry.size;
    if end < size { end - end % u64::from(EIGHTH_BYTES) } else { end }
}

/// A step for each segment that may have data, in order.
pub(crate) fn steps(size: u64, changes: &[ChunkChanges], base: Option<&Manifest>) -> Vec<Step> {
    let mut steps = BTreeMap::new();
    for chunk in changes {
        let (index, position) = segment_of(chunk.index);
        let filled = chunk.filled & below(size, chunk);
        let known = base.map_or(0, |base| below(known_bytes(size, base), chunk));
        let base = base.and_then(|base| base.segments.get(&index)).copied();
        let empty = Step { index, filled: Eighths::NONE, changed: Eighths::NONE, base };
        let step = steps.entry(index).or_insert(empty);
        step.filled.0[position as usize] |= filled;
        step.changed.0[position as usize] |= filled & (chunk.changed | !known);
    }
    steps.into_values().filter(|step| step.filled != Eighths::NONE).collect()
}

/// A step for each segment with objects. `before` is the table of the base.
pub(crate) fn cold_steps(table: &Table, before: &Table, base: Option<&Manifest>) -> Vec<Step> {
    let mut steps = BTreeMap::new();
    for (line, object) in table.objects() {
        let (chunk, _) = locate(cold_table::start_of(line));
        let (index, position) = segment_of(chunk);
        let filled = first_eighths(object.stored_bytes());
        let base = base.and_then(|base| base.segments.get(&index)).copied();
        let empty = Step { index, filled: Eighths::NONE, changed: Eighths::NONE, base };
        let step = steps.entry(index).or_insert(empty);
        step.filled.0[position as usize] = filled;
        if before.get(line) != Some(object) {
            step.changed.0[position as usize] = filled;
        }
    }
    steps.into_values().collect()
}

/// The step for a table of so many bytes, which each backup writes anew.
pub(crate) fn table_step(bytes: u64) -> Step {
    let mut filled = Eighths::NONE;
    (0..bytes.div_ceil(EIGHTH_BYTES.into())).for_each(|eighth| filled.add(eighth as u16));
    Step { index: TABLE_SEGMENT, filled, changed: filled, base: None }
}

/// Unchanged eighths to compare with the base all the same: one in a hundred, but at most 4 and 2 %
/// of the changed ones, so that the cost of a backup follows its changes. They are spread evenly,
/// from a random start.
pub(crate) fn samples(steps: &[Step], seed: u64) -> Vec<(Step, u16)> {
    let changed: u64 = steps.iter().map(|step| step.changed.count()).sum();
    let unchanged: u64 = steps.iter().map(|step| step.unchanged().count()).sum();
    if unchanged == 0 {
        return Vec::new();
    }
    let stride = unchanged.div_ceil(unchanged.div_ceil(100).min(4 + changed / 50)) as usize;
    let all =
        steps.iter().flat_map(|step| step.unchanged().iter().map(move |eighth| (step, eighth)));
    let first = StdRng::seed_from_u64(seed).random_range(0..stride);
    all.skip(first).step_by(stride).map(|(step, eighth)| (*step, eighth)).collect()
}
