//! Moments that random runs seldom hit: just before a name of a slot ends, and damage in a slot.

use crate::audit::parts;
use crate::change::Change;
use crate::replica::{GROUP, Replica, STALE, position, with_a_replica};
use crate::until;
use bytes::Bytes;
use spline_chunkserver::store::StoreError;
use spline_disk::AccessKind;
use spline_raft::StateMachine;
use spline_raft::wal::WalDone;
use spline_types::limits::CHUNK_PART_BYTES as PART;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;

/// Runs a test on a replica whose first entry has written a part. Log, chunk and checkpoint name
/// its slot.
fn with_a_part(test: impl AsyncFnOnce(Replica)) {
    with_a_replica(async move |mut replica| {
        replica.commit(Change::write(0, PART, 1)).await;
        replica.checkpoint().await.expect("is durable");
        test(replica).await;
    });
}

/// Returns a function that writes to the slot of the first entry, behind the back of the store.
fn first_slot(replica: &Replica) -> impl Fn(u64, &[u8]) + use<> {
    let slot =
        parts(&**replica.entries()[0].command.blob_ref.get().expect("lies in a slot").1).slots[0];
    let slab = replica.slabs().find(slot).expect("is there");
    let file = std::fs::File::options().write(true).open(slab.path()).expect("opens");
    let start = slab.data_at(slot);
    move |at, bytes| file.write_all_at(bytes, start + at).expect("writes")
}

#[test]
fn a_checkpoint_frees_no_slot_before_its_file_is_replaced() {
    with_a_part(async |mut replica| {
        replica.purge(1);
        replica.commit(Change::write(0, PART, 2)).await;
        std::fs::create_dir(replica.shared.dir.join("checkpoint.new")).expect("creates");
        replica.checkpoint().await.expect_err("a directory is in the way of its last step");
        replica.stop();
    });
}

/// Power cuts seldom show this: the sync of the checkpoint's own file empties the disk's cache a
/// moment later.
#[test]
fn a_checkpoint_syncs_the_slabs_after_their_last_write() {
    with_a_part(async |mut replica| {
        replica.commit(Change::write(0, 4096, 2)).await;
        replica.checkpoint().await.expect("is durable");
        assert_eq!(*replica.last_access.borrow(), Some(AccessKind::Sync));
    });
}

/// Power cuts seldom show this either: the append to the checksum log follows at once, and empties
/// the disk's cache.
#[test]
fn a_fold_syncs_its_pages_before_the_checksum_log_forgets_their_changes() {
    with_a_part(async |mut replica| {
        for tag in 2..100 {
            replica.commit(Change::write(0, 4096, tag)).await;
            replica.checkpoint().await.expect("is durable");
            // The fold has synced the slab, so nothing follows the append.
            if *replica.last_access.borrow() == Some(AccessKind::Write) {
                return;
            }
        }
        panic!("every sync came after the append");
    });
}

#[test]
fn a_write_that_was_applied_early_reaches_no_slab_before_the_log_has_it() {
    with_a_part(async |mut replica| {
        replica.log(&[Change::write(0, 4096, 2)]).await;
        let entry = replica.entries().pop().expect("is logged");
        let hold = replica
            .machine
            .hold(&[(position(entry.index), entry.command)])
            .expect("a write can be held");
        replica.apply(replica.logged).await;

        let last_access = replica.last_access.clone();
        let mut checkpoint = std::pin::pin!(replica.checkpoint());
        let early =
            tokio::time::timeout(std::time::Duration::from_millis(300), &mut checkpoint).await;
        assert!(
            early.is_err() && *last_access.borrow() != Some(AccessKind::Write),
            "the flusher has passed the log"
        );
        drop(hold);
        checkpoint.await.expect("is durable");
    });
}

#[test]
fn the_log_frees_no_slot_before_the_end_of_its_entry_is_durable() {
    with_a_part(async |mut replica| {
        replica.commit(Change::write(0, PART, 2)).await;
        replica.checkpoint().await.expect("is durable");
        replica.append(&[Change::write(0, PART, 3)], STALE).await;
        // The log writes nothing while its thread is held in a callback.
        let (tell, is_held) = tokio::sync::oneshot::channel();
        let (hold, released) = std::sync::mpsc::channel::<()>();
        let wait = move |_| {
            tell.send(()).expect("is waited for");
            released.recv().expect_err("nothing is sent");
        };
        replica.wal.save_vote(GROUP, Bytes::new(), WalDone::call(wait));
        is_held.await.expect("is called");
        replica.purge(1);
        replica.truncate();
        assert_eq!(replica.used_slots(), 3, "a crash would bring the entries back");
        drop(hold);
        until("both slots to be free", async || replica.used_slots() == 1).await;
        replica.stop();
    });
}

#[test]
fn a_flipped_bit_reaches_neither_a_guest_nor_a_follower() {
    with_a_part(async |replica| {
        first_slot(&replica)(5000, &[3]);
        assert!(
            matches!(replica.read(0), Err(StoreError::Corrupt { .. })),
            "a guest gets damaged data"
        );
        let error = replica.wal.read(GROUP, 1..2, u64::MAX).err().map(|error| error.kind());
        assert_eq!(error, Some(ErrorKind::InvalidData), "a follower gets damaged data");
    });
}

#[test]
fn an_interrupted_replica_transfer_names_no_free_slot() {
    with_a_part(async |mut replica| {
        let dir = Replica::directory();
        let mut leader = Replica::open(dir.path()).await;
        for byte in 1..=3 {
            leader.commit(Change::write(0, PART, byte)).await;
        }
        leader.checkpoint().await.expect("is durable");
        let (_, mut source) = leader.machine.snapshot_source().expect("a source");
        let mut sink = replica.machine.snapshot_sink().expect("a sink");
        // The arriving chunk begins as a copy with the old slot. Then it and all others give that
        // up.
        for item in sink.begin(source.manifest().await.expect("lists")).await.expect("begins") {
            sink.write(item, source.read(item).await.expect("reads")).await.expect("writes");
        }
        replica.purge(1);
        replica.commit(Change::write(0, PART, 2)).await;
        replica.checkpoint().await.expect("is durable");
        replica.stop();
    });
}

#[test]
fn a_torn_block_is_no_damage_after_a_second_start_either() {
    with_a_part(async |mut replica| {
        let (write_slot, dir) = (first_slot(&replica), replica.shared.dir.clone());
        replica.purge(1);
        for change in
            [Change::write(PART, 1, 2), Change::write(0, 1024, 3), Change::write(2048, 1024, 4)]
        {
            replica.log(&[change]).await;
        }
        replica.apply(4).await;
        replica.shared.store.disk().io.flush().await.expect("is written");
        replica.stop();
        // Only one sector of the last entry has reached the slot before the power cut.
        write_slot(0, &[1; 4096]);
        write_slot(2048, &[4; 512]);
        let mut replica = Replica::open(&dir).await;
        replica.apply(2).await;
        replica.checkpoint().await.expect("is durable");
        let mut replica = replica.restart().await;
        replica.apply(4).await;
        assert_eq!(
            replica.read(0).expect("reads")[..4096],
            [3, 1, 4, 1].map(|byte| [byte; 1024]).concat()
        );
    });
}
