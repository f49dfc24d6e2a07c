//! Split parts and their merges, at moments that random runs seldom hit.

use crate::change::{Change, Entry, chunk, window};
use crate::replica::{COPYSET, Replica, position, with_a_replica};
use crate::{PATIENCE, until};
use bytes::Bytes;
use spline_chunkserver::state_machine::command::{Command, encode_eras};
use spline_chunkserver::store::chunk::Proof;
use spline_chunkserver::store::chunk_map::{Map, PARTS, part_of};
use spline_chunkserver::store::part_layout::Layout;
use spline_chunkserver::store::{Chunk, MapId, MergeObstacle, StoreError};
use spline_raft::StateMachine;
use spline_types::limits::{CHUNK_BLOCK_BYTES as BLOCK, CHUNK_PART_BYTES as PART};
use spline_types::space::SpacePriority;
use spline_types::{ChunkCommand, ChunkOp, ChunkRange, Era, Level, View, VolumeId};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const HALF: u32 = BLOCK / 2;

async fn write(replica: &mut Replica, era: u64, at: u32, length: u32, byte: u8) {
    let change = Change::write(at, length, byte);
    let mut command = change.command(COPYSET);
    command.view.era = Era::new(era);
    replica.commit(Entry { payload: change.payload, ..Command::Chunk(command).into() }).await;
}

/// A change without data, from the start of a part of a chunk on.
fn command(era: u64, number: usize, op: ChunkOp, part: u32, length: u32) -> ChunkCommand {
    let range = ChunkRange::new(part * PART, length).expect("inside");
    let view = View { era: Era::new(era), ..View::PLAIN };
    let base = Change::write(0, 0, 0).command(COPYSET);
    ChunkCommand { chunk: chunk(number), op, range, view, ..base }
}

/// Fills the first part with ones. The log does not name its slot.
async fn fill(replica: &mut Replica, era: u64) {
    for at in [0, PART / 2] {
        write(replica, era, at, PART / 2, 1).await;
    }
}

async fn keep_only(replica: &mut Replica, before: u64, eras: &[u64]) {
    let list = Command::Living { volume: chunk(0).volume, before: Era::new(before) };
    let eras: Vec<_> = eras.iter().copied().map(Era::new).collect();
    replica.commit(Entry { payload: encode_eras(&eras), ..list.into() }).await;
}

/// Splits the first part in era 2. No other map names its base.
async fn split_alone(replica: &mut Replica) {
    fill(replica, 2).await;
    let living = replica.shared.store.get(chunk(0)).expect("exists");
    let held = replica.shared.store.fork(&living, living.key());
    write(replica, 2, 0, BLOCK, 2).await;
    replica.shared.store.drop_spare(&held);
}

fn zeros(number: usize, part: u32, length: u32) -> Entry {
    Command::Chunk(command(2, number, ChunkOp::WriteZeroes, part, length)).into()
}

/// Splits parts until the disk has only `free` slots. Returns what holds their bases.
async fn split_beside_transfer(replica: &mut Replica, free: u32) -> Arc<Chunk> {
    let parts = PARTS as u32;
    replica.commit(zeros(0, 0, parts * PART)).await;
    let living = replica.shared.store.get(chunk(0)).expect("exists");
    let held = replica.shared.store.fork(&living, living.key());

    replica.log(&Vec::from_iter((free..parts).map(|part| zeros(0, part, BLOCK)))).await;
    replica.apply(replica.logged).await;
    replica.checkpoint().await.expect("is durable");
    held
}

async fn merge(replica: &Replica) -> Option<MergeObstacle> {
    replica.shared.store.merge_slots(Duration::ZERO).await.expect("the disk works")
}

fn first_part() -> usize {
    part_of(window().offset() / BLOCK)
}

fn layout(replica: &Replica) -> Layout {
    replica.shared.store.get(chunk(0)).expect("exists").layout(first_part())
}

