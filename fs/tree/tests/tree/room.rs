//! What a full pool refuses, what `fallocate` promises, and what gives space back.

use crate::calls::*;
use crate::fixture::*;
use spline_files::limits::{BLOCK_BYTES, PART_BYTES};
use spline_files::*;
use spline_tree::{Error, Request, Tree};

const REPLAY: Request =
    Request { mount: A, grantee: spline_tree::Grantee(1), time: NOW, is_replay: true };

fn allocate(ino: Ino, length: u64) -> Change {
    Change::Fallocate(Fallocate { ino, offset: 0, length, punches: false, keeps_size: false })
}

fn refusal(fs: &Fixture, room: u64, request: Request, change: &Change) -> Option<Error> {
    Tree::new(&fs.rows).with_pool_room(room).change(request, change).err()
}

#[test]
fn a_full_pool_refuses_growth_but_no_deletion_and_no_replay() {
    let mut fs = Fixture::new();
    let ino = fs.file("a");
    fs.apply(write(ino, 0, vec![1; 3 * BLOCK]));

    let new_file = Change::Create(create(link(ROOT, "b"), FileType::Regular));
    for change in [write(ino, 0, "x"), new_file, set_xattr(ino, "user.a", "x"), allocate(ino, MIB)]
    {
        assert_eq!(refusal(&fs, 0, request(A), &change), Some(Errno::NoSpace.into()));
        assert_eq!(refusal(&fs, 0, REPLAY, &change), None);
    }
    let unlink = Change::Unlink(link(ROOT, "a"));
    for change in [truncate(ino, 1), punch(ino, BLOCK_BYTES, BLOCK_BYTES), unlink] {
        assert_eq!(refusal(&fs, 0, request(A), &change), None);
    }
}

#[test]
fn fallocate_needs_room_for_its_holes_only() {
    let mut fs = Fixture::new();
    let top = fs.limited("q", Some(4 * BLOCK_BYTES), None);
    let (limited, other) = (fs.make(top, "f", FileType::Regular), fs.file("a"));
    fs.apply(write(limited, BLOCK_BYTES, vec![1; 2 * BLOCK]));

    fs.apply(allocate(limited, 4 * BLOCK_BYTES));
    assert_eq!(fs.change(allocate(limited, 4 * BLOCK_BYTES + 1)), Err(Errno::QuotaExceeded));
    assert_eq!(fs.change(allocate(other, 64 * MIB)), Err(Errno::NoSpace));
    assert_eq!(refusal(&fs, MIB, request(A), &allocate(other, MIB)), None);
    assert!(refusal(&fs, MIB, request(A), &allocate(other, MIB + 1)).is_some());
}

#[test]
fn only_its_own_orphans_can_lower_a_quota() {
    let mut fs = Fixture::new();
    let top = fs.limited("q", Some(MIB), None);
    fs.make(top, "f", FileType::Regular);
    fs.file("a");

    fs.apply(Change::Unlink(link(ROOT, "a")));
    assert_eq!(fs.run(|tree| tree.may_quota_shrink(&[top])), Ok(false));
    fs.apply(Change::Unlink(link(top, "f")));
    assert_eq!(fs.run(|tree| tree.may_quota_shrink(&[top])), Ok(true));
}

#[test]
fn the_last_file_of_a_part_is_discarded_with_the_whole_part() {
    let mut fs = Fixture::new();
    let files = ["a", "b"].map(|name| fs.file(name));
    files.iter().for_each(|ino| fs.apply(write(*ino, 0, "x")));
    fs.apply(truncate(files[0], 0));
    fs.clean();

    fs.apply(truncate(files[1], 0));
    let wide = fs.run(|tree| tree.retired(usize::MAX).and_then(|it| tree.widen_retired(&it)));
    let wide = wide.unwrap();
    assert_eq!((wide[0].address % PART_BYTES, wide[0].length), (0, PART_BYTES));
    assert_eq!(fs.effects.retired.len(), 2);

    fs.run(|tree| tree.free(&wide)).unwrap();
    fs.assert_whole();
}
