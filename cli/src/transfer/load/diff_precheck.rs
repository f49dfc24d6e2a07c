//! Decides whether a diff may be applied to a volume. Changes nothing.
//!
//! It may if every byte in which the volume differs from the diff's first snapshot is one that the
//! diff itself writes there. So a load that has written everything may be repeated, and
//! what a guest has written since is never taken for its work. The bytes that differ are counted
//! first; then the diff is read until it has explained them all. An earlier run wrote in order, so
//! few pieces up to there are missing.

use super::target::PIECES_AT_ONCE;
use crate::transfer::piece::{PIECE_BYTES, Piece, overlap, steps};
use crate::transfer::snapshot_image::{Image, first_difference};
use crate::transfer::source::Source;
use futures_util::TryStreamExt;
use spline_client::SnapshotReader;
use spline_types::limits::CHUNK_BLOCK_BYTES;
use std::collections::BTreeMap;
use std::ops::Range;

/// Most data that is kept for later: what was under way, and as much that later records have
/// overwritten.
const MISSING_BYTES_MAX: u64 = 2 * PIECES_AT_ONCE as u64 * PIECE_BYTES;
/// Most pieces that are kept. Each further one is compared with them all.
const MISSING_MAX: usize = 4096;
/// Most ranges that are told apart, in about 32 MiB. Beyond that the lowest gaps count no more,
/// which at worst refuses the diff.
const COUNTED_MAX: usize = 1 << 20;

/// Reads the source as far as the volume has it. Returns the pieces up to there that are still to
/// be written, or `None` if the volume has other changes.
pub(super) async fn catch_up(
    base: &SnapshotReader,
    now: &SnapshotReader,
    source: &mut Source,
) -> anyhow::Result<Option<Vec<Piece>>> {
    if base.volume() != now.volume() {
        return Ok(None);
    }

    let (base, now) = tokio::try_join!(Image::of(base), Image::of(now))?;
    let changed = now.changed_since(Some(&base)).await?;
    let mut parts = now.read_beside(Some(&base), changed.within(0..now.size()));
    let mut account = Account::default();
    while let Some((now, before)) = parts.try_next().await? {
        account.unexplained += changed_bytes(&before, &now, now.range.clone());
    }

    let mut missing = Vec::<Piece>::new();
    let mut kept_bytes = 0;
    while missing.is_empty()
        || (account.unexplained > 0
            && missing.len() < MISSING_MAX
            && kept_bytes < MISSING_BYTES_MAX)
    {
        let Some(piece) = source.next().await? else { break };
        let mut parts = now.read_beside(Some(&base), changed.within(piece.range.clone()));
        while let Some((now, before)) = parts.try_next().await? {
            account.explain(&before, &now, &piece);
        }
        if missing.iter().any(|earlier| overlap(&earlier.range, &piece.range))
            || first_difference(&now, &piece).await?.is_some()
        {
            kept_bytes += piece.data.as_ref().map_or(0, |data| data.len() as u64);
            missing.push(piece);
        }
    }
    Ok((account.unexplained == 0).then_some(missing))
}

/// The changed bytes that no record has written so far. Pure.
#[derive(Default)]
struct Account {
    unexplained: u64,
    /// Starts and ends of ranges that do not count again. They do not touch each other.
    counted: BTreeMap<u64, u64>,
}

impl Account {
    /// Takes off the bytes of `now` that differ from `before` and are as `wanted` has them.
    fn explain(&mut self, before: &Piece, now: &Piece, wanted: &Piece) {
        for block in changed_blocks(before, now, now.range.clone()) {
            let has = now.part(&block);
            let wanted = wanted.part(&block);
            let mut start = block.start;
            let others = block
                .clone()
                .zip(has.iter().zip(&wanted))
                .filter(|(_, (a, b))| a != b)
                .map(|(offset, _)| offset);
            for end in others.chain([block.end]) {
                for new in self.claim(start..end) {
                    self.unexplained =
                        self.unexplained.saturating_sub(changed_bytes(before, now, new));
                }
                start = end + 1;
            }
        }
    }

    /// Marks a range as counted. Returns the parts of it that were not.
    fn claim(&mut self, range: Range<u64>) -> Vec<Range<u64>> {
        if range.is_empty() {
            return Vec::new();
        }
        let mut new = Vec::new();
        let mut rest = range.clone();
        let mut merged = range.clone();
        while let Some((&start, &end)) = self.counted.range(..=range.end).next_back()
            && end >= range.start
        {
            self.counted.remove(&start);
            new.push(end..rest.end);
            (rest.end, merged) = (start, merged.start.min(start)..merged.end.max(end));
        }
        self.counted.insert(merged.start, merged.end);
        if self.counted.len() > COUNTED_MAX
            && let (Some((start, _)), Some((_, end))) =
                (self.counted.pop_first(), self.counted.pop_first())
        {
            self.counted.insert(start, end);
        }
        new.into_iter().chain([rest]).filter(|part| !part.is_empty()).collect()
    }
}

fn changed_blocks(
    before: &Piece,
    now: &Piece,
    range: Range<u64>,
) -> impl Iterator<Item = Range<u64>> {
    steps(range, CHUNK_BLOCK_BYTES).filter(|block| before.part(block) != now.part(block))
}

fn changed_bytes(before: &Piece, now: &Piece, range: Range<u64>) -> u64 {
    let count = |block| {
        before.part(&block).iter().zip(&now.part(&block)).filter(|(a, b)| a != b).count() as u64
    };
    changed_blocks(before, now, range).map(count).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_byte_is_explained_once_and_only_by_its_value(
            before in vec(0..3u8, 40),
            now in vec(0..3u8, 40),
            records in vec((0..20usize, vec(0..3u8, 1..20)), 0..12),
        ) {
            // Across the border of two blocks.
            let piece = |at: usize, data: &[u8]| {
                Piece::data(4080 + at as u64, data.to_vec().into())
            };
            let mut left: Vec<_> = (0..40).filter(|at| before[*at] != now[*at]).collect();
            let mut account = Account { unexplained: left.len() as u64, ..Account::default() };
            for (start, data) in records {
                let range = start..start + data.len();
                left.retain(|at| !range.contains(at) || data[at - start] != now[*at]);
                let (has, wanted) = (piece(start, &now[range]), piece(start, &data));
                account.explain(&piece(0, &before), &has, &wanted);
                prop_assert_eq!(account.unexplained, left.len() as u64);
            }
        }
    }
}