#[test]
fn a_first_write_copies_nothing_and_later_ones_only_what_was_redirected() {
    with_a_replica(async |mut replica| {
        fill(&mut replica, 1).await;
        // Era, blocks, and afterwards all blocks that were copied and those that are not in the
        // base.
        for (era, blocks, copied, mask) in
            [(2, 0..1, 0, 0b1), (2, 1..3, 0, 0b111), (3, 3..4, 3, 0b1111), (4, 8..9, 18, u16::MAX)]
        {
            let length = blocks.len() as u32 * BLOCK;
            write(&mut replica, era, blocks.start * BLOCK, length, era as u8).await;
            let found = replica.slabs().copied.get() / u64::from(BLOCK);
            assert_eq!((found, layout(&replica).top().blocks), (copied, mask), "era={era}");
        }
        let firsts = replica.read(0).expect("reads").into_iter().step_by(BLOCK as usize);
        assert!(firsts.take(10).eq([2, 2, 2, 3, 1, 1, 1, 1, 4, 1]));
    });
}

#[test]
fn a_merge_frees_its_slot_only_with_the_next_checkpoint() {
    with_a_replica(async |mut replica| {
        fill(&mut replica, 1).await;
        write(&mut replica, 2, 0, BLOCK, 2).await;
        keep_only(&mut replica, 2, &[]).await;
        assert_eq!(merge(&replica).await, Some(MergeObstacle::SlotInUse), "by the dropped map");
        replica.checkpoint().await.expect("is durable");

        let content = replica.read(0).expect("reads");
        for _ in 0..2 {
            assert_eq!(replica.shared.store.usage()[0].1, 2 * u64::from(PART));
            assert_eq!((merge(&replica).await, layout(&replica).is_split()), (None, false));
            assert_eq!(
                (replica.used_slots(), replica.read(0).expect("reads")),
                (2, content.clone())
            );
            replica = replica.restart().await;
        }

        merge(&replica).await;
        replica.checkpoint().await.expect("is durable");
        assert_eq!(replica.used_slots(), 1);
        assert_eq!(replica.restart().await.read(0).expect("reads"), content);
    });
}

/// A merge of the second snapshot's block would replace the half that the first one needs when its
/// entry is applied again.
#[test]
fn a_merge_leaves_the_blocks_of_a_checkpoint_alone_even_if_that_is_under_way() {
    for is_under_way in [false, true] {
        with_a_replica(async |mut replica| {
            split_alone(&mut replica).await;
            replica.begin_checkpoint();
            if !is_under_way {
                replica.checkpoint().await.expect("is durable");
            }
            write(&mut replica, 2, BLOCK, HALF, 2).await;
            write(&mut replica, 3, BLOCK + HALF, HALF, 3).await;
            write(&mut replica, 4, PART, BLOCK, 4).await;

            let obstacle = merge(&replica).await;
            if is_under_way {
                replica.checkpoint().await.expect("is durable");
            }
            replica.shared.store.disk().io.flush().await.expect("is written");
            let mut replica = replica.restart().await;
            replica.apply(replica.logged).await;

            let first = MapId { chunk: chunk(0), until: Era::new(3) };
            let read = replica.shared.store.read(first, window()).await.expect("reads");
            assert_eq!([BLOCK, BLOCK + HALF].map(|at| read[at as usize]), [2, 1]);
            assert_eq!(obstacle, Some(MergeObstacle::Checkpoint));
        });
    }
}

#[test]
fn a_merge_leaves_a_large_write_alone_as_long_as_the_log_has_it() {
    with_a_replica(async |mut replica| {
        write(&mut replica, 2, 0, PART, 1).await;
        write(&mut replica, 2, 0, BLOCK, 2).await;
        replica.checkpoint().await.expect("is durable");

        let obstacle = merge(&replica).await;
        replica.shared.store.disk().io.flush().await.expect("is written");
        assert_eq!(replica.entries()[0].command.payload, vec![1; PART as usize]);
        assert_eq!(obstacle, Some(MergeObstacle::SlotInUse));

        replica.purge(2);
        until("the merge", async || merge(&replica).await.is_none()).await;
        assert!(!layout(&replica).is_split());
    });
}

#[test]
fn a_merge_for_the_newest_snapshot_alone_is_postponed() {
    with_a_replica(async |mut replica| {
        fill(&mut replica, 1).await;
        for era in [2, 3] {
            write(&mut replica, era, (era as u32) * BLOCK, BLOCK, 2).await;
        }
        keep_only(&mut replica, 3, &[2]).await;
        replica.checkpoint().await.expect("is durable");

        let store = &replica.shared.store;
        let postponed = store.merge_slots(Duration::MAX).await.expect("the disk works");
        assert_eq!((postponed, store.disk().merges.get()), (Some(MergeObstacle::Postponed), 0));
        assert_eq!((merge(&replica).await, store.disk().merges.get()), (None, 1));
    });
}

