//! Decides whether a diff may be applied to a volume. Changes nothing.
//!
//! It may if every byte in which the volume differs from the diff's first snapshot is one that the diff itself writes there. So a run that was
//! interrupted or killed needs to leave no note, and what a guest has written since is never taken for its work. The bytes that differ are
//! counted first; then the diff is read until it has explained them all. An earlier run wrote in order, so few pieces up to there are missing.

use super::compare::first_difference;
use super::target::PIECES_AT_ONCE;
use crate::transfer::image::Image;
use crate::transfer::piece::{Piece, overlap, steps};
use crate::transfer::source::Source;
use futures_util::TryStreamExt;
use spline_client::SnapshotReader;
use spline_types::limits::CHUNK_BLOCK_BYTES;
use std::ops::Range;

/// Most pieces that are kept for later: those that were under way, and as many that overlap them.
const MISSING_MAX: usize = 2 * PIECES_AT_ONCE;

/// Reads the source as far as the volume has it. Returns the pieces up to there that are still to be written, or `None` if the volume has
/// other changes.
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
    let count = async |range: Range<u64>, by: Option<&Piece>| {
        let (mut parts, mut sum) = (now.read_beside(Some(&base), changed.within(range)), 0);
        while let Some((now, before)) = parts.try_next().await? {
            sum += changed_bytes(&before, &now, by.unwrap_or(&now));
        }
        anyhow::Ok(sum)
    };
    let mut unexplained = count(0..now.size(), None).await?;
    let (mut missing, mut reached) = (Vec::<Piece>::new(), 0);
    while missing.len() <= MISSING_MAX {
        if unexplained == 0 && !missing.is_empty() {
            break;
        }
        let Some(piece) = source.next().await? else { break };
        // No byte may count twice, so a record that goes back explains nothing there.
        unexplained = unexplained
            .saturating_sub(count(reached.max(piece.range.start)..piece.range.end, Some(&piece)).await?);
        reached = reached.max(piece.range.end);
        if missing.iter().any(|earlier| overlap(&earlier.range, &piece.range))
            || first_difference(&now, &piece).await?.is_some()
        {
            missing.push(piece);
        }
    }
    Ok((unexplained == 0).then_some(missing))
}

/// Counts the bytes of `now` that differ from `before` and are as `wanted` has them.
fn changed_bytes(before: &Piece, now: &Piece, wanted: &Piece) -> u64 {
    let blocks = steps(now.range.clone(), CHUNK_BLOCK_BYTES)
        .map(|block| [before, now, wanted].map(|it| it.part(&block)));
    let counts = blocks.filter(|[before, now, _]| before != now).map(|[before, now, wanted]| {
        now.iter()
            .zip(&before)
            .zip(&wanted)
            .filter(|((now, before), wanted)| now != before && now == wanted)
            .count() as u64
    });
    counts.sum()
}
