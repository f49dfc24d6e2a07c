//! The blocks that were applied and are not in their slots yet. Pure.
//!
//! New blocks gather in one set while the flusher writes the other. So a block has at most one
//! write in flight, and the end of the next round is the end of everything that is here now.

use super::{Address, Page};
use bytes::Bytes;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};

/// Most blocks of one write: 512 KiB.
const RUN_BLOCKS: usize = 128;

#[derive(Default)]
pub(super) struct WriteBuffer {
    gathering: BTreeMap<Address, Bytes>,
    /// Pages of checksums that must be durable before the gathering blocks are written.
    pages_first: BTreeSet<Page>,
    flushing: BTreeMap<Address, Bytes>,
}

/// What the flusher writes at once.
pub(super) struct Round {
    pub(super) pages_first: BTreeSet<Page>,
    /// In the order of the disk.
    pub(super) runs: Vec<Run>,
}

/// Neighbouring blocks.
pub(super) struct Run {
    pub(super) first: Address,
    pub(super) blocks: SmallVec<Bytes, 1>,
}

impl WriteBuffer {
    pub(super) fn put(&mut self, at: Address, block: Bytes) {
        self.gathering.insert(at, block);
    }

    /// Lets the block at `at` reach its slot only after its checksum.
    pub(super) fn write_checksum_first(&mut self, at: Address) {
        self.pages_first.insert(at.page());
    }

    pub(super) fn get(&self, at: Address) -> Option<&Bytes> {
        self.gathering.get(&at).or_else(|| self.flushing.get(&at))
    }

    /// The blocks of a run that are here. A newer version of a block comes after the older one.
    pub(super) fn within(
        &self,
        first: Address,
        count: usize,
    ) -> impl Iterator<Item = (&Address, &Bytes)> {
        self.flushing.range(first..first + count).chain(self.gathering.range(first..first + count))
    }

    /// Blocks that wait for a round.
    pub(super) fn gathered(&self) -> usize {
        self.gathering.len()
    }

    /// All blocks.
    pub(super) fn len(&self) -> usize {
        self.gathering.len() + self.flushing.len()
    }

    /// Begins a round. The one before must have ended.
    pub(super) fn begin_round(&mut self) -> Round {
        debug_assert!(self.flushing.is_empty());
        self.flushing = std::mem::take(&mut self.gathering);

        let mut runs: Vec<Run> = Vec::new();
        for (at, block) in &self.flushing {
            match runs.last_mut() {
                Some(Run { first, blocks })
                    if *first + blocks.len() == *at && blocks.len() < RUN_BLOCKS =>
                {
                    blocks.push(block.clone());
                }
                _ => runs.push(Run { first: *at, blocks: [block.clone()].into() }),
            }
        }
        Round { pages_first: std::mem::take(&mut self.pages_first), runs }
    }

    /// Notes that a run of the round is in its slots.
    pub(super) fn written(&mut self, first: Address, count: usize) {
        first.run(count).for_each(|at| drop(self.flushing.remove(&at)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::chunk_map::Slot;

    #[test]
    fn a_block_that_is_written_again_during_its_round_waits_for_the_next() {
        let (mut buffer, at) = (WriteBuffer::default(), Address::new(Slot(3), 15));
        [at + 1, at + 3, at].into_iter().for_each(|at| buffer.put(at, "old".into()));
        let lengths = |round: Round| {
            Vec::from_iter(round.runs.iter().map(|run| (run.first, run.blocks.len())))
        };
        assert_eq!(lengths(buffer.begin_round()), [(at, 2), (at + 3, 1)]);

        buffer.put(at, "new".into());
        assert_eq!(Vec::from_iter(buffer.within(at, 1).map(|(_, block)| block)), ["old", "new"]);
        buffer.written(at, 4);
        assert_eq!((buffer.get(at), buffer.get(at + 1)), (Some(&"new".into()), None));
        assert_eq!(lengths(buffer.begin_round()), [(at, 1)]);
    }
}
