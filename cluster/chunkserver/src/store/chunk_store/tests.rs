//! The store against a model, with crashes: tables in memory are lost, and the log since the checkpoint is
//! applied again.

use super::*;
use crate::store::Slabs;
use crate::store::map::Start;
use crate::store::slab::SLOT_BYTES;
use crate::store::slabs::tests::opened;
use prometheus_client::metrics::counter::Counter;
use proptest::prelude::*;
use spline_types::{ChunkIndex, ClusterLevel};
use std::os::unix::fs::FileExt;

/// Three parts of a chunk.
const AREA: usize = 192 << 10;

#[derive(Clone, Debug)]
enum Op {
    Write(u32, u32, u8),
    Zero(u32, u32),
    Discard(u32, u32),
    DiscardAll,
    Checkpoint,
    /// Whether the checksums reached their slabs before the crash, and how the log is applied again.
    Crash(bool, Merge),
    /// Another map with the same slots is kept from here on.
    Keep,
}

/// A store with its slabs.
struct Bench {
    dir: tempfile::TempDir,
    slabs: Arc<Slabs>,
    store: ChunkStore,
}

impl Bench {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("tempdir");
        let slabs = opened(dir.path(), 1, 0);
        let store = store_of(&slabs, &Maps::new());
        Self { dir, slabs, store }
    }

    /// Opens the slabs again, with the maps of the last checkpoint.
    fn crash(&mut self, recorded: &Maps) {
        self.slabs.stop();
        self.slabs = opened(self.dir.path(), 1, 0);
        self.store = store_of(&self.slabs, recorded);
    }

    fn checkpoint(&self) -> Maps {
        let mut unsynced = self.store.unsynced();
        unsynced.persist().and_then(|()| unsynced.sync()).expect("syncs");
        unsynced.release();
        std::mem::take(&mut unsynced.maps)
    }

    /// Changes a byte of a block on disk.
    fn write_raw(&self, block: u32, skip: u64, bytes: &[u8]) {
        let map = self.store.get(id()).expect("exists").capture().0;
        let Start::At(slot, before) = map.runs(block..block + 1)[0].start else { panic!("is not there") };
        let slab = self.slabs.find(slot).expect("is there");
        let at = slab.data_at(slot) + u64::from(before) * 4096 + skip;
        slab.file().expect("is open").write_all_at(bytes, at).expect("writes");
    }

    fn read(&self, at: u32, length: u32) -> Result<Vec<u8>, StoreError> {
        self.store.read(id(), range(at, length), Patience::Blocking)
    }
}

fn store_of(slabs: &Arc<Slabs>, recorded: &Maps) -> ChunkStore {
    let mut maps = recorded.clone();
    maps.values_mut().for_each(|map| slabs.claim(Arc::make_mut(map)));
    slabs.serve(true);
    let disk = Disk::new(Arc::clone(slabs), 16, Counter::default(), ClusterLevel::default());
    ChunkStore::new(disk, CopysetId::new(1), &maps)
}

fn id() -> ChunkId {
    ChunkId { volume: VolumeId::new(3), index: ChunkIndex::new(1) }
}

fn range(offset: u32, length: u32) -> ChunkRange {
    ChunkRange::new(offset, length).expect("inside")
}

fn apply(store: &ChunkStore, op: &Op, merge: Merge) {
    let done = match *op {
        Op::Write(at, len, byte) => {
            store.write(id(), range(at, len), &vec![byte; len as usize], merge, Patience::Blocking)
        }
        Op::Zero(at, len) => store.write_zeroes(id(), range(at, len), merge, Patience::Blocking),
        Op::Discard(at, len) => store.discard(id(), range(at, len), merge, Patience::Blocking),
        Op::DiscardAll => store.discard(id(), ChunkRange::whole(), merge, Patience::Blocking),
        Op::Checkpoint | Op::Crash(..) | Op::Keep => Ok(()),
    };
    done.expect("applies");
}

fn apply_model(model: &mut [u8], op: &Op) {
    match *op {
        Op::Write(at, len, byte) => model[at as usize..(at + len) as usize].fill(byte),
        Op::Zero(at, len) | Op::Discard(at, len) => model[at as usize..(at + len) as usize].fill(0),
        Op::DiscardAll => model.fill(0),
        Op::Checkpoint | Op::Crash(..) | Op::Keep => {}
    }
}

