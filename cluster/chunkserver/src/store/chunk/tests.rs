//! Reads of sectors that the disk can not read, and of a slot that is used again.

use super::*;
use crate::store::slabs::tests::opened;
use crate::store::slot_io::tests::{Running, wait};
use bytes::Bytes;
use futures_util::FutureExt;
use rustix::io::Errno;
use spline_disk::{Access, AccessKind};
use spline_types::{ChunkIndex, VolumeId};
use std::future::ready;

fn range(offset: u32, length: usize) -> ChunkRange {
    ChunkRange::new(offset, length as u32).expect("inside")
}

/// Returns a chunk that begins with these bytes. They are not in the write buffer any more.
fn written(io: &Arc<SlotIo>, volume: u64, map: Arc<Map>, bytes: &Bytes) -> Chunk {
    let id = ChunkId { volume: VolumeId::new(volume), index: ChunkIndex::new(0) };
    let chunk = Chunk::new(id, map, io, &Arc::default());
    wait(io.retry(|| chunk.write(range(0, bytes.len()), bytes, Merge::Verified))).expect("writes");
    wait(io.flush()).expect("flushes");
    chunk
}

#[test]
fn an_unreadable_block_is_damaged_and_not_fatal() {
    for merge in [Merge::Verified, Merge::Kept, Merge::Mixed] {
        let (dir, bad) =
            (tempfile::tempdir().expect("tempdir"), Arc::new(AtomicU64::new(u64::MAX)));
        let sector = Arc::clone(&bad);
        let faults = move |Access { kind, at, bytes }| {
            let fails = kind == AccessKind::Read
                && (at..at + bytes as u64).contains(&sector.load(Ordering::Relaxed));
            ready(if fails { Err(Errno::IO.into()) } else { Ok(bytes) })
        };
        let running = Running::on(opened(dir.path(), 1, 0), |queue| queue.with_faults(faults));
        let io = &running.io;
        io.slabs.serve(true);
        let chunk = written(io, 1, Arc::default(), &vec![5; 5 * BLOCK].into());
        let (_, slot) = chunk.map().slots().next().expect("has one");
        bad.store(
            io.slabs.find(slot).expect("is there").block_at(Address::new(slot, 2)),
            Ordering::Relaxed,
        );

        let read = wait(chunk.read(range(0, 5 * BLOCK)));
        assert!(matches!(read, Err(StoreError::Corrupt { block: 2, .. })), "{read:?}");
        assert_eq!(wait(chunk.verify(0..5)).expect("not fatal"), [2], "its neighbours are sound");

        let part =
            wait(io.retry(|| chunk.write(range(2 * 4096 + 100, 50), &vec![7; 50].into(), merge)));
        assert_eq!(part.expect("not fatal"), [DamagedBlock(2)]);
        let Blocks { sums, data, .. } = wait(chunk.export(2..3)).expect("not fatal");
        assert_eq!(sums, [(2, DAMAGED)]);
        assert!(data[0] == [vec![0; 100], vec![7; 50], vec![0; BLOCK - 150]].concat());
    }
}

#[test]
fn a_read_takes_nothing_from_a_slot_that_was_given_up_meanwhile() {
    let [ours, theirs] = [1, 2].map(|byte| {
        Bytes::from([&[byte; 4092][..], &checksum::crc32c(&[byte; 4092]).to_le_bytes()].concat())
    });
    let (dir, (open, is_open)) =
        (tempfile::tempdir().expect("tempdir"), tokio::sync::watch::channel(true));
    let faults = move |access: Access| {
        let mut is_open = is_open.clone();
        async move {
            let _ = is_open.wait_for(|is_open| *is_open || access.kind != AccessKind::Read).await;
            Ok(access.bytes)
        }
    };
    let running = Running::on(opened(dir.path(), 1, 0), |queue| queue.with_faults(faults));
    running.io.slabs.serve(true);

    for is_removed in [false, true] {
        let chunk = written(&running.io, 1, Arc::default(), &ours);
        let map = chunk.map();
        open.send_replace(false);
        let mut read = Box::pin(chunk.read(range(0, BLOCK)));
        assert!(read.as_mut().now_or_never().is_none());

        if is_removed {
            chunk.remove();
        } else {
            chunk.clear_blocks(0..1);
        }
        let other = written(&running.io, 2, Arc::clone(&map), &theirs);
        assert_eq!(other.map().location(0), map.location(0));
        open.send_replace(true);
        assert!(
            wait(read).expect("reads").concat() == [0; BLOCK][..],
            "the other volume's block matches the checksum"
        );
    }
}

#[test]
fn a_block_of_a_snapshot_is_cached_from_its_second_read_until_a_write() {
    let dir = tempfile::tempdir().expect("tempdir");
    let running = Running::open(dir.path(), 0);
    let io = &running.io;
    io.slabs.serve(true);
    let chunk = written(io, 1, Arc::default(), &vec![5; BLOCK].into());
    let read = || {
        (wait(chunk.read_cached(range(7, 1))).expect("reads")[0][0], io.metrics.block_hits.get())
    };
    assert_eq!([read(), read(), read()], [(5, 0), (5, 0), (5, 1)]);

    written(io, 1, chunk.map(), &vec![6; BLOCK].into());
    assert_eq!(read(), (6, 1));
}
