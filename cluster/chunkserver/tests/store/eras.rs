//! Snapshots and clones as a client sees them on one server: seals, refusals, damage, and space.

use crate::change::{Change, chunk, window};
use crate::replica::COPYSET;
use crate::server::Server;
use crate::{alone, runtime, until};
use bytes::Bytes;
use spline_chunkserver::replica::copyset::{Copyset, Outcome};
use spline_chunkserver::state_machine::command::Command;
use spline_chunkserver::store::chunk::Proof;
use spline_types::limits::{CHUNK_BLOCK_BYTES as BLOCK, CHUNK_PART_BYTES as PART};
use spline_types::{
    ChunkCommand, ChunkId, ChunkIndex, ChunkOp, ChunkRange, ChunkserverId, Epoch, Era, Fault,
    Invalid, Unavailable, View,
};
use spline_wire::clone_payloads::{decode_changes, decode_diff};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

const GONE: Fault = Fault::Invalid(Invalid::Gone);

pub(crate) fn with_a_server(test: impl AsyncFnOnce(&Server, &Copyset)) {
    let (_alone, dir) = (alone(), crate::directory_in_memory());
    runtime().block_on(async {
        let server = Server::create(dir.path()).await;
        test(&server, &server.copyset(COPYSET)).await;
        server.stop().await;
    });
}

fn era(era: u64) -> View {
    View { era: Era::new(era), ..View::PLAIN }
}

fn snapshot(number: u64) -> View {
    View { snapshot: true, ..era(number) }
}

/// A command for one block.
fn command(op: ChunkOp, view: View, at: u32) -> ChunkCommand {
    ChunkCommand { op, view, ..Change::write(at, BLOCK, 0).command(COPYSET) }
}

async fn write(copyset: &Copyset, view: View, at: u32, byte: u8) -> Result<(), Fault> {
    copyset
        .execute(command(ChunkOp::Write, view, at), vec![byte; BLOCK as usize].into())
        .await
        .map(drop)
}

async fn ask(copyset: &Copyset, command: ChunkCommand, payload: &[u8]) -> Result<Bytes, Fault> {
    match copyset.execute(command, Bytes::copy_from_slice(payload)).await? {
        Outcome::Data(data) => Ok(data.concat().into()),
        other => panic!("not data: {other:?}"),
    }
}

async fn read(copyset: &Copyset, view: View, at: u32) -> Result<u8, Fault> {
    Ok(ask(copyset, command(ChunkOp::Read, view, at), &[]).await?[0])
}

async fn roll_back(copyset: &Copyset, snapshot: u64, epoch: u64, era: u64) -> Result<(), Fault> {
    copyset.roll_back(chunk(0).volume, Era::new(snapshot), Epoch::new(epoch), Era::new(era)).await
}

/// The changed and the filled eighths of the only chunk.
async fn changes(copyset: &Copyset, of: u64, base: u64) -> Result<(u8, u8), Fault> {
    let answer =
        ask(copyset, command(ChunkOp::Changes, snapshot(of), 0), &base.to_le_bytes()).await?;
    let chunk = decode_changes(&answer).expect("decodes")[0];
    Ok((chunk.changed, chunk.filled))
}

#[test]
fn no_late_write_gets_into_a_snapshot_that_was_read_or_compared() {
    with_a_server(async |server, copyset| {
        write(copyset, era(1), 0, 1).await.expect("writes");
        assert_eq!(read(copyset, snapshot(1), 0).await, Ok(1));
        write(copyset, era(1), 0, 2).await.expect("writes");
        assert_eq!(read(copyset, snapshot(1), 0).await, Ok(1));
        assert_eq!(changes(copyset, 2, 1).await, Ok((0b01, 0b01)));
        write(copyset, era(2), 2 * PART, 3).await.expect("writes");
        assert_eq!(changes(copyset, 3, 2).await, Ok((0b10, 0b11)));
        assert_eq!(server.metrics.seals.get(), 3);
        roll_back(copyset, 2, 2, 4).await.expect("rolls back");
        assert_eq!(changes(copyset, 4, 3).await, Ok((0b10, 0b01)));
        assert_eq!(write(copyset, era(3), 0, 4).await, Err(Fault::Fenced));
    });
}

