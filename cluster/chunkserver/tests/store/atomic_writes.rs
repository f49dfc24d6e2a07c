//! `write_is_atomic` for readers: a write arrives while a read of the same page waits for the disk.

use crate::change::{ATOMIC, Change, Entry};
use crate::replica::{COPYSET, Replica};
use crate::volume::NoStripes;
use crate::{alone, runtime};
use bytes::Bytes;
use futures_util::FutureExt;
use spline_chunkserver::replica::copyset::{Outcome, reads};
use spline_chunkserver::state_machine::command::Command;
use spline_types::limits::{CHUNK_BLOCK_BYTES as BLOCK, CHUNK_PART_BYTES as PART};
use spline_types::{ChunkCommand, ChunkOp, View};
use spline_wire::clone_payloads::take_bitmap;
use std::sync::Arc;

/// Returns what a guest reads of a page of which only the first block was written before. A layer
/// below has zeros.
async fn read_beside_a_write(replica: &mut Replica, view: View) -> Vec<u8> {
    let command = |change: &Change| ChunkCommand { view, ..change.command(COPYSET) };
    let entry =
        |change: Change| Entry { command: Command::Chunk(command(&change)), ..change.into() };
    replica.commit(entry(Change::write(0, BLOCK, 1))).await;
    replica.commit(entry(Change::write(PART, BLOCK, 1))).await;
    let shared = Arc::clone(&replica.shared);
    shared.store.disk().io.flush().await.expect("is written");

    // The IO thread stands still, so the read cannot end in its first step.
    let (release, released) = std::sync::mpsc::channel::<()>();
    let (stand, stands) = tokio::sync::oneshot::channel();
    replica.wal.queue().runtime().spawn(async move {
        stand.send(()).expect("the test waits");
        released.recv().expect_err("it ends with its sender");
    });
    stands.await.expect("has begun");
    let page = Change::write(0, ATOMIC, 2);
    let read = ChunkCommand { op: ChunkOp::Read, ..command(&page) };
    let mut reading = Box::pin(reads::answer(&shared.store, &NoStripes, &read));
    assert!(reading.as_mut().now_or_never().is_none());
    drop(release);

    // A slot that the chunk gives up makes the read load its first block again.
    replica.commit(entry(page)).await;
    let discard = ChunkCommand { op: ChunkOp::Discard, ..command(&Change::write(PART, PART, 0)) };
    let discard = Entry { command: Command::Chunk(discard), payload: Bytes::new(), answer: Ok(()) };
    replica.commit(discard).await;

    match reading.await.expect("reads") {
        Ok(Outcome::Data(data)) => data.concat(),
        Ok(Outcome::WithBitmap(mut bitmap, data)) => {
            let mut data = data.concat();
            for gap in take_bitmap(&mut bitmap).expect("is a bitmap").gaps(read.range) {
                data[(gap.offset() - read.range.offset()) as usize..][..gap.length() as usize]
                    .fill(0);
            }
            data
        }
        _ => panic!("the answer has no data"),
    }
}

#[test]
fn a_read_sees_all_or_nothing_of_a_write_that_fills_holes_or_covers_a_layer() {
    let _alone = alone();
    for layered in [false, true] {
        let dir = Replica::directory();
        let found = runtime().block_on(async {
            let mut replica = Replica::open(dir.path()).await;
            let found = read_beside_a_write(&mut replica, View { layered, ..View::PLAIN }).await;
            replica.stop();
            found
        });
        let blocks = Vec::from_iter(found.chunks(BLOCK as usize).map(|block| block[0]));
        assert!(blocks == [1, 0, 0, 0] || blocks == [2; 4], "layered={layered}: {blocks:?}");
    }
}
