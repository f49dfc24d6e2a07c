//! Answers a read, a status request, or a question for the cover from this replica's chunks.
//!
//! Called by the copyset. Must not know: leases, fences, mending.

use super::Outcome;
use crate::store::{ChunkStore, Patience, StoreError};
use bytes::Bytes;
use spline_types::{ChunkCommand, ChunkOp, Cover, Extent, Fault, Invalid};
use spline_wire::chunk::encode_extents;
use spline_wire::layered::encode_cover;

/// Answers a command that changes nothing. The inner error is `Uncovered`, if it needs a layer and knows of none.
///
/// # Errors
/// As [`ChunkStore::read`].
pub fn answer(
    store: &ChunkStore,
    command: &ChunkCommand,
    patience: Patience,
) -> Result<Result<Outcome, Fault>, StoreError> {
    let ChunkCommand { chunk, op, range, view, .. } = *command;
    store.viewed(chunk, view, patience, |found| {
        let (chunk, map) = found.unzip();
        // The cover is taken before the data, because a change adds it after the data.
        let cover = map.as_ref().map_or(&Cover::NONE, |map| map.history.covered());
        if op == ChunkOp::Cover || (view.layered && !cover.has_any(range)) {
            return Ok(Ok(Outcome::Covered(encode_cover(cover), Bytes::new())));
        }
        let cover = view.layered.then(|| encode_cover(cover));
        let has_gaps = map.is_some_and(|map| !view.layered && !map.history.covers(range));
        if has_gaps {
            return Ok(Err(Fault::Invalid(Invalid::Uncovered)));
        }
        if op == ChunkOp::Status {
            let hole = Extent { length: range.length().into(), hole: true, zero: true };
            let extents = chunk.map_or_else(|| vec![hole], |chunk| chunk.extents(range));
            return Ok(Ok(match cover {
                Some(cover) => Outcome::Covered(cover, encode_extents(&extents)),
                None => Outcome::Extents(extents),
            }));
        }
        let data = store.read_from(chunk, range, patience)?.into();
        Ok(Ok(match cover {
            Some(cover) => Outcome::Covered(cover, data),
            None => Outcome::Data(data),
        }))
    })
}
