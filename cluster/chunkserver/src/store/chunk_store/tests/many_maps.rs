//! No step of a deletion, a checkpoint or a heartbeat grows with the number of maps.

use super::{Bench, range};
use crate::store::chunk_store::bounded_steps::STEP_MAPS;
use crate::store::chunk_store::{Change, ChunkStore};
use crate::store::map_history::Moment;
use crate::store::slab::SLOT_BYTES;
use crate::store::slot_io::tests::wait;
use crate::store::{MapId, WriteMode};
use bytes::Bytes;
use futures_util::FutureExt;
use spline_types::limits::{CHUNK_BLOCK_BYTES as BLOCK, CHUNK_PART_BYTES as PART};
use spline_types::{
    ChunkCommand, ChunkId, ChunkIndex, ChunkOp, CopysetId, Epoch, Era, FenceTag, Seq, View,
    VolumeId,
};

const VOLUME: VolumeId = VolumeId::new(3);

#[derive(Clone, Copy)]
struct Size {
    chunks: u32,
    snapshots: u64,
}

const SMALL: Size = Size { chunks: 20, snapshots: 20 };
/// Ten times as many maps, in both ways.
const SIZES: [Size; 3] = [SMALL, Size { chunks: 200, ..SMALL }, Size { snapshots: 200, ..SMALL }];

impl Size {
    fn kept(self) -> u64 {
        u64::from(self.chunks) * self.snapshots
    }

    fn bytes(self) -> u64 {
        u64::from(self.chunks) * SLOT_BYTES
    }

    /// Each chunk has one block, and a map for each snapshot.
    fn bench(self) -> Bench {
        let bench = Bench::new();
        for index in 0..self.chunks {
            change(&bench.store, index, 1, ChunkOp::Write, 0);
            for era in 2..self.snapshots + 2 {
                change(&bench.store, index, era, ChunkOp::Discard, PART);
            }
        }
        bench.checkpoint();
        bench
    }
}

fn chunk(index: u32) -> ChunkId {
    ChunkId { volume: VOLUME, index: ChunkIndex::new(index) }
}

/// Changes a block while all earlier snapshots live.
fn change(store: &ChunkStore, index: u32, era: u64, op: ChunkOp, at: u32) {
    let now = Moment { era: Era::new(era), snapshot: Era::new(era - 1), rollback: Era::default() };
    let command = ChunkCommand {
        copyset: CopysetId::new(1),
        chunk: chunk(index),
        op,
        range: range(at, BLOCK),
        fence: FenceTag { epoch: Epoch::default(), seq: Seq::default(), floor: Seq::default() },
        view: View { era: now.era, ..View::PLAIN },
    };
    let payload = if op == ChunkOp::Write { vec![1; BLOCK as usize].into() } else { Bytes::new() };
    let change =
        Change { command: &command, payload: &payload, placed: None, now, mode: WriteMode::FIRST };

    // Most changes miss nothing, and `wait` starts a thread.
    let applied =
        store.apply(&change).or_else(|_| wait(store.disk().io.retry(|| store.apply(&change))));
    assert_eq!(applied.expect("applies"), Ok(()));
}

fn all_dead(_: Era) -> Era {
    Era::default()
}

fn step(store: &ChunkStore) -> bool {
    store.drop_more_dead(|_| Some(all_dead))
}

#[test]
fn a_deleted_volume_is_gone_at_once_and_its_maps_are_left_to_the_checkpoint() {
    let bench = SMALL.bench();
    let (store, read_before) = (&bench.store, bench.store.get(chunk(0)).expect("exists"));
    store.delete_volume(VOLUME);
    assert!(store.keys().is_empty() && store.usage().is_empty());
    assert!(!read_before.is_empty(), "the deletion has visited a map");
    assert!(store.ending() > 0);

    // A checkpoint that never ends leaves its work to the next one.
    assert_eq!(store.unsynced().captured(), 0);
    assert_eq!(bench.slabs.usage().used, SMALL.bytes(), "free_without_names");
    assert!(bench.checkpoint().is_empty());
    assert_eq!(bench.slabs.usage().used, 0);
    assert_eq!(store.disk().freed_maps.get(), SMALL.kept() + u64::from(SMALL.chunks));
    assert!(read_before.is_empty(), "a read under way would use a free slot");
}

#[test]
fn dead_maps_are_dropped_in_bounded_steps_whose_number_is_linear() {
    for size in SIZES {
        let bench = size.bench();
        let (store, dropped) = (&bench.store, &bench.store.disk().dropped_maps);
        let step_max = STEP_MAPS as u64 + size.snapshots;

        store.drop_dead(VOLUME, all_dead);
        let (mut before, mut steps) = (0, 1);
        loop {
            assert!(dropped.get() - before <= step_max, "dropped={}", dropped.get() - before);
            before = dropped.get();
            if !step(store) {
                break;
            }
            steps += 1;
        }

        assert_eq!(dropped.get(), size.kept());
        assert!(steps <= (size.kept() + u64::from(size.chunks)).div_ceil(STEP_MAPS as u64));
        assert_eq!(bench.checkpoint().len(), size.chunks as usize);
        assert_eq!(bench.slabs.usage().used, size.bytes());
    }
}

