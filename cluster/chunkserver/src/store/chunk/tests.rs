//! Reads of a slot that is used again, and of sectors that the disk can not read. `/proc/self/mem` stands for such a disk:
//! reads fail with EIO where nothing is
//! mapped, as at the low addresses that a chunk's blocks would have.

use super::writing::Merged;
use super::*;
use crate::store::slab::Kind;
use crate::store::slabs::tests::opened;
use spline_types::{ChunkIndex, VolumeId};

#[test]
fn an_unreadable_block_is_damaged_and_not_fatal() {
    let dir = tempfile::tempdir().expect("tempdir");
    std::os::unix::fs::symlink("/proc/self/mem", dir.path().join(Kind::Chunk.name(0))).expect("links");
    let slabs = opened(dir.path(), 1, 0);
    let mut map = Map::default();
    map.put(0, Slot(0), 0b11100);
    slabs.claim(&mut map);
    let id = ChunkId { volume: VolumeId::new(3), index: ChunkIndex::new(1) };
    let chunk = Chunk::new(id, Arc::new(map), &slabs, &Arc::default());
    let range = ChunkRange::new(0, 5 * CHUNK_BLOCK_BYTES).expect("inside");
    for sum in [checksum::DAMAGED, 77] {
        let read = chunk.read(range, Patience::Blocking);
        assert!(matches!(read, Err(StoreError::Corrupt { block: 2, .. })), "{read:?}");
        for merge in [Merge::Verified, Merge::Kept, Merge::Mixed] {
            let merged = chunk.merged(&chunk.shared(), 3, 100, &[7; 50], merge, Patience::Blocking);
            let (bytes, merged) = merged.expect("not fatal");
            assert_eq!(merged, Merged::Damaged);
            assert_eq!(bytes[100..150], [7; 50]);
            assert!(bytes[..100].iter().chain(&bytes[150..]).all(|byte| *byte == 0));
        }
        (2..5).for_each(|block| chunk.exclusive().sums.set(block, sum));
    }
}

#[test]
fn a_read_takes_nothing_from_a_slot_that_was_given_up_meanwhile() {
    let [ours, theirs] =
        [1, 2].map(|byte| [&[byte; 4092][..], &checksum::crc32c(&[byte; 4092]).to_le_bytes()].concat());
    let dir = tempfile::tempdir().expect("tempdir");
    let slabs = opened(dir.path(), 1, 0);
    slabs.serve(true);
    let range = ChunkRange::new(0, CHUNK_BLOCK_BYTES).expect("inside");
    let written = |volume, map, bytes: &[u8]| {
        let id = ChunkId { volume: VolumeId::new(volume), index: ChunkIndex::new(0) };
        let chunk = Chunk::new(id, map, &slabs, &Arc::default());
        chunk.write(range, bytes, Merge::Verified, Patience::Blocking).expect("writes");
        chunk
    };

    for is_removed in [false, true] {
        let chunk = written(1, Arc::default(), &ours);
        let (map, located) = (chunk.map(), chunk.locate_all(&(0..1), Patience::Blocking).expect("locates"));
        let read = || chunk.read_unlocked(&located, &(0..1), Patience::Blocking).expect("reads");
        assert!(read().is_some_and(|data| data == ours));

        if is_removed {
            chunk.remove();
        } else {
            chunk.clear_blocks(0..1);
        }
        let other = written(2, Arc::clone(&map), &theirs);
        assert_eq!(other.map().place(0), map.place(0));
        assert!(read().is_none(), "the other volume's block matches the checksum");
    }
    slabs.stop();
}
