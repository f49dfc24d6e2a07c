//! Answers a read, a status request, or a question for the clone bitmap from this replica's chunks
//! and their stripes.
//!
//! Called by the copyset. Must not know: leases, fences, repairing.

use super::Outcome;
use crate::shards::stripes::StripeError;
use crate::store::chunk_map::Map;
use crate::store::chunk_store::ChunkView;
use crate::store::stripe::Coded;
use crate::store::{Chunk, ChunkStore, StoreError};
use bytes::{Buf, Bytes};
use spline_types::limits::CHUNK_BLOCK_BYTES;
use spline_types::{ChunkCommand, ChunkOp, ChunkRange, CloneBitmap, Extent, Fault, Invalid};
use spline_wire::chunk_messages::encode_extents;
use spline_wire::clone_payloads::encode_bitmap;
use std::ops::Range;

/// How often a read starts again because its map was replaced meanwhile.
const TRIES: usize = 4;
const BLOCK: usize = CHUNK_BLOCK_BYTES as usize;

/// Why this replica has no answer.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// As [`ChunkStore::read`]; `Busy` if the map changes again and again.
    #[error(transparent)]
    Store(StoreError),
    /// Coded blocks can not be read.
    #[error(transparent)]
    Stripe(StripeError),
}

/// The coded blocks of a range, in runs.
pub struct CodedData {
    /// What was asked for.
    pub range: ChunkRange,
    /// Its coded blocks.
    pub runs: Vec<Range<u32>>,
    /// The bytes of each run.
    pub data: Vec<Bytes>,
}

impl CodedData {
    /// Returns the bytes of the range, of which `slots` has all other blocks. It may be empty if
    /// there are none.
    fn over(self, slots: &[Bytes]) -> Vec<Bytes> {
        let Self { range, runs, mut data } = self;
        let (start, end) = (range.offset() as usize, range.end() as usize);
        let mut all = slots.concat();
        for (run, data) in runs.iter().zip(&mut data) {
            let first = run.start as usize * BLOCK;
            data.truncate(end - first);
            data.advance(start.saturating_sub(first));
            if !all.is_empty() {
                all[first.saturating_sub(start)..][..data.len()].copy_from_slice(data);
            }
        }
        if all.is_empty() { data } else { vec![all.into()] }
    }
}

/// Where coded blocks come from: the shards, or in tests a model of them.
pub trait StripeReader: Sync {
    /// Reads the blocks of a range that are `coded`.
    fn read_coded(
        &self,
        coded: &Coded,
        range: ChunkRange,
    ) -> impl Future<Output = Result<CodedData, StripeError>> + Send;
}

/// Answers a command that changes nothing. The inner error is `Uncovered`, if it needs a layer and
/// knows of none.
///
/// # Errors
/// If this replica has no answer.
pub async fn answer(
    store: &ChunkStore,
    stripes: &impl StripeReader,
    command: &ChunkCommand,
) -> Result<Result<Outcome, Fault>, ReadError> {
    for _ in 0..TRIES {
        let viewed = store.view(command.chunk, command.view);
        let answer = answer_from(store, stripes, &viewed, command).await;
        // A stripe is deleted once its last blocks are overwritten.
        let is_outdated = |(chunk, map): (&Chunk, &Map)| chunk.map().history != map.history;
        let may_be_deleted = matches!(answer, Err(ReadError::Stripe(StripeError::Damaged)))
            && viewed.found().is_some_and(is_outdated);
        if store.is_current(&viewed) && viewed.has_same_sources(command.range) && !may_be_deleted {
            return answer;
        }
    }
    Err(ReadError::Store(StoreError::Busy))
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
    stripes: &impl StripeReader,
    viewed: &ChunkView,
    command: &ChunkCommand,
) -> Result<Result<Outcome, Fault>, ReadError> {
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
    let data = match viewed.found().filter(|(_, map)| map.has_coded(&CloneBitmap::blocks_of(range)))
    {
        Some((chunk, map)) => {
            Box::pin(read_with_stripe(store, stripes, chunk, map, command)).await?
        }
        None => {
            let read = store.read_from(chunk, range, view.snapshot);
            read.await.map_err(ReadError::Store)?
        }
    };
    Ok(Ok(match bitmap {
        Some(bitmap) => Outcome::WithBitmap(bitmap, data),
        None => Outcome::Data(data),
    }))
}

/// Reads a range of which `map` has some blocks in the stripe.
async fn read_with_stripe(
    store: &ChunkStore,
    stripes: &impl StripeReader,
    chunk: &Chunk,
    map: &Map,
    &ChunkCommand { range, view, .. }: &ChunkCommand,
) -> Result<Vec<Bytes>, ReadError> {
    let Some(coded) = &map.history.coded else { return Err(ReadError::Store(StoreError::Busy)) };
    let slots = if CloneBitmap::blocks_of(range).all(|block| coded.blocks.has(block)) {
        Vec::new()
    } else {
        let read = store.read_from(Some(chunk), range, view.snapshot);
        Box::pin(read).await.map_err(ReadError::Store)?
    };
    Ok(stripes.read_coded(coded, range).await.map_err(ReadError::Stripe)?.over(&slots))
}