#[test]
fn a_newer_list_also_reaches_the_chunks_that_an_older_one_has_passed() {
    let bench = SMALL.bench();
    let store = &bench.store;
    store.drop_dead(VOLUME, |era| Era::new(era.get() - 1));
    assert!(store.may_have_dead() && store.disk().dropped_maps.get() == 0);

    store.drop_dead(VOLUME, all_dead);
    while step(store) {}
    assert_eq!(store.keys().len(), SMALL.chunks as usize);
}

#[test]
fn dead_maps_in_a_checkpoint_are_dropped_after_a_start() {
    let mut bench = SMALL.bench();
    bench.store.drop_dead(VOLUME, all_dead);
    let recorded = bench.checkpoint();
    let last = MapId { chunk: chunk(SMALL.chunks - 1), until: Era::new(2) };
    assert!(recorded.contains_key(&last) && !bench.store.keeps(last, all_dead));

    bench.crash(&recorded);
    while step(&bench.store) {}
    assert_eq!(bench.checkpoint().len(), SMALL.chunks as usize);
}

#[test]
fn a_checkpoint_captures_only_the_maps_that_have_changed() {
    let bench = SMALL.bench();
    change(&bench.store, 7, SMALL.snapshots + 2, ChunkOp::Write, 0);

    let unsynced = bench.store.unsynced();
    assert_eq!(unsynced.captured(), 2, "the living map and the one that was kept");
    assert!(unsynced.maps().keys().eq(&bench.store.keys()));
}

#[test]
fn a_checkpoint_captures_no_map_that_a_scrub_or_a_transfer_has_only_read() {
    let bench = SMALL.bench();
    let store = &bench.store;
    let living = store.get(chunk(7)).expect("exists");
    wait(living.summary()).expect("reads");
    store.drop_spare(&living.excerpt(living.key(), &[u16::MAX; _]));

    assert_eq!(store.unsynced().captured(), 0);
}

#[test]
fn a_heartbeat_counts_only_changed_chunks_and_only_so_many_maps() {
    const MAPS_MAX: usize = 100;
    let bench = SMALL.bench();
    let (store, of_a_chunk) = (&bench.store, SMALL.snapshots as usize + 1);
    assert!((MAPS_MAX..MAPS_MAX + of_a_chunk).contains(&store.recount_up_to(MAPS_MAX)));
    assert_eq!(store.usage(), [(VOLUME, SMALL.bytes())]);
    assert_eq!(store.recount(), 0);

    change(store, 7, SMALL.snapshots + 1, ChunkOp::Write, 0);
    assert_eq!(store.stored_bytes().snapshots, 0, "it counts nothing");
    assert_eq!(store.recount(), of_a_chunk);
    let stored = store.stored_bytes();
    assert_eq!(stored.volumes, [(VOLUME, SMALL.bytes() + SLOT_BYTES)]);
    assert_eq!(stored.snapshots, SLOT_BYTES);

    store.drop_dead(VOLUME, all_dead);
    while step(store) {}
    store.recount();
    let stored = store.stored_bytes();
    assert_eq!((stored.volumes, stored.snapshots), (vec![(VOLUME, SMALL.bytes())], 0));
}

#[test]
fn a_count_is_current_only_if_it_began_after_the_replica_had_caught_up() {
    const TERM: u64 = 7;
    let bench = SMALL.bench();
    let store = &bench.store;
    let count_a_chunk = || {
        store.recount_up_to(1);
        store.stored_bytes().caught_up_in
    };
    let change_chunks = |indexes: [u32; 2]| {
        indexes.map(|index| change(store, index, SMALL.snapshots + 1, ChunkOp::Write, 0))
    };
    store.recount_up_to(usize::MAX);

    change_chunks([1, 2]);
    assert_eq!(count_a_chunk(), None);
    change_chunks([3, 4]);
    store.note_caught_up(TERM);
    assert_eq!(count_a_chunk(), None, "that round began earlier");

    change_chunks([5, 6]);
    assert_eq!(count_a_chunk(), None, "a chunk is left");
    assert_eq!(count_a_chunk(), Some(TERM), "later changes do not hold it up");
}

#[test]
fn a_diff_across_many_maps_lets_other_tasks_run() {
    let bench = SMALL.bench();
    let diff = |newer| bench.store.diff(chunk(0), Era::FIRST, Era::new(newer)).now_or_never();
    assert!(diff(2).is_some(), "it has visited the maps of later snapshots");
    assert!(diff(SMALL.snapshots).is_none());
}

#[test]
fn a_walk_through_all_maps_takes_steps_that_end_with_a_chunk() {
    let bench = SMALL.bench();
    let (store, of_a_chunk) = (&bench.store, SMALL.snapshots as usize + 1);
    let mut visited = 0;
    assert!(store.for_each_map(|_, _| visited += 1).now_or_never().is_none());
    assert_eq!(visited, STEP_MAPS.next_multiple_of(of_a_chunk));

    assert_eq!(wait(store.list(|_, _| true)), store.keys());
    assert!(store.lost().now_or_never().is_none());
}
