//! Checksums of chunk blocks, which include the block's address, and digests of whole chunks.
//!
//! Called by the store's other modules and by the snapshot. Pure. Must not know files.
//!
//! They find damage, but do not identify content: all versions of a block that ends with its own
//! crc32c have one checksum.

use super::chunk_map::Map;
use super::stripe::FragmentId;
use crc_fast::{CrcAlgorithm, Digest};
use smallvec::SmallVec;
use spline_types::limits::CHUNK_BLOCK_BYTES;
use spline_types::{ChunkId, ChunkIndex, VolumeId};
use std::ops::Range;
use std::sync::LazyLock;

pub use spline_disk::crc32c;

/// Checksums of neighbouring blocks. Those of one part need no allocation.
pub type Sums = SmallVec<u32, 16>;

/// A block of zeros.
pub static ZERO_BLOCK: [u8; CHUNK_BLOCK_BYTES as usize] = [0; CHUNK_BLOCK_BYTES as usize];

/// Returns the checksum of a chunk's block: the crc32c of its 4096 bytes XOR that of its address.
/// So a checksum that lies in a wrong place does not match. Nor do wrong bytes, unless they have
/// the same crc32c, as blocks have that end with their own. The result is never 0, which stands for
/// "not allocated", and never [`DAMAGED`].
pub fn of_block(id: ChunkId, block: u32, bytes: &[u8]) -> u32 {
    with_address(id, block, crc32c(bytes))
}

/// The same for a block of a fragment. No chunk has such an index.
pub fn of_fragment_block(id: FragmentId, block: u32, bytes: &[u8]) -> u32 {
    let index = ChunkIndex::new(u32::MAX - u32::from(id.index));
    of_block(ChunkId { volume: VolumeId::new(id.stripe.0), index }, block, bytes)
}

/// The checksum of a block whose content is known to be damaged. No data matches it.
pub const DAMAGED: u32 = 1;

/// The crc32c of the bytes that match a block's checksum; `None` if the checksum does not tell.
pub fn crc_of_block(id: ChunkId, block: u32, sum: u32) -> Option<u32> {
    (sum > DAMAGED + RESERVED_SHIFT).then(|| sum ^ of_address(id, block))
}

/// What is added to a checksum that would have a reserved value.
const RESERVED_SHIFT: u32 = 2;

fn with_address(id: ChunkId, block: u32, crc: u32) -> u32 {
    match crc ^ of_address(id, block) {
        reserved @ (0 | DAMAGED) => reserved + RESERVED_SHIFT,
        sum => sum,
    }
}

fn of_address(id: ChunkId, block: u32) -> u32 {
    let mut address = [0; 16];
    address[..8].copy_from_slice(&id.volume.get().to_le_bytes());
    address[8..12].copy_from_slice(&id.index.get().to_le_bytes());
    address[12..].copy_from_slice(&block.to_le_bytes());
    crc32c(&address)
}

/// CRC-64/NVME of which blocks are there, and of their checksums. It does not depend on where they
/// lie.
pub fn digest(map: &Map, table: &[u32]) -> u64 {
    let mut digest = Digest::new(CrcAlgorithm::Crc64Nvme);
    for word in map.slot_words() {
        digest.update(&word.to_le_bytes());
    }
    for (block, sum) in (0u32..).zip(table) {
        if map.is_in_slot(block) {
            digest.update(&sum.to_le_bytes());
        }
    }
    digest.finalize()
}

/// Returns a digest of the checksums of a chunk. Blocks of zeros count as if they were not there,
/// because a replica may have filled a hole with them. 0 if there are no others, and only then.
pub fn content_digest(id: ChunkId, map: &Map, table: &[u32]) -> u64 {
    static ZEROS: LazyLock<u32> = LazyLock::new(|| crc32c(&ZERO_BLOCK));
    let mut digest = Digest::new(CrcAlgorithm::Crc64Nvme);
    let mut is_empty = true;
    for (block, sum) in (0u32..).zip(table) {
        if map.is_in_slot(block) && *sum != with_address(id, block, *ZEROS) {
            digest.update(&block.to_le_bytes());
            digest.update(&sum.to_le_bytes());
            is_empty = false;
        }
    }
    if is_empty { 0 } else { digest.finalize().max(1) }
}

/// Returns the crc32c of which of these blocks are there, and of their checksums. 0 if none is
/// there, and only then.
pub fn piece_digest(map: &Map, table: &[u32], blocks: Range<u32>) -> u32 {
    let mut bytes = Vec::new();
    for block in blocks.filter(|block| map.is_in_slot(*block)) {
        bytes.extend_from_slice(&block.to_le_bytes());
        bytes.extend_from_slice(&table[block as usize].to_le_bytes());
    }
    if bytes.is_empty() { 0 } else { crc32c(&bytes).max(1) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::chunk_map::Slot;
    use spline_types::{ChunkIndex, VolumeId};

    #[test]
    fn a_checksum_is_bound_to_its_address() {
        let id = ChunkId { volume: VolumeId::new(1), index: ChunkIndex::new(2) };
        let other = ChunkId { volume: VolumeId::new(1), index: ChunkIndex::new(3) };
        let sum = of_block(id, 7, &ZERO_BLOCK);
        assert_eq!(sum, of_block(id, 7, &ZERO_BLOCK));
        assert_ne!(sum, of_block(id, 8, &ZERO_BLOCK));
        assert_ne!(sum, of_block(other, 7, &ZERO_BLOCK));
    }

    #[test]
    fn a_checksum_tells_the_crc_of_its_block_unless_it_stands_for_two() {
        let id = ChunkId { volume: VolumeId::new(1), index: ChunkIndex::new(2) };
        for unshifted in 0..8 {
            let crc = unshifted ^ of_address(id, 7);
            let told = crc_of_block(id, 7, with_address(id, 7, crc));
            assert_eq!(told, (unshifted > 3).then_some(crc), "{unshifted}");
        }
    }

    #[test]
    fn zeros_are_like_holes() {
        let id = ChunkId { volume: VolumeId::new(1), index: ChunkIndex::new(2) };
        let (mut holes, mut zeros) = (Map::default(), Map::default());
        let mut table = vec![0; 4096];
        assert_eq!(content_digest(id, &holes, &table), 0);
        zeros.put(0, Slot(0), 0b11);
        table[0] = of_block(id, 0, &ZERO_BLOCK);
        table[1] = of_block(id, 1, &ZERO_BLOCK);
        assert_eq!(content_digest(id, &zeros, &table), 0);
        holes.put(0, Slot(0), 0b10);
        table[1] = of_block(id, 1, &[7; 4096]);
        let digest = content_digest(id, &holes, &table);
        assert!(digest != 0 && digest == content_digest(id, &zeros, &table));
    }

    #[test]
    fn the_polynomial_is_castagnoli() {
        assert_eq!(crc32c(b"123456789"), 0xE306_9283);
    }
}