fn op() -> impl Strategy<Value = Op> {
    let place = (0u32..AREA as u32, prop_oneof![4 => 1u32..20_000, 1 => 60_000u32..150_000])
        .prop_map(|(at, len)| (at, len.min(AREA as u32 - at)));
    prop_oneof![
        5 => (place.clone(), 1u8..).prop_map(|((at, len), byte)| Op::Write(at, len, byte)),
        1 => place.clone().prop_map(|(at, len)| Op::Zero(at, len)),
        2 => place.prop_map(|(at, len)| Op::Discard(at, len)),
        1 => Just(Op::DiscardAll),
        2 => Just(Op::Checkpoint),
        1 => Just(Op::Keep),
        2 => (any::<bool>(), prop_oneof![Just(Merge::Kept), Just(Merge::Mixed)]).prop_map(|(persisted, merge)| Op::Crash(persisted, merge)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn the_store_is_a_byte_array_that_survives_crashes(ops in prop::collection::vec(op(), 1..40)) {
        let mut bench = Bench::new();
        let mut recorded = Maps::new();
        let mut model = vec![0; AREA];
        let mut since = Vec::new();
        // Points in time that share slots with the chunk, each with the content that it must keep.
        let mut kept = Vec::new();
        for op in &ops {
            match op {
                Op::Checkpoint => {
                    recorded = bench.checkpoint();
                    since.clear();
                }
                Op::Keep => {
                    let chunk = bench.store.get(id());
                    kept.extend(chunk.map(|chunk| (bench.store.fork(&chunk).expect("forks"), model.clone())));
                }
                Op::Crash(persisted, merge) => {
                    if *persisted {
                        bench.store.unsynced().persist().expect("writes");
                    }
                    bench.crash(&recorded);
                    since.iter().for_each(|op| apply(&bench.store, op, *merge));
                    kept.clear();
                }
                op => {
                    apply(&bench.store, op, Merge::Verified);
                    apply_model(&mut model, op);
                    since.push(op.clone());
                }
            }
            prop_assert!(bench.read(0, AREA as u32).expect("reads") == model);
            for (chunk, content) in &kept {
                prop_assert!(chunk.read(range(0, AREA as u32), Patience::Blocking).expect("reads") == *content);
            }
            let mut at = 0;
            let chunk = bench.store.get(id()).unwrap_or_else(|| bench.store.chunk(id(), Arc::default()));
            for extent in chunk.extents(range(0, AREA as u32)) {
                let end = at + extent.length as usize;
                prop_assert!(!extent.zero || model[at..end].iter().all(|byte| *byte == 0));
                at = end;
            }
            prop_assert_eq!(at, AREA);
        }
        // Nothing is left over once all names have ended.
        kept.iter().for_each(|(chunk, _)| bench.store.drop_spare(chunk));
        bench.store.remove(id());
        bench.checkpoint();
        prop_assert_eq!(bench.slabs.usage().used, 0);
    }
}

#[test]
fn damage_is_seen_and_never_spread() {
    let bench = Bench::new();
    apply(&bench.store, &Op::Write(0, 16_384, 5), Merge::Verified);
    bench.write_raw(1, 77, &[6]);
    assert!(matches!(bench.read(0, 16_384), Err(StoreError::Corrupt { block: 1, .. })));
    assert_eq!(bench.read(8192, 100).expect("another block is sound"), vec![5; 100]);
    // Writing a part of the damaged block must not make the rest of it look sound, not even after a restart.
    apply(&bench.store, &Op::Write(4096, 512, 7), Merge::Verified);
    assert!(matches!(bench.read(4096, 512), Err(StoreError::Corrupt { .. })));
    apply(&bench.store, &Op::Write(4096, 512, 7), Merge::Mixed);
    assert!(matches!(bench.read(4096, 512), Err(StoreError::Corrupt { .. })));
    assert_eq!(bench.store.disk().damaged.get(), 5);
    apply(&bench.store, &Op::Write(4096, 4096, 8), Merge::Verified);
    assert_eq!(bench.read(4096, 4096).expect("written whole"), vec![8; 4096]);
}

#[test]
fn damage_in_a_shared_slot_stays_known_where_the_chunk_goes_on() {
    let bench = Bench::new();
    apply(&bench.store, &Op::Write(0, 16_384, 5), Merge::Verified);
    bench.write_raw(1, 77, &[6]);
    let chunk = bench.store.get(id()).expect("exists");
    let kept = bench.store.fork(&chunk).expect("forks");
    // The part moves to a slot of its own, with the damaged block.
    apply(&bench.store, &Op::Write(0, 4096, 9), Merge::Verified);
    assert!(matches!(bench.read(0, 16_384), Err(StoreError::Corrupt { block: 1, .. })));
    assert!(
        bench.store.get(id()).expect("exists").mend(1, &[5; 4096]).expect("writes"),
        "its checksum is still known"
    );
    assert_eq!(bench.read(4096, 4096).expect("is sound"), vec![5; 4096]);
    let read = kept.read(range(0, 16_384), Patience::Blocking);
    assert!(matches!(read, Err(StoreError::Corrupt { block: 1, .. })));
    assert!(kept.mend(1, &[5; 4096]).expect("writes"));
    assert_eq!(kept.read(range(0, 16_384), Patience::Blocking).expect("is sound"), vec![5; 16_384]);
}

#[test]
fn a_write_in_which_the_process_died_is_no_damage() {
    let mut bench = Bench::new();
    apply(&bench.store, &Op::Write(0, 4096, 1), Merge::Verified);
    let recorded = bench.checkpoint();
    let parts = [Op::Write(10, 20, 2), Op::Write(0, 15, 3), Op::Write(5, 10, 4)];
    let mut before = Vec::new();
    for part in &parts {
        before = bench.read(0, 4096).expect("reads");
        apply(&bench.store, part, Merge::Verified);
    }
    let expected = bench.read(0, 4096).expect("reads");
    // The last write had reached the checksums but not the data.
    bench.write_raw(0, 0, &before);
    bench.crash(&recorded);
    for part in &parts[..2] {
        apply(&bench.store, part, Merge::Kept);
        let chunk = bench.store.get(id()).expect("is there");
        assert!(chunk.has_doubts() && chunk.is_unknown(0).expect("reads"));
    }
    apply(&bench.store, &parts[2], Merge::Kept);
    assert_eq!(bench.read(0, 4096).expect("is sound"), expected);
}

#[test]
fn a_block_that_is_written_while_a_peer_is_asked_is_not_mended() {
    let [old, new] = [1, 2].map(|byte| {
        let data = [byte; 4092];
        [&data[..], &crate::store::checksum::crc32c(&data).to_le_bytes()].concat()
    });
    let bench = Bench::new();
    let write = |bytes| bench.store.write(id(), range(0, 4096), bytes, Merge::Verified, Patience::Blocking);
    write(&old).expect("writes");
    bench.write_raw(0, 77, &[8]);

    let chunk = bench.store.get(id()).expect("exists");
    chunk.watch(0);
    write(&new).expect("writes");

    assert!(!chunk.mend(0, &old).expect("compares"), "although it matches the checksum");
    assert_eq!(bench.read(0, 4096).expect("is sound"), new);
}

#[test]
fn a_damaged_block_is_mended_by_the_right_bytes_only() {
    let bench = Bench::new();
    apply(&bench.store, &Op::Write(0, 16_384, 7), Merge::Verified);
    bench.write_raw(1, 77, &[8]);
    let read = || bench.read(0, 16_384);
    assert!(matches!(read(), Err(StoreError::Corrupt { block: 1, .. })));
    for wrong in [vec![8; 4096], vec![7; 4095], vec![0; 4096], Vec::new()] {
        assert!(!bench.store.get(id()).expect("exists").mend(1, &wrong).expect("compares"));
    }
    assert!(!bench.store.get(id()).expect("exists").mend(9, &[0; 4096]).expect("was never written"));
    assert!(bench.store.get(id()).expect("exists").mend(1, &[7; 4096]).expect("writes"));
    assert_eq!(read().expect("is sound"), vec![7; 16_384]);

    // If a part of a damaged block was written, its checksum is no longer known.
    bench.write_raw(1, 77, &[8]);
    apply(&bench.store, &Op::Write(4096, 512, 9), Merge::Verified);
    assert!(!bench.store.get(id()).expect("exists").mend(1, &[7; 4096]).expect("compares"));
}

#[test]
fn volumes_are_counted_and_deleted() {
    let bench = Bench::new();
    let chunk = |volume, index| ChunkId { volume: VolumeId::new(volume), index: ChunkIndex::new(index) };
    for (volume, index, length) in [(1, 0, 1), (1, 1, 65_537), (2, 0, 1)] {
        let bytes = vec![1; length as usize];
        let done = bench.store.write(
            chunk(volume, index),
            range(0, length),
            &bytes,
            Merge::Verified,
            Patience::Blocking,
        );
        done.expect("writes");
    }
    let part = SLOT_BYTES;
    assert_eq!(bench.store.usage(), [(VolumeId::new(1), 3 * part), (VolumeId::new(2), part)]);
    bench.store.delete_volume(VolumeId::new(1));
    assert_eq!(bench.store.present(), [chunk(2, 0)]);
    bench.checkpoint();
    assert_eq!(bench.slabs.usage().used, part);
    let zeros = bench.store.read(chunk(1, 0), range(0, 10), Patience::Blocking).expect("reads");
    assert_eq!(zeros, [0; 10]);
}

#[test]
fn space_is_taken_and_given_back_in_steps_of_64_kib() {
    let bench = Bench::new();
    let parts = || bench.store.usage().first().map_or(0, |(_, bytes)| bytes / SLOT_BYTES);
    apply(&bench.store, &Op::Write(4096, 1 << 20, 5), Merge::Verified);
    assert_eq!(parts(), 17);
    apply(&bench.store, &Op::Discard(8192, 1 << 20), Merge::Verified);
    assert_eq!(parts(), 1);
    let read = bench.read(4096, 8192).expect("reads");
    assert!(read[..4096].iter().all(|byte| *byte == 5) && read[4096..].iter().all(|byte| *byte == 0));
    // A part that is written into a block that was given up has zeros around it, whatever the slot contains.
    apply(&bench.store, &Op::Write(8192, 1, 6), Merge::Verified);
    let read = bench.read(8192, 4096).expect("reads");
    assert!(read[0] == 6 && read[1..].iter().all(|byte| *byte == 0));
    apply(&bench.store, &Op::Discard(0, 1 << 20), Merge::Verified);
    assert!(!bench.store.has(id()), "its last block is gone");
}

#[test]
fn a_slot_stays_taken_until_the_checkpoint_without_it_is_durable() {
    let mut bench = Bench::new();
    apply(&bench.store, &Op::Write(0, 4096, 5), Merge::Verified);
    let recorded = bench.checkpoint();
    apply(&bench.store, &Op::Discard(0, 4096), Merge::Verified);
    // Had it been free, this write would have taken it.
    apply(&bench.store, &Op::Write(0, 4096, 6), Merge::Verified);
    let unsynced = bench.store.unsynced();
    apply(&bench.store, &Op::Write(65_536, 4096, 7), Merge::Verified);
    drop(unsynced);
    bench.crash(&recorded);
    assert_eq!(bench.read(0, 4096).expect("reads"), vec![5; 4096]);
}

/// While a peer is asked for a block, the chunk may be removed and made again.
#[test]
fn mending_a_removed_chunk_leaves_the_next_one() {
    let bench = Bench::new();
    let write = |byte| {
        let written =
            bench.store.write(id(), range(0, 4096), &[byte; 4096], Merge::Verified, Patience::Blocking);
        written.expect("writes");
    };
    write(1);
    let before = bench.store.get(id()).expect("exists");
    bench.store.remove(id());
    write(2);
    assert_eq!(bench.store.fill_unknown(&before, 0, &[1; 4096]).expect("fills nothing"), 0);
    assert_eq!(bench.read(0, 4096).expect("reads"), [2; 4096]);
}

/// Its parts are then lost, and copied from the peers.
#[test]
fn a_slab_with_a_damaged_header_does_not_keep_the_server_from_starting() {
    let mut bench = Bench::new();
    bench.store.write(id(), range(0, 4096), &[1; 4096], Merge::Verified, Patience::Blocking).expect("writes");
    let recorded = bench.checkpoint();
    let slot = recorded[&id().into()].slots().next().expect("has a slot").1;
    let path = bench.slabs.find(slot).expect("is there").path().to_owned();
    let file = std::fs::File::options().write(true).open(&path).expect("opens");
    file.write_all_at(b"?", 0).expect("writes");
    bench.crash(&recorded);
    assert!(matches!(bench.read(0, 4096), Err(StoreError::Corrupt { .. })));
    assert!(!path.exists());
}

#[test]
fn a_visit_leaves_the_checksums_in_memory_as_they_were() {
    for is_used in [false, true] {
        let mut bench = Bench::new();
        apply(&bench.store, &Op::Write(0, 4096, 7), Merge::Verified);
        let maps = bench.checkpoint();
        bench.crash(&maps);
        if is_used {
            bench.read(0, 4096).expect("reads");
        }
        let is_sound = || bench.store.visit(id()).expect("exists").verify(0..1).expect("reads").is_empty();
        assert!(is_sound());
        assert_eq!(bench.store.disk().cached_chunks(), usize::from(is_used));
        // A wrong checksum on the disk shows whether the right one is still in memory.
        let (_, slot) = maps[&id().into()].slots().next().expect("a slot");
        let slab = bench.slabs.find(slot).expect("is there");
        slab.file().expect("is open").write_all_at(&[9; 4], slab.sums_at(slot)).expect("writes");
        assert_eq!(is_sound(), is_used);
    }
}

#[test]
fn doubts_can_be_ended_after_other_chunks_have_filled_the_cache() {
    let mut bench = Bench::new();
    apply(&bench.store, &Op::Write(0, 4096, 7), Merge::Verified);
    let recorded = bench.checkpoint();
    bench.write_raw(0, 3000, &[8]);
    bench.crash(&recorded);
    apply(&bench.store, &Op::Write(0, 512, 9), Merge::Kept);
    for index in 2..40 {
        let other = ChunkId { index: ChunkIndex::new(index), ..id() };
        bench
            .store
            .write(other, range(0, 4096), &[1; 4096], Merge::Kept, Patience::Blocking)
            .expect("writes");
    }
    bench.store.unsynced().end_doubts();
    assert!(matches!(bench.read(0, 4096), Err(StoreError::Corrupt { block: 0, .. })));
}
