//! Allocation, bounded steps, and full file systems.

use crate::calls::*;
use crate::fixture::*;
use bytes::Bytes;
use spline_files::limits::{BLOCK_BYTES, FILE_BYTES_MAX};
use spline_files::*;
use spline_tree::{AREA_BYTES, Progress, Request};

#[test]
fn small_files_lie_side_by_side_in_whole_blocks() {
    let (mut fs, mut next) = (Fixture::new(), spline_tree::RESERVED_BYTES);
    for length in [1, 5000, 4096, 30_000, 2] {
        let ino = fs.file(&length.to_string());
        fs.apply(write(ino, 0, vec![1; length]));
        for piece in &fs.effects.data {
            assert_eq!(piece.address, next);
            next += piece.data.len() as u64;
        }
    }
    assert_eq!(next, spline_tree::RESERVED_BYTES + 13 * BLOCK_BYTES);
}

#[test]
fn large_writes_are_aligned_merged_and_not_copied() {
    let mut fs = Fixture::new();
    fs.fragmented("small", 1);
    let (ino, data) = (fs.file("large"), Bytes::from(vec![1; 100_000]));
    for offset in [8192, 108_192] {
        fs.apply(write(ino, offset, data.clone()));
        assert_eq!(fs.effects.data[0].data.as_ptr(), data.as_ptr());
    }

    let parts = fs.run(|tree| tree.plan_read(ino, 0, MIB as u32)).unwrap().parts;
    assert_eq!((parts.len(), parts[0].span.address % (64 << 10)), (1, 8192));
}

#[test]
fn files_that_grow_in_turns_get_few_extents() {
    let mut fs = Fixture::new();
    fs.run(|tree| tree.grow(100 * MIB)).unwrap();
    let logs = [fs.file("a"), fs.file("b")];
    for offset in (0..2 * MIB).step_by(BLOCK) {
        logs.iter().for_each(|ino| fs.apply(write(*ino, offset, vec![1; BLOCK])));
    }

    for ino in logs {
        assert!(fs.run(|tree| tree.plan_read(ino, MIB, MIB as u32)).unwrap().parts.len() <= 3);
    }
    fs.assert_whole();
}

#[test]
fn an_append_after_a_truncation_overwrites_only_its_own_bytes() {
    let mut fs = Fixture::new();
    let ino = fs.file("a");
    fs.apply(write(ino, 0, vec![1; 4000]));
    fs.apply(truncate(ino, 100));
    fs.apply(write(ino, 100, "tail"));
    assert_eq!(Vec::from_iter(fs.effects.data.iter().map(|piece| &piece.data)), ["tail"]);
}

#[test]
fn a_share_of_a_large_volume_is_kept_for_metadata() {
    let mut fs = Fixture::new();
    fs.run(|tree| tree.grow(6400 * MIB)).unwrap();
    let areas = fs.run(|tree| tree.balance_areas(&[]).and_then(|()| tree.areas())).unwrap();
    assert_eq!(areas.len() as u64 * AREA_BYTES, 100 * MIB);
}

#[test]
fn data_fills_the_last_block_even_if_fragmented_and_comes_back() {
    let mut fs = Fixture::new();
    let (free, ino) = (fs.free_bytes(), fs.file("a"));
    (0..free / MIB).for_each(|at| fs.apply(write(ino, at * MIB, vec![1; MIB as usize])));
    assert_eq!(fs.change(write(ino, free, "x")), Err(Errno::NoSpace));
    fs.apply(write(ino, 5, "overwritten"));

    (0..256).for_each(|hole| fs.apply(punch(ino, 2 * hole * BLOCK_BYTES, BLOCK_BYTES)));
    let data = b"0123456".repeat(MIB as usize / 7);
    assert_eq!(fs.change(write(ino, free, "x")), Err(Errno::NoSpace), "only retired so far");
    fs.clean();
    fs.apply(write(ino, free, data.clone()));
    assert!(fs.read(ino, free, MIB as u32) == Ok(data));
    assert_eq!(fs.free_bytes(), 0);
    fs.assert_whole();

    fs.apply(Change::Unlink(link(ROOT, "a")));
    fs.clean();
    assert_eq!(fs.free_bytes(), free);
    fs.assert_whole();
}

