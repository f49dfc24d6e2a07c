//! Puts the receiver's own blocks in place of those that arrive damaged. It may have the last
//! sound copy.
//!
//! Called by [`super::Sink`] for each item. Must not know: the network. Invariants:
//! `repair_never_loses`.
//!
//! The receiver lags, so its block may be an older version. It is the right one if the manifest
//! shows no change of its piece, or if it matches the seeded checksum that was sent. One bit of
//! that checksum may be wrong: another version comes so close once in 130 million cases. A CRC
//! proves nothing. If the sender has lost the checksum, equal bytes are enough. That does not hold
//! for a block that a vote has left undecided: the sender may have lost the write that the receiver
//! lacks.
//!
//! A receiver that has restarted may have the block, or parts of it, only in its log, which the
//! transfer replaces.

use super::manifest::Entry;
use crate::state_machine::Shared;
use crate::state_machine::command::{Command, fits};
use crate::store::StoreError;
use crate::store::checksum::{BlockId, DAMAGED, SumKind, ZERO_BLOCK};
use crate::store::chunk::PIECE_BLOCKS;
use crate::store::chunk_map::{PART_BLOCKS, part_of};
use bytes::Bytes;
use spline_raft::LogCommand;
use spline_types::{ChunkId, CloneBitmap};
use std::collections::BTreeMap;

const BLOCK: usize = ZERO_BLOCK.len();

/// The blocks of an item.
pub(super) struct ItemBlocks {
    /// Number and checksum of each.
    pub(super) sums: Vec<(u32, u32)>,
    /// Their bytes.
    pub(super) data: Bytes,
}

/// A block as it was sent, or as the receiver has it.
struct Version {
    sum: u32,
    bytes: Bytes,
}

/// What the receiver has of a block that has arrived damaged.
struct Candidate {
    sent: Version,
    /// Its place in the item.
    number: usize,
    /// The receiver's bytes, as far as its log has been looked at.
    bytes: Vec<u8>,
    /// The checksum of these bytes, once they are known to be the version that was to be sent.
    proven: Option<u32>,
}

impl ItemBlocks {
    /// Replaces damaged blocks by sound ones of this replica. Returns those that stay damaged.
    pub(super) async fn rescue(
        &mut self,
        shared: &Shared,
        entry: &Entry,
    ) -> Result<Vec<u32>, StoreError> {
        let (chunk, likely) = (entry.id.chunk, SumKind::at(shared.level()));
        let mut candidates = BTreeMap::new();
        for (number, &(block, sum)) in self.sums.iter().enumerate() {
            let range = number * BLOCK..(number + 1) * BLOCK;
            let id = BlockId::of_chunk(chunk, block);
            if id.check(&self.data[range.clone()], sum, likely).is_none() {
                let sent = Version { sum, bytes: self.data.slice(range) };
                candidates
                    .insert(block, Candidate::in_store(shared, entry, block, number, sent).await?);
            }
        }
        if candidates.is_empty() {
            return Ok(Vec::new());
        }

        let can_be_proven = |block: &Candidate| block.proven.is_none() && block.sent.sum != DAMAGED;
        if let Some(log) = shared.unapplied.get().filter(|_| candidates.values().any(can_be_proven))
        {
            log.for_each(|logged| apply(logged, chunk, &mut candidates)).await;
        }

        let mut data = self.data.to_vec();
        candidates.retain(|_, Candidate { number, bytes, proven, .. }| {
            let Some(sum) = *proven else { return true };
            data[*number * BLOCK..][..BLOCK].copy_from_slice(bytes);
            self.sums[*number].1 = sum;
            shared.metrics.rescued.inc();
            false
        });
        self.data = data.into();
        Ok(candidates.into_keys().collect())
    }
}

/// Applies a logged change to the blocks that are not proven yet. It may not be committed, so only
/// a seeded checksum proves the result.
fn apply(logged: &LogCommand, chunk: ChunkId, candidates: &mut BTreeMap<u32, Candidate>) {
    let Ok(Command::Chunk(command)) = Command::decode(&logged.meta) else { return };
    if command.chunk != chunk || !fits(&command, logged.payload.len()) {
        return;
    }

    let changed = command.range.offset() as usize..command.range.end() as usize;
    let touched = candidates.range_mut(CloneBitmap::blocks_of(command.range));
    for (&block, candidate) in touched.filter(|(_, candidate)| candidate.proven.is_none()) {
        let start = block as usize * BLOCK;
        let (from, to) = (changed.start.max(start), changed.end.min(start + BLOCK));
        let part = &mut candidate.bytes[from - start..to - start];
        match logged.payload.get(from - changed.start..to - changed.start) {
            Some(written) => part.copy_from_slice(written),
            None => part.fill(0),
        }

        let sum = BlockId::of_chunk(chunk, block).sum(SumKind::Seeded, &candidate.bytes);
        candidate.proven = (sum == candidate.sent.sum).then_some(sum);
    }
}

impl Candidate {
    /// Starts with the block that this replica has stored.
    async fn in_store(
        shared: &Shared,
        entry: &Entry,
        block: u32,
        number: usize,
        sent: Version,
    ) -> Result<Self, StoreError> {
        let bit = 1 << (block % PART_BLOCKS);
        let loan =
            entry.loans.iter().find(|loan| loan.part == part_of(block) && loan.blocks & bit != 0);
        let map = loan.map_or(entry.id, |loan| loan.map);
        let hole = Self { sent, number, bytes: ZERO_BLOCK.to_vec(), proven: None };

        // A map that is not kept here yet stems from the living one.
        let store = &shared.store;
        let Some(chunk) = store.get(map).or_else(|| store.get(map.chunk)) else { return Ok(hole) };
        let applied = shared.freshness().applied;
        let mut found = chunk.export(block..block + 1).await?;
        let Some(((_, sum), bytes)) = found.sums.pop().zip(found.data.pop()) else {
            return Ok(hole);
        };

        let (sent, piece) = (&hole.sent, (block / PIECE_BLOCKS) as usize);
        let is_unchanged =
            chunk.key().is_kept() || entry.changed.is_some_and(|changed| changed[piece] <= applied);
        // Zeros are also sent for a block that cannot be read.
        let is_equal = sent.sum == DAMAGED && sent.bytes == bytes && bytes != ZERO_BLOCK[..];
        let seeded = BlockId::of_chunk(map.chunk, block).sum(SumKind::Seeded, &bytes);
        let is_one_bit_off = (seeded ^ sent.sum).is_power_of_two();
        let proven = if seeded == sent.sum {
            Some(seeded)
        } else {
            (!found.has_damage && (is_unchanged || is_equal || is_one_bit_off)).then_some(sum)
        };
        Ok(Self { bytes: bytes.to_vec(), proven, ..hole })
    }
}