/// The blocks of the window that may differ, and whether only eighths are known.
async fn diff(copyset: &Copyset, of: u64, older: u64) -> Result<(Vec<u32>, bool), Fault> {
    let answer =
        ask(copyset, command(ChunkOp::Diff, snapshot(of), 0), &older.to_le_bytes()).await?;
    let Some(chunk) = decode_diff(&answer).expect("decodes").pop() else {
        return Ok((Vec::new(), false));
    };
    let first = window().offset() / BLOCK;
    Ok(((0..64).filter(|block| chunk.blocks.has(first + block)).collect(), chunk.is_coarse))
}

#[test]
fn a_write_that_was_discarded_shows_in_the_last_change_but_in_no_diff() {
    with_a_server(async |_, copyset| {
        let last_change = async |of: u64| {
            let range = ChunkRange::new(0, 0).expect("inside");
            let asked = ChunkCommand { range, ..command(ChunkOp::Diff, snapshot(of), 0) };
            let answer = ask(copyset, asked, &of.to_le_bytes()).await.expect("answers");
            u64::from_le_bytes(answer[..].try_into().expect("one number"))
        };
        let first = last_change(1).await;
        assert_eq!(last_change(2).await, first, "a seal is no change");

        write(copyset, era(1), 0, 1).await.expect("writes");
        let range = ChunkRange::whole();
        let discard = ChunkCommand { range, ..command(ChunkOp::Discard, era(1), 0) };
        copyset.execute(discard, Bytes::new()).await.expect("discards");
        assert_eq!(diff(copyset, 3, 2).await, Ok((Vec::new(), false)));
        assert!(last_change(3).await > first);
    });
}

#[test]
fn a_diff_has_the_blocks_of_all_eras_between_and_eighths_after_a_rollback() {
    with_a_server(async |_, copyset| {
        let volume = chunk(0).volume;
        for (number, block) in [(2, 0), (2, 1), (2, 2), (2, 40), (3, 1), (4, 2), (6, 3)] {
            write(copyset, era(number), block * BLOCK, number as u8).await.expect("writes");
        }
        assert_eq!(diff(copyset, 2, 1).await, Ok((vec![0, 1, 2, 40], false)), "a new chunk");
        assert_eq!(diff(copyset, 3, 2).await, Ok((vec![1], false)));
        assert_eq!(diff(copyset, 5, 4).await, Ok((vec![], false)));

        copyset.log_living(volume, Era::new(6), &[2, 4].map(Era::new)).await.expect("is logged");
        assert_eq!(diff(copyset, 6, 2).await, Ok((vec![1, 2, 3], false)));
        assert_eq!(diff(copyset, 4, 3).await, Err(GONE));

        roll_back(copyset, 4, 2, 7).await.expect("rolls back");
        assert_eq!(diff(copyset, 7, 6).await, Ok((vec![0, 1, 2, 3], true)));
    });
}

/// Snapshot 1 is of a clone, snapshot 2 of the flattened volume. The parent has nothing in the
/// chunk.
#[test]
fn changes_are_not_forgotten_in_a_rollback_to_before_a_flatten() {
    with_a_server(async |_, copyset| {
        write(copyset, era(2), 0, 1).await.expect("writes");
        roll_back(copyset, 1, 2, 3).await.expect("rolls back");
        let mut layered = command(ChunkOp::Write, View { layered: true, ..era(3) }, 40 * BLOCK);
        layered.fence.epoch = Epoch::new(2);
        copyset.execute(layered, vec![2; BLOCK as usize].into()).await.expect("writes");
        assert_eq!(changes(copyset, 3, 2).await.map(|(changed, _)| changed & 1), Ok(1));

        roll_back(copyset, 2, 3, 4).await.expect("rolls back");
        assert!(diff(copyset, 4, 3).await.is_ok_and(|(blocks, _)| blocks.contains(&0)));
    });
}