#[test]
fn metadata_fills_the_volume_and_comes_back() {
    let mut fs = Fixture::new();
    fs.run(|tree| tree.grow(100 * MIB)).unwrap();
    let (free, ino) = (fs.free_bytes(), fs.fragmented("data", 2));
    fs.apply(write(ino, 0, vec![1; 3 * BLOCK]));
    fs.apply(Change::Lock { ino, lock: range(LockType::Shared, 0, 9) });
    let new =
        |index: u32| Change::Create(create(link(ROOT, &format!("{index:255}")), FileType::Fifo));
    let refused = (0..1000).find(|&index| match fs.change(new(index)) {
        Ok(Value::Inode(ino)) => {
            let result = fs.change(set_xattr(ino, "trusted.a", vec![0; 60_000]));
            assert!(matches!(result, Ok(_) | Err(Errno::NoSpace)));
            false
        }
        result => result == Err(Errno::NoSpace),
    });
    assert!(fs.free_bytes() < AREA_BYTES && fs.effects.is_space_low);

    fs.change_as(Request { is_replay: true, ..request(A) }, &new(refused.unwrap())).unwrap();
    assert_eq!(fs.change(write(ino, MIB, "x")), Err(Errno::NoSpace));
    assert_eq!(fs.change(punch(ino, BLOCK_BYTES, BLOCK_BYTES)), Err(Errno::NoSpace));
    fs.apply(punch(ino, 2 * BLOCK_BYTES, BLOCK_BYTES));
    fs.apply(write(ino, 0, "overwritten"));
    fs.apply(Change::Lock { ino, lock: range(LockType::Unlocked, 4, 5) });
    fs.apply(truncate(ino, 1));
    fs.run(|tree| tree.add_mount(&hello(MountId(3)))).unwrap();
    fs.assert_whole();

    for entry in fs.list(ROOT, 2, 512) {
        fs.apply(Change::Unlink(link(ROOT, str::from_utf8(&entry.name).unwrap())));
    }
    fs.clean();
    fs.run(|tree| tree.balance_areas(&[])).unwrap();
    assert_eq!(fs.free_bytes(), free);
    fs.assert_whole();
}

#[test]
fn mapped_areas_stay_and_have_spares() {
    let mut fs = Fixture::new();
    fs.run(|tree| tree.grow(1024 * MIB)).unwrap();
    let mut balance = |mapped: &[u64]| {
        fs.run(|tree| tree.balance_areas(mapped).and_then(|()| tree.areas())).unwrap()
    };

    let all = (0..5).fold(Vec::new(), |mapped, _| balance(&mapped));
    assert_eq!(all.len(), 11 + 4 * 2);
    assert_eq!(balance(&all[..14]), all);
    let kept = balance(&all[..10]);
    assert_eq!((kept.len(), &kept[..10]), (12, &all[..10]));
    fs.assert_whole();
}

#[test]
fn space_is_low_until_the_early_writes_of_all_mounts_fit() {
    let mut fs = Fixture::new();
    for (size, is_low) in [(107, true), (108, false), (1, false)] {
        fs.run(|tree| tree.grow(size * MIB)).unwrap();
        assert_eq!(fs.effects.is_space_low, is_low);
    }
}

#[test]
fn only_retired_blocks_can_be_freed_also_in_parts() {
    let mut fs = Fixture::new();
    let ino = fs.fragmented("a", 3);
    fs.apply(truncate(ino, 0));
    let [run] = fs.run(|tree| tree.retired(9)).unwrap()[..] else { panic!("not merged") };

    let middle = Span { address: run.address + BLOCK_BYTES, length: BLOCK_BYTES };
    fs.run(|tree| tree.free(&[middle])).unwrap();
    for span in [middle, run, Span { length: 1, ..run }, Span { length: u64::MAX, ..run }] {
        assert_eq!(fs.run(|tree| tree.free(&[span])), Err(Errno::Invalid));
    }
    fs.assert_whole();
}

#[test]
fn long_removals_take_steps_and_never_show_old_data() {
    let mut full = Fixture::new();
    let ino = full.fragmented("a", 750);
    let Attributes { size, version, .. } = full.stat(ino);
    let mut short = full.clone();
    assert_eq!(short.step(request(A), &truncate(ino, 1)), Ok(Progress::Done(Value::Inode(ino))));
    assert_eq!(short.read(ino, 0, 9), Ok(b"x".into()));

    let cases = [
        (&full, punch(ino, 1, size), 1),
        (&short, truncate(ino, size), 2),
        (&short, write(ino, size, "y"), 2),
    ];
    for (fs, change, changes) in cases {
        let mut fs = fs.clone();
        assert_eq!(fs.step(request(A), &change), Ok(Progress::Again));
        fs.assert_whole();
        fs.apply(change);
        assert_eq!(fs.stat(ino).version, version + changes);
        assert!(fs.read(ino, size - MIB, MIB as u32) == Ok(vec![0; MIB as usize]));
        fs.assert_whole();
    }

    short.apply(Change::Unlink(link(ROOT, "a")));
    short.run(|tree| tree.delete_orphan(ino)).unwrap();
    short.assert_whole();
    short.clean();
    assert_eq!(short.report().data_bytes, 0);
}

#[test]
fn seeks_find_data_and_holes_up_to_the_largest_size() {
    let mut fs = Fixture::new();
    let (ino, end) = (fs.fragmented("a", 2), FILE_BYTES_MAX);
    assert_eq!(fs.change(write(ino, end - 1, "xy")), Err(Errno::FileTooLarge));
    fs.apply(write(ino, end - 1, "x"));

    let mut seek = |offset, finds_hole| fs.query(Query::Seek { ino, offset, finds_hole });
    for (offset, data, hole) in [(9, 9, 8192), (9000, end - 4096, 9000), (end - 1, end - 1, end)] {
        assert_eq!(seek(offset, false), Ok(Value::Offset(data)));
        assert_eq!(seek(offset, true), Ok(Value::Offset(hole)));
    }
    assert_eq!(seek(end, true), Err(Errno::PastEnd));
}
