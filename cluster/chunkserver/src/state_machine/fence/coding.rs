//! The part of the fence that decides about coding: the copyset's shards, and the stripe that is
//! being made. Pure.
//!
//! Bytes, little-endian: table | index of its entry u64 | has a pending stripe u8 | volume u64 |
//! chunk index u32 | stripe id u64 | era u64 | one bit for each changed part, 32 bytes. A table:
//! version u32 | six times or not at all (chunkserver u32, number u32), after their count u8.

use crate::store::chunk_map::{Parts, parts_of};
use crate::store::map_history::Moment;
use crate::store::stripe::StripeId;
use bytes::{Buf, BufMut, TryGetError};
use spline_types::coding::{SHARDS, ShardId, ShardTable};
use spline_types::{
    ChunkCommand, ChunkId, ChunkIndex, ChunkRange, ChunkserverId, CloneBitmap, Era, VolumeId,
};

/// A stripe that the leader is about to make.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PendingStripe {
    /// Its chunk.
    pub chunk: ChunkId,
    /// Its id.
    pub id: StripeId,
    /// The era of the last change of the chunk's newest map, or an earlier one.
    pub since: Era,
}

impl PendingStripe {
    /// Appends it.
    pub fn encode(&self, out: &mut impl BufMut) {
        out.put_u64_le(self.chunk.volume.get());
        out.put_u32_le(self.chunk.index.get());
        out.put_u64_le(self.id.0);
        out.put_u64_le(self.since.get());
    }

    /// Takes it from the front of `body`.
    ///
    /// # Errors
    /// If that is too short.
    pub fn decode(body: &mut &[u8]) -> Result<Self, TryGetError> {
        let volume = VolumeId::new(body.try_get_u64_le()?);
        let chunk = ChunkId { volume, index: ChunkIndex::new(body.try_get_u32_le()?) };
        let id = StripeId(body.try_get_u64_le()?);
        Ok(Self { chunk, id, since: Era::new(body.try_get_u64_le()?) })
    }
}

/// What the log has said about coding.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CodingState {
    table: ShardTable,
    /// The index of the entry with the table.
    table_index: u64,
    pending: Option<PendingStripe>,
    /// The parts of its chunk that have changed since it was begun.
    changed: Parts,
}

impl CodingState {
    /// The shards.
    pub fn table(&self) -> ShardTable {
        self.table
    }

    /// The index of the entry that has named them.
    pub fn table_index(&self) -> u64 {
        self.table_index
    }

    /// The stripe that is being made.
    pub fn pending(&self) -> Option<PendingStripe> {
        self.pending
    }

    /// Whether the copyset never had shards.
    pub fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// Cancels the pending stripe, and makes `next` pending.
    pub fn begin(&mut self, next: Option<PendingStripe>) {
        (self.pending, self.changed) = (next, Parts::default());
    }

    /// Ends a stripe's time as the pending one. Returns the parts that have changed meanwhile;
    /// `None` if it was cancelled.
    pub fn finish(&mut self, chunk: ChunkId, id: StripeId) -> Option<Parts> {
        self.pending.take_if(|pending| (pending.chunk, pending.id) == (chunk, id))?;
        Some(std::mem::take(&mut self.changed))
    }

    /// Takes a table unless it has a newer one. The pending stripe would lie on the old shards.
    pub fn set_table(&mut self, table: ShardTable, index: u64) {
        if table.version > self.table.version {
            *self = Self { table, table_index: index, ..Self::default() };
        }
    }

    /// Notes a change of a chunk. If that may keep a map, the stripe is cancelled, because it would
    /// not free the slots of that map.
    pub fn note_change(&mut self, command: &ChunkCommand, now: Moment) {
        let Some(pending) = self.pending.filter(|it| it.chunk == command.chunk) else { return };
        if pending.since <= now.snapshot {
            return self.begin(None);
        }
        self.note_written(command.chunk, command.range);
    }

    /// Notes that blocks may have come into slots, whose bytes the leader has not read.
    pub fn note_written(&mut self, chunk: ChunkId, range: ChunkRange) {
        if self.pending.is_some_and(|pending| pending.chunk == chunk) {
            parts_of(&CloneBitmap::blocks_of(range)).for_each(|part| _ = self.changed.add(part));
        }
    }

    /// Cancels the pending stripe if it is of a volume that is rolled back or deleted.
    pub fn cancel_of(&mut self, volume: VolumeId) {
        if self.pending.is_some_and(|pending| pending.chunk.volume == volume) {
            self.begin(None);
        }
    }

    /// Appends the state.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_table(out, self.table);
        out.put_u64_le(self.table_index);
        out.put_u8(self.pending.is_some().into());
        if let Some(pending) = &self.pending {
            pending.encode(out);
            out.put_slice(&self.changed.encode());
        }
    }

    /// Takes the state from the front of `body`.
    ///
    /// # Errors
    /// If that is too short.
    pub fn decode(body: &mut &[u8]) -> Result<Self, TryGetError> {
        let table = take_table(body)?;
        let mut state = Self { table, table_index: body.try_get_u64_le()?, ..Self::default() };
        if body.try_get_u8()? != 0 {
            state.pending = Some(PendingStripe::decode(body)?);
            let mut changed = [0; Parts::ENCODED_BYTES];
            body.try_copy_to_slice(&mut changed)?;
            state.changed = Parts::decode(&changed).unwrap_or_default();
        }
        Ok(state)
    }
}

/// Appends a table.
pub(crate) fn put_table(out: &mut impl BufMut, table: ShardTable) {
    out.put_u32_le(table.version);
    out.put_u8(table.iter().count() as u8);
    for ShardId { chunkserver, number } in table.iter() {
        out.put_u32_le(chunkserver.get());
        out.put_u32_le(number);
    }
}

/// Takes a table from the front of `body`.
///
/// # Errors
/// If that is too short.
pub(crate) fn take_table(body: &mut &[u8]) -> Result<ShardTable, TryGetError> {
    let version = body.try_get_u32_le()?;
    let mut shards = (body.try_get_u8()? != 0).then(<[ShardId; SHARDS]>::default);
    for shard in shards.iter_mut().flatten() {
        shard.chunkserver = ChunkserverId::new(body.try_get_u32_le()?);
        shard.number = body.try_get_u32_le()?;
    }
    Ok(ShardTable { version, shards })
}