#[test]
fn a_failed_checkpoint_without_new_entries_stops_the_replica() {
    with_a_server(async |_, copyset| {
        write(copyset, era(1), 0, 1).await.expect("writes");
        copyset.group().save().await.expect("saves");
        let in_the_way = copyset.shared().dir.join("checkpoint.new");
        std::fs::create_dir(&in_the_way).expect("creates");
        copyset.group().save().await.expect_err("its last step fails");
        tokio::time::timeout(crate::PATIENCE, copyset.group().stopped()).await.expect("stops");
        std::fs::remove_dir(in_the_way).expect("removes");
    });
}

#[test]
fn writes_to_a_full_disk_wait_for_the_merges_of_a_deleted_snapshot() {
    with_a_server(async |server, copyset| {
        let (store, volume) = (&copyset.shared().store, chunk(0).volume);
        let slabs = &store.disk().slabs;
        let to = |number, op, range| {
            let chunk = ChunkId { volume, index: ChunkIndex::new(number) };
            ChunkCommand { chunk, range, ..command(op, era(2), 0) }
        };
        let all = ChunkCommand { view: era(1), ..to(0, ChunkOp::WriteZeroes, ChunkRange::whole()) };
        copyset.execute(all, Bytes::new()).await.expect("writes");
        write(copyset, era(2), 0, 1).await.expect("takes the last room");
        until("a full disk", async || slabs.full()).await;
        copyset.group().save().await.expect("saves");
        until("nothing to merge", async || !store.has_unmerged()).await;

        // The dropped map frees nothing: all its slots are the living map's too.
        let _of_another = server.state.freeing.lock().await;
        copyset.log_living(volume, Era::new(2), &[]).await.expect("is logged");
        let other = to(1, ChunkOp::WriteZeroes, ChunkRange::new(0, BLOCK).expect("inside"));
        until("room", async || match copyset.execute(other, Bytes::new()).await {
            Err(Fault::Unavailable(Unavailable::Overloaded)) => false,
            outcome => outcome.map(|_| true).expect("is not refused"),
        })
        .await;
        assert_eq!((store.disk().merges.get(), read(copyset, era(2), 0).await), (1, Ok(1)));
    });
}

#[test]
fn space_comes_back_in_an_idle_copyset_and_the_snapshot_is_gone() {
    with_a_server(async |_, copyset| {
        let (store, volume, part) = (&copyset.shared().store, chunk(0).volume, u64::from(PART));
        for (number, at, parts) in [(1, 0, 1), (1, PART, 2), (2, 0, 3), (2, BLOCK, 3), (2, PART, 4)]
        {
            write(copyset, era(number), at, 1).await.expect("writes");
            assert_eq!(store.usage(), [(volume, parts * part)]);
        }
        copyset.log_living(volume, Era::new(2), &[]).await.expect("is logged");
        until("free slots", async || store.disk().slabs.usage().used == 2 * part).await;
        assert_eq!(read(copyset, snapshot(1), 0).await, Err(GONE));
        assert_eq!(changes(copyset, 1, 0).await, Err(GONE));
        assert_eq!(roll_back(copyset, Era::FIRST.get(), 2, 3).await, Err(GONE));
        copyset.propose(Command::DeleteVolume(volume), Bytes::new()).await.expect("deletes");
        assert_eq!(read(copyset, snapshot(2), 0).await, Err(GONE));
    });
}

#[test]
fn a_full_disk_refuses_only_what_needs_a_copy() {
    with_a_server(async |server, copyset| {
        for (number, at) in [(1, 0), (1, PART), (1, 2 * PART), (2, 0)] {
            write(copyset, era(number), at, 1).await.expect("writes");
        }
        server.state.full.store(Arc::new([ChunkserverId::new(1)].into()));
        assert_eq!(write(copyset, era(2), 0, 2).await, Ok(()));
        assert_eq!(write(copyset, era(2), PART, 2).await, Err(Fault::NoSpace));
        assert_eq!(write(copyset, era(3), 0, 2).await, Err(Fault::NoSpace));
        assert_eq!(
            copyset.execute(command(ChunkOp::Discard, era(2), 2 * PART), Bytes::new()).await,
            Ok(Outcome::Done)
        );
        copyset.log_living(chunk(0).volume, Era::new(2), &[]).await.expect("is logged");
        assert_eq!(write(copyset, era(2), PART, 2).await, Ok(()));
    });
}

