//! Checks that no read and no snapshot has only a part of a small write. The history of each sector
//! allows that for a write that was given up or is under way, and for what a salvage has lost.
//! Pure.

use super::{Kind, Operation};
use crate::sectors::{Value, ZEROS};
use std::collections::BTreeMap;
use std::ops::Range;

/// What a read has found in a sector.
#[derive(Clone, Copy)]
struct SectorValue {
    sector: usize,
    value: Value,
}

/// `is_atomic` tells whether a write of these sectors must take effect as a whole.
///
/// # Errors
/// The first write that is torn.
pub(crate) fn check(
    operations: &[Operation],
    is_atomic: impl Fn(&Range<usize>) -> bool,
) -> Result<(), String> {
    let (reads, changes): (Vec<_>, Vec<_>) =
        operations.iter().partition(|operation| operation.kind == Kind::Read);
    let is_atomic = |change: &Operation| {
        change.epoch.is_some() && change.values[0] != ZEROS && is_atomic(&change.sectors())
    };
    // The first attempt of each.
    let mut atomic = BTreeMap::new();
    for write in changes.iter().filter(|change| is_atomic(change)) {
        atomic.entry(write.values[0]).or_insert(*write);
    }

    for read in reads {
        let found = Vec::from_iter(read.sectors().zip(&read.values));
        let edges = found.array_windows().filter(|[(_, left), (_, right)]| left != right);
        for edge in edges {
            let [left, right] = edge.map(|(sector, value)| SectorValue { sector, value: *value });
            for [own, other] in [[left, right], [right, left]] {
                let Some(write) = atomic.get(&own.value) else { continue };
                // An atomic write of both sectors would have replaced both.
                let has_replaced_other = |change: &&Operation| {
                    change.time.end > write.time.start
                        && change.value_in(other.sector) == Some(other.value)
                        && !(is_atomic(change) && change.sectors().contains(&own.sector))
                };
                if write.sectors().contains(&other.sector)
                    && !changes.iter().any(has_replaced_other)
                {
                    return Err(format!(
                        "the read from {:.6?} on has write {} in sector {}, but {} in sector {}",
                        read.time.start.0, own.value, own.sector, other.value, other.sector
                    ));
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Moment;
    use std::time::Duration;

    const ATOMIC_SECTORS: usize = 2;

    /// Each write is: its values from sector 0 on, and its time. They are read at the end.
    fn is_allowed(writes: &[(&[Value], Range<u64>)], read: &[Value]) -> bool {
        let operation = |kind, values: &[Value], time: &Range<u64>| Operation {
            kind,
            first: 0,
            values: values.to_vec(),
            epoch: Some(1),
            time: Moment(Duration::ZERO, time.start)..Moment(Duration::ZERO, time.end),
        };
        let writes = writes.iter().map(|(values, time)| operation(Kind::GivenUp, values, time));
        let all = Vec::from_iter(writes.chain([operation(Kind::Read, read, &(8..9))]));
        check(&all, |sectors| sectors.len() <= ATOMIC_SECTORS).is_ok()
    }

    #[test]
    fn a_small_write_is_whole_or_missing() {
        let small: [(&[Value], _); 1] = [(&[1, 1], 1..2)];
        assert!(is_allowed(&small, &[1, 1, 0]) && is_allowed(&small, &[0, 0, 0]));
        assert!(!is_allowed(&small, &[1, 0, 0]) && !is_allowed(&small, &[0, 1, 0]));
        assert!(is_allowed(&[(&[1, 1, 1], 1..2)], &[1, 0, 0]));
    }

    #[test]
    fn only_a_later_write_replaces_a_part_of_it() {
        assert!(is_allowed(&[(&[1, 1], 1..3), (&[2], 2..4)], &[2, 1]));
        assert!(!is_allowed(&[(&[2], 1..2), (&[1, 1], 3..4)], &[2, 1]));
    }

    #[test]
    fn two_small_writes_do_not_mix() {
        assert!(!is_allowed(&[(&[1, 1], 1..3), (&[2, 2], 2..4)], &[2, 1]));
    }
}