#[test]
fn a_merge_follows_a_write_that_leaves_the_base() {
    with_a_replica(async |mut replica| {
        fill(&mut replica, 1).await;
        write(&mut replica, 1, PART, BLOCK, 1).await;
        write(&mut replica, 2, 0, BLOCK, 2).await;
        let (volume, epoch) =
            (chunk(0).volume, Change::write(0, 0, 0).command(COPYSET).fence.epoch.next());
        let epoch = epoch.expect("is small");
        let roll_back = Command::RollBack { volume, snapshot: Era::FIRST, epoch, era: Era::new(3) };
        replica.commit(roll_back).await;
        keep_only(&mut replica, 3, &[2]).await;
        replica.checkpoint().await.expect("is durable");
        assert_eq!((merge(&replica).await, replica.used_slots()), (None, 3), "both need block 0");

        let mut command = command(3, 0, ChunkOp::Discard, first_part() as u32, PART);
        command.fence.epoch = epoch;
        replica.commit(Command::Chunk(command)).await;
        replica.checkpoint().await.expect("is durable");
        merge(&replica).await;
        assert_eq!(replica.shared.store.disk().merges.get(), 1);
    });
}

/// No checkpoint can begin while an entry waits for a slot.
async fn assert_gets_the_slots_of(held: Arc<Chunk>, replica: &mut Replica, entry: &[Command]) {
    let (shared, at) = (Arc::clone(&replica.shared), position(replica.applied + 1));
    let encode = |command: &Command| (at, command.encode(Bytes::new(), Level::newest()));
    let batch = Vec::from_iter(entry.iter().map(encode));

    let give_up = async {
        until("the entry to lack a slot", async || shared.starved.load(Ordering::Acquire)).await;
        shared.store.drop_spare(&held);
    };
    let both = futures_util::future::join(replica.machine.apply(&batch), give_up);
    let (answers, ()) = tokio::time::timeout(PATIENCE, both).await.expect("does not hang");
    assert!(answers.expect("applies").is_empty(), "it asks for a checkpoint");

    replica.checkpoint().await.expect("is durable");
    assert_eq!(replica.machine.apply(&batch).await.expect("applies").len(), entry.len());
}

#[test]
fn an_entry_on_a_full_disk_gets_the_slots_that_a_transfer_has_held() {
    with_a_replica(async |mut replica| {
        let held = split_beside_transfer(&mut replica, 0).await;
        assert_gets_the_slots_of(held, &mut replica, &[zeros(1, 0, BLOCK).command]).await;
    });
}

#[test]
fn a_late_write_behind_a_seal_gets_the_slots_that_a_transfer_has_held() {
    with_a_replica(async |mut replica| {
        let held = split_beside_transfer(&mut replica, 0).await;
        let seal = Command::Seal { volume: chunk(0).volume, era: Era::new(3) };
        assert_gets_the_slots_of(held, &mut replica, &[seal, zeros(0, 0, BLOCK).command]).await;
    });
}

#[test]
fn a_copy_in_a_volume_without_snapshots_gets_the_slots_that_a_transfer_has_held() {
    with_a_replica(async |mut replica| {
        let mut plain = command(2, 0, ChunkOp::WriteZeroes, 0, BLOCK);
        (plain.chunk.volume, plain.view) = (VolumeId::new(8), View::PLAIN);
        replica.commit(Command::Chunk(plain)).await;
        let living = replica.shared.store.get(plain.chunk).expect("exists");
        let _shares_its_slot = replica.shared.store.fork(&living, living.key());

        let held = split_beside_transfer(&mut replica, 1).await;
        assert_gets_the_slots_of(held, &mut replica, &[Command::Chunk(plain)]).await;
    });
}

#[test]
fn a_full_disk_expects_no_merges_of_a_replica_that_has_stopped() {
    with_a_replica(async |mut replica| {
        drop(split_beside_transfer(&mut replica, 0).await);
        let disk = Arc::clone(replica.shared.store.disk());
        drop(replica);
        assert!(matches!(
            disk.slabs.reserve_for(SpacePriority::Guest, 1),
            Err(StoreError::Short(_))
        ));
    });
}