#[test]
fn a_full_disk_frees_a_deleted_snapshot_without_waiting_for_other_copysets() {
    with_a_server(async |server, copyset| {
        let slabs = &copyset.shared().store.disk().slabs;
        let all =
            ChunkCommand { range: ChunkRange::whole(), ..command(ChunkOp::WriteZeroes, era(1), 0) };
        copyset.execute(all, Bytes::new()).await.expect("writes");
        write(copyset, era(2), 0, 1).await.expect("takes the last room");
        until("a full disk", async || slabs.full()).await;
        copyset.group().checkpoint().await.expect("saves");
        until("nothing to merge", async || !copyset.shared().store.has_unmerged()).await;
        assert_eq!(write(copyset, era(2), PART, 2).await, Err(Fault::NoSpace));
        let _of_another = server.state.freeing.lock().await;
        copyset.log_living(chunk(0).volume, Era::new(2), &[]).await.expect("is logged");
        until("room", async || !slabs.full()).await;
        assert_eq!(write(copyset, era(2), PART, 2).await, Ok(()));
    });
}

#[test]
fn requests_that_lack_a_layer_or_do_not_fit_are_refused() {
    with_a_server(async |_, copyset| {
        write(copyset, View { layered: true, ..era(1) }, 0, 1).await.expect("writes");
        assert_eq!(read(copyset, era(1), 0).await, Ok(1));
        let (uncovered, unfit) =
            (Fault::Invalid(Invalid::Uncovered), Fault::Invalid(Invalid::Flags));
        for (op, view, at, fault) in [
            (ChunkOp::Read, era(1), BLOCK, uncovered),
            (ChunkOp::Status, era(1), BLOCK, uncovered),
            (ChunkOp::WriteZeroes, era(1), 512, uncovered),
            (ChunkOp::CopyUp, era(1), 512, unfit),
            (ChunkOp::Discard, snapshot(1), 0, unfit),
            (ChunkOp::Changes, snapshot(1), 0, unfit),
            (ChunkOp::Read, snapshot(u64::MAX - 1), 0, unfit),
        ] {
            assert_eq!(ask(copyset, command(op, view, at), &[]).await, Err(fault), "{op:?}");
        }
        assert_eq!(changes(copyset, 1, 2).await, Err(unfit));
    });
}

#[test]
fn damage_in_a_shared_slot_is_found_and_repaired_for_each_map() {
    with_a_server(async |_, copyset| {
        let store = &copyset.shared().store;
        write(copyset, era(1), 0, 1).await.expect("writes");
        let (part, slot) =
            store.get(chunk(0)).expect("exists").map().slots().next().expect("has one");
        let slab = store.disk().slabs.find(slot).expect("is there");
        store.disk().io.flush().await.expect("flushes");
        let file = std::fs::File::options().write(true).open(slab.path()).expect("opens");
        file.write_all_at(&[9], slab.data_at(slot)).expect("flips");
        write(copyset, era(2), PART, 2).await.expect("shares the slot");
        write(copyset, era(3), BLOCK, 3).await.expect("makes it a base");
        let (block, maps) = (part as u32 * PART / BLOCK, store.keys());
        let is_damaged = |id: &_| {
            !crate::wait(store.get(*id).expect("exists").verify(block..block + 2))
                .expect("reads")
                .is_empty()
        };
        assert_eq!(maps.iter().map(is_damaged).collect::<Vec<_>>(), [true; 3]);
        let (living, sound) = (store.get(maps[2]).expect("exists"), vec![1; BLOCK as usize].into());
        assert!(living.repair(block, &sound, Proof::Checksum).await.expect("repairs"));
        for view in [snapshot(1), snapshot(2), era(3)] {
            assert_eq!(read(copyset, view, 0).await, Ok(1));
        }
    });
}
