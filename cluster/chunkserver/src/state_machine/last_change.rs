//! When each piece of a chunk was last changed, as an index of the log. Checkpoints keep the newest
//! index of each chunk.
//!
//! Told by the state machine, asked by the replica transfer. Pure. Equal checksums do not prove
//! that a replica has a piece already: a block that ends with its own crc32c, as ext4's extent
//! blocks do, has the same checksum whatever it contains. The log's indexes prove it
//! (`replicas_identical`).

use crate::store::chunk::{PIECE_BLOCKS, PIECES};
use spline_types::limits::CHUNK_BLOCK_BYTES;
use spline_types::{ChunkId, ChunkIndex, ChunkRange, VolumeId};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

const PIECE_BYTES: u32 = PIECE_BLOCKS * CHUNK_BLOCK_BYTES;

/// For each piece of a chunk, an index after which no entry has changed it.
pub(crate) type PieceIndexes = [u64; PIECES as usize];

/// For each chunk, an index after which no entry has changed it.
pub(crate) type ChunkIndexes = BTreeMap<ChunkId, u64>;

/// The freshness of a replica's pieces: 256 bytes for each chunk.
#[derive(Clone)]
pub struct Freshness {
    /// Chunks that are not listed were not changed after this entry.
    since: u64,
    /// Entries up to here are applied completely.
    pub applied: u64,
    /// No later entry has moved blocks from slots to a stripe. That changes no piece.
    pub coded: u64,
    /// No later entry has put blocks with CRCs into a living map.
    pub crc_written: u64,
    chunks: BTreeMap<ChunkId, PieceIndexes>,
}

impl Freshness {
    /// The freshness of a state that comes from a checkpoint or a replica transfer at this index,
    /// as far as it is `known`.
    pub fn since(index: u64, known: impl Iterator<Item = (ChunkId, PieceIndexes)>) -> Self {
        Self {
            since: index,
            applied: index,
            coded: index,
            crc_written: index,
            chunks: known.collect(),
        }
    }

    /// Returns what a checkpoint keeps of these chunks.
    pub fn newest<'a>(&self, chunks: impl Iterator<Item = &'a ChunkId>) -> ChunkIndexes {
        chunks.map(|id| (*id, self.of(*id).into_iter().fold(0, u64::max))).collect()
    }

    /// Notes that the entry `index` changes a range.
    pub fn note(&mut self, chunk: ChunkId, range: ChunkRange, index: u64) {
        let changed = self.chunks.entry(chunk).or_insert([self.since; PIECES as usize]);
        changed
            [(range.offset() / PIECE_BYTES) as usize..range.end().div_ceil(PIECE_BYTES) as usize]
            .fill(index);
    }

    /// Forgets a deleted volume, which is never written again.
    pub fn forget(&mut self, volume: VolumeId) {
        self.chunks.extract_if(chunks_of(volume), |_, _| true).for_each(drop);
    }

    /// Returns an index after which no entry has changed a volume. It counts a change that was
    /// undone too.
    pub fn of_volume(&self, volume: VolumeId) -> u64 {
        let pieces = self.chunks.range(chunks_of(volume)).flat_map(|(_, pieces)| *pieces);
        pieces.fold(self.since, u64::max)
    }

    /// Returns when the pieces of a chunk were last changed, at the latest.
    pub fn of(&self, chunk: ChunkId) -> PieceIndexes {
        self.chunks.get(&chunk).copied().unwrap_or([self.since; PIECES as usize])
    }

    /// The same, but a replica transfer counts as a change of all pieces. It does not tell when a
    /// piece was discarded.
    pub fn here(&self, chunk: ChunkId) -> PieceIndexes {
        self.of(chunk).map(|index| index.max(self.since))
    }
}

fn chunks_of(volume: VolumeId) -> RangeInclusive<ChunkId> {
    let chunk = |index| ChunkId { volume, index: ChunkIndex::new(index) };
    chunk(0)..=chunk(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: ChunkId = ChunkId { volume: VolumeId::new(7), index: ChunkIndex::new(1) };

    /// Else a scrub compares a hash from before the transfer with one from after it.
    #[test]
    fn a_replica_transfer_changes_all_pieces_on_its_receiver() {
        let (written, transferred, rewritten) = (3, 10, 12);
        let mut freshness = Freshness::since(transferred, [(CHUNK, [written; _])].into_iter());
        freshness.note(CHUNK, ChunkRange::new(0, PIECE_BYTES).expect("inside"), rewritten);

        assert_eq!(freshness.of(CHUNK)[..2], [rewritten, written]);
        assert_eq!(freshness.here(CHUNK)[..2], [rewritten, transferred]);
    }
}
