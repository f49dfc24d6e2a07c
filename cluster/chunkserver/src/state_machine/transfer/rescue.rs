//! Puts the receiver's own blocks in place of those that arrive damaged. It may have the last
//! sound copy.
//!
//! Called by [`super::Sink`] for each item. Must not know: the network. Invariants:
//! `repair_never_loses`.
//!
//! The receiver lags, so its block may be an older version. It is the right one if the manifest
//! shows no change of its piece, or if it matches the seeded checksum that was sent. A CRC proves
//! nothing. If the sender has lost the checksum, equal bytes are enough. That does not hold for a
//! block that a vote has left undecided: the sender may have lost the write that the receiver
//! lacks.
//!
//! A receiver that has restarted may have the block only in its log, which the transfer replaces.

use super::manifest::Entry;
use crate::state_machine::Shared;
use crate::state_machine::command::Command;
use crate::store::StoreError;
use crate::store::checksum::{BlockId, DAMAGED, SumKind, ZERO_BLOCK};
use crate::store::chunk::PIECE_BLOCKS;
use crate::store::chunk_map::{PART_BLOCKS, part_of};
use bytes::Bytes;
use spline_raft::LogCommand;
use spline_types::ChunkId;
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

impl ItemBlocks {
    /// Replaces damaged blocks by sound ones of this replica. Returns those that stay damaged.
    pub(super) async fn rescue(
        &mut self,
        shared: &Shared,
        entry: &Entry,
    ) -> Result<Vec<u32>, StoreError> {
        let likely = SumKind::at(shared.level());
        let mut damaged = BTreeMap::new();
        let mut patched = None;
        for (number, (block, sum)) in self.sums.iter_mut().enumerate() {
            let range = number * BLOCK..(number + 1) * BLOCK;
            let id = BlockId::of_chunk(entry.id.chunk, *block);
            if id.check(&self.data[range.clone()], *sum, likely).is_some() {
                continue;
            }

            let sent = Version { sum: *sum, bytes: self.data.slice(range.clone()) };
            let Some(own) = own_version(shared, entry, *block, &sent).await? else {
                damaged.insert(*block, number);
                continue;
            };
            patched.get_or_insert_with(|| self.data.to_vec())[range].copy_from_slice(&own.bytes);
            *sum = own.sum;
            shared.metrics.rescued.inc();
        }

        let is_any_known = damaged.values().any(|number| self.sums[*number].1 != DAMAGED);
        if is_any_known && let Some(log) = shared.unapplied.get() {
            let chunk = entry.id.chunk;
            let take = |logged: &LogCommand| {
                damaged.retain(|block, number| {
                    let id = BlockId::of_chunk(chunk, *block);
                    let is_right =
                        |bytes: &&[u8]| id.sum(SumKind::Seeded, bytes) == self.sums[*number].1;
                    let Some(bytes) = logged_block(logged, chunk, *block).filter(is_right) else {
                        return true;
                    };
                    let all = patched.get_or_insert_with(|| self.data.to_vec());
                    all[*number * BLOCK..][..BLOCK].copy_from_slice(bytes);
                    shared.metrics.rescued.inc();
                    false
                });
            };
            log.for_each(take).await;
        }

        if let Some(patched) = patched {
            self.data = patched.into();
        }
        Ok(damaged.into_keys().collect())
    }
}

/// The bytes that a command writes to a block, if it writes all of it.
fn logged_block(logged: &LogCommand, chunk: ChunkId, block: u32) -> Option<&[u8]> {
    let Ok(Command::Chunk(command)) = Command::decode(&logged.meta) else { return None };
    if command.chunk != chunk {
        return None;
    }
    let at = (block as usize * BLOCK).checked_sub(command.range.offset() as usize)?;
    logged.payload.get(at..at + BLOCK)
}

/// Returns this replica's block, if it is sound and is the version that was to be sent.
async fn own_version(
    shared: &Shared,
    entry: &Entry,
    block: u32,
    sent: &Version,
) -> Result<Option<Version>, StoreError> {
    let bit = 1 << (block % PART_BLOCKS);
    let loan =
        entry.loans.iter().find(|loan| loan.part == part_of(block) && loan.blocks & bit != 0);
    let wanted = loan.map_or(entry.id, |loan| loan.map);

    // A map that is not kept here yet stems from the living one.
    let store = &shared.store;
    let Some(chunk) = store.get(wanted).or_else(|| store.get(wanted.chunk)) else {
        return Ok(None);
    };
    let applied = shared.freshness().applied;
    let mut found = chunk.export(block..block + 1).await?;
    let (Some((_, sum)), Some(bytes), false) =
        (found.sums.pop(), found.data.pop(), found.has_damage)
    else {
        return Ok(None);
    };

    let piece = (block / PIECE_BLOCKS) as usize;
    let is_unchanged =
        chunk.key().is_kept() || entry.changed.is_some_and(|changed| changed[piece] <= applied);
    let seeded = BlockId::of_chunk(wanted.chunk, block).sum(SumKind::Seeded, &bytes);
    // Zeros are also sent for a block that cannot be read.
    let is_equal = sent.sum == DAMAGED && sent.bytes == bytes && bytes != ZERO_BLOCK[..];
    let is_right = is_unchanged || seeded == sent.sum || is_equal;
    Ok(is_right.then_some(Version { sum, bytes }))
}