#[test]
fn an_entry_that_fits_waits_for_no_merge() {
    with_a_replica(async |mut replica| {
        let _held = split_beside_transfer(&mut replica, 1).await;

        let fenced = command(2, 1, ChunkOp::WriteZeroes, 1, BLOCK);
        let mut newer = command(2, 1, ChunkOp::WriteZeroes, 0, BLOCK);
        newer.fence.epoch = fenced.fence.epoch.next().expect("is small");
        let at = position(replica.applied + 1);
        let encode = |it| (at, Command::Chunk(it).encode(Bytes::new(), Level::newest()));
        let bundle = [newer, newer, fenced].map(encode);

        let answers = tokio::time::timeout(PATIENCE, replica.machine.apply(&bundle)).await;
        assert_eq!(answers.expect("does not hang").expect("applies").len(), bundle.len());
    });
}

/// Such checkpoints would purge the log that the transfer's receiver needs.
#[test]
fn a_full_disk_asks_for_no_checkpoints_while_merges_wait_for_a_transfer() {
    with_a_replica(async |mut replica| {
        let _held = split_beside_transfer(&mut replica, 0).await;
        assert_eq!(merge(&replica).await, Some(MergeObstacle::SlotInUse));

        let slabs = &replica.shared.store.disk().slabs;
        assert!(matches!(slabs.reserve_for(SpacePriority::Guest, 1), Err(StoreError::Busy)));
        assert!(!slabs.needs_checkpoints());
    });
}

/// A leader that has not merged reserves nothing for the next write.
#[test]
fn the_living_map_keeps_a_slot_of_its_own() {
    with_a_replica(async |mut replica| {
        write(&mut replica, 1, 0, BLOCK, 1).await;
        write(&mut replica, 2, BLOCK, BLOCK, 2).await;
        replica.checkpoint().await.expect("is durable");
        assert_eq!((merge(&replica).await, layout(&replica).is_split()), (None, true));
    });
}

#[test]
fn a_damaged_block_stays_damaged_in_a_merge_and_can_be_repaired() {
    with_a_replica(async |mut replica| {
        split_alone(&mut replica).await;
        replica.checkpoint().await.expect("is durable");
        for (nth, placement) in (0..).zip(layout(&replica).placements()) {
            let slot = placement.slot().expect("is there");
            let slab = replica.slabs().find(slot).expect("is there");
            let file = std::fs::File::options().write(true).open(slab.path()).expect("opens");
            file.write_all_at(&[9], slab.data_at(slot) + nth * u64::from(BLOCK)).expect("flips");
        }

        assert_eq!((merge(&replica).await, layout(&replica).is_split()), (None, false));
        let living = replica.shared.store.get(chunk(0)).expect("exists");
        for (nth, byte) in [(0, 2), (1, 1)] {
            let block = window().offset() / BLOCK + nth;
            assert!(
                matches!(replica.read(0), Err(StoreError::Corrupt { block: it, .. }) if it == block)
            );
            let sound = vec![byte; BLOCK as usize].into();
            assert!(living.repair(block, &sound, Proof::Checksum).await.expect("repairs"));
        }
        replica.read(0).expect("is sound");
    });
}

#[test]
fn a_lost_slot_of_a_split_takes_that_of_an_equal_map() {
    with_a_replica(async |mut replica| {
        fill(&mut replica, 1).await;
        write(&mut replica, 2, 0, BLOCK, 2).await;
        let (store, sound) = (&replica.shared.store, layout(&replica));
        let (living, content) =
            (store.get(chunk(0)).expect("exists"), replica.read(0).expect("reads"));
        let (top, base) =
            (sound.top().slot().expect("has one"), sound.base().slot().expect("has one"));

        for (lost, blocks) in [(&[base][..], 15), (&[top], 1), (&[top, base], 16)] {
            let mut map = Map::clone(&living.map());
            lost.iter().for_each(|slot| map.lose(first_part(), *slot));
            replica.slabs().add_names(map.slots().map(|(_, slot)| slot));
            let damaged = store.chunk(chunk(0), Arc::new(map));

            let (mut other, first) = (content.clone(), window().offset() / BLOCK);
            other[..2 * BLOCK as usize].fill(7);
            for (bytes, restored) in [(&other, 0), (&content, blocks)] {
                let share = || damaged.share_equal(&living, first_part(), first, bytes);
                assert_eq!(store.disk().io.retry(share).await.expect("compares"), restored);
            }
            assert_eq!(damaged.layout(first_part()), sound);
        }
    });
}
