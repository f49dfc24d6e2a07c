//! Answers a read, a status request, or a question for the clone bitmap from this replica's chunks.
//!
//! Called by the copyset. Must not know: leases, fences, repairing.

use super::Outcome;
use crate::store::chunk_store::ChunkView;
use crate::store::{ChunkStore, StoreError};
use bytes::Bytes;
use spline_types::{ChunkCommand, ChunkOp, CloneBitmap, Extent, Fault, Invalid};
use spline_wire::chunk_messages::encode_extents;
use spline_wire::clone_payloads::encode_bitmap;

/// How often a read starts again because its map was replaced meanwhile.
const TRIES: usize = 4;

/// Answers a command that changes nothing. The inner error is `Uncovered`, if it needs a layer and
/// knows of none.
///
/// # Errors
/// As [`ChunkStore::read`]; `Busy` if its map is replaced again and again.
pub async fn answer(
    store: &ChunkStore,
    command: &ChunkCommand,
) -> Result<Result<Outcome, Fault>, StoreError> {
    for _ in 0..TRIES {
        let viewed = store.view(command.chunk, command.view);
        let answer = answer_from(store, &viewed, command).await;
        if store.is_current(&viewed) {
            return answer;
        }
    }
    Err(StoreError::Busy)
}

/// What the clone bitmap of a chunk means for a command.
pub(super) enum Contents {
    /// The chunk's data is asked for. For a layered view it follows the encoded clone bitmap.
    Data { bitmap: Option<Bytes> },
    /// The encoded clone bitmap is the whole answer.
    OnlyBitmap(Bytes),
    /// The range needs a layer, and the sender knows of none.
    Gaps,
}

/// Must be asked before the data is read, because a change adds to the clone bitmap after the data.
pub(super) fn contents(viewed: &ChunkView, command: &ChunkCommand) -> Contents {
    let ChunkCommand { op, range, view, .. } = *command;
    let map = viewed.found().map(|(_, map)| map);

    let bitmap = map.map_or(&CloneBitmap::NONE, |map| map.history.covered());
    if op == ChunkOp::Bitmap || (view.layered && !bitmap.has_any(range)) {
        return Contents::OnlyBitmap(encode_bitmap(bitmap));
    }
    let has_gaps = map.is_some_and(|map| !view.layered && !map.history.covers(range));
    if has_gaps {
        return Contents::Gaps;
    }
    Contents::Data { bitmap: view.layered.then(|| encode_bitmap(bitmap)) }
}

async fn answer_from(
    store: &ChunkStore,
    viewed: &ChunkView,
    command: &ChunkCommand,
) -> Result<Result<Outcome, Fault>, StoreError> {
    let ChunkCommand { op, range, view, .. } = *command;
    let chunk = viewed.found().map(|(chunk, _)| chunk);
    let bitmap = match contents(viewed, command) {
        Contents::Data { bitmap } => bitmap,
        Contents::OnlyBitmap(bitmap) => return Ok(Ok(Outcome::WithBitmap(bitmap, Vec::new()))),
        Contents::Gaps => return Ok(Err(Fault::Invalid(Invalid::Uncovered))),
    };

    if op == ChunkOp::Status {
        let hole = Extent { length: range.length().into(), hole: true, zero: true };
        let extents = chunk.map_or_else(|| vec![hole], |chunk| chunk.extents(range));
        return Ok(Ok(match bitmap {
            Some(bitmap) => Outcome::WithBitmap(bitmap, vec![encode_extents(&extents)]),
            None => Outcome::Extents(extents),
        }));
    }
    let data = store.read_from(chunk, range, view.snapshot).await?;
    Ok(Ok(match bitmap {
        Some(bitmap) => Outcome::WithBitmap(bitmap, data),
        None => Outcome::Data(data),
    }))
}
