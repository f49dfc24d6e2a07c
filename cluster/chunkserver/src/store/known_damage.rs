//! The damaged blocks of a copyset that are known and not repaired yet.
//!
//! Told by whatever meets damage, and emptied by the task that repairs it. Must not know: peers,
//! files. Invariants: `bounded`.

use spline_types::ChunkId;
use spline_types::damage::{Damage, Unreadable};
use spline_types::limits::{CHUNK_BLOCK_BYTES, CHUNK_BYTES};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// Most blocks that are remembered: 256 MiB of data. A scrub finds the others again.
pub const KNOWN_BLOCKS_MAX: usize = 1 << 16;

/// What is known of a block, in the worst of its chunk's maps. The worse state comes later.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum BlockState {
    /// It has yet to be repaired, if it is damaged at all.
    Suspected,
    /// A peer that may have it does not answer, or there is no room for it here.
    Unrepaired,
    /// No replica has it, but only snapshots need it.
    LostInSnapshots,
    /// No replica has it.
    Lost,
}

impl BlockState {
    /// Whether no replica has the block.
    pub fn is_lost(self) -> bool {
        self >= Self::LostInSnapshots
    }
}

/// Blocks by chunk and number.
pub type BlockStates = BTreeMap<(ChunkId, u32), BlockState>;

/// The damaged blocks of one replica.
#[derive(Default)]
pub struct KnownDamage {
    blocks: Mutex<BlockStates>,
    noted: Notify,
}

impl KnownDamage {
    /// Notes that a block is at least in this state.
    pub fn note(&self, chunk: ChunkId, block: u32, state: BlockState) {
        let mut blocks = self.blocks();
        if let Some(known) = blocks.get_mut(&(chunk, block)) {
            *known = state.max(*known);
        } else if blocks.len() < KNOWN_BLOCKS_MAX {
            blocks.insert((chunk, block), state);
            self.noted.notify_one();
        }
    }

    /// Replaces the state of a known block, after a look at all maps. `None` removes it.
    pub fn update(&self, chunk: ChunkId, block: u32, state: Option<BlockState>) {
        let mut blocks = self.blocks();
        match (state, blocks.get_mut(&(chunk, block))) {
            (Some(state), Some(known)) => *known = state,
            (Some(_), None) => {}
            (None, _) => drop(blocks.remove(&(chunk, block))),
        }
    }

    /// Waits until a new block is noted.
    pub async fn noted(&self) {
        self.noted.notified().await;
    }

    /// Returns all blocks.
    pub fn all(&self) -> BlockStates {
        self.blocks().clone()
    }

    /// The number of blocks whose repair has failed.
    pub fn unrepaired(&self) -> u64 {
        self.blocks().values().filter(|state| **state > BlockState::Suspected).count() as u64
    }

    /// Returns the blocks that no replica has, by volume.
    pub fn lost(&self) -> Damage {
        let blocks = self.blocks();
        let lost = blocks.iter().filter(|(_, state)| state.is_lost());
        let mut damage = Damage::from_iter(lost.map(|((chunk, block), state)| Unreadable {
            volume: chunk.volume,
            offset: u64::from(chunk.index.get()) * u64::from(CHUNK_BYTES)
                + u64::from(block * CHUNK_BLOCK_BYTES),
            bytes: CHUNK_BLOCK_BYTES.into(),
            only_in_snapshots: *state == BlockState::LostInSnapshots,
        }));
        damage.has_more |= !damage.is_empty() && blocks.len() >= KNOWN_BLOCKS_MAX;
        damage
    }

    fn blocks(&self) -> MutexGuard<'_, BlockStates> {
        self.blocks.lock().expect("no panic under the lock")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_types::{ChunkIndex, VolumeId};

    #[test]
    fn only_blocks_that_no_replica_has_are_reported_as_lost() {
        let known = KnownDamage::default();
        let chunk = ChunkId { volume: VolumeId::new(7), index: ChunkIndex::new(1) };
        known.note(chunk, 0, BlockState::Suspected);
        known.note(chunk, 1, BlockState::Unrepaired);
        known.note(chunk, 2, BlockState::Lost);
        known.note(chunk, 2, BlockState::Unrepaired);
        let offset = (16 << 20) + 8192;
        let lost =
            Unreadable { volume: chunk.volume, offset, bytes: 4096, only_in_snapshots: false };
        assert_eq!(known.lost().volumes(), [lost]);
        assert_eq!(known.unrepaired(), 2);

        known.update(chunk, 2, Some(BlockState::LostInSnapshots));
        assert_eq!(known.lost().volumes(), [Unreadable { only_in_snapshots: true, ..lost }]);
        known.update(chunk, 2, None);
        assert!(known.lost().is_empty());
    }
}
