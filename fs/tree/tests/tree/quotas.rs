//! Directory quotas. The checker compares their sums with the inodes.

use crate::calls::*;
use crate::fixture::*;
use spline_files::limits::BLOCK_BYTES;
use spline_files::*;
use spline_tree::Request;

fn usage(fs: &mut Fixture, ino: Ino) -> Usage {
    let Ok(Value::Usage(usage)) = fs.query(Query::Usage(ino)) else { panic!("no usage") };
    usage
}

#[test]
fn the_last_block_fits_and_the_next_does_not() {
    let mut fs = Fixture::new();
    let top = fs.limited("q", Some(3 * BLOCK_BYTES), None);
    let below = fs.make(top, "d", FileType::Directory);
    let ino = fs.make(below, "f", FileType::Regular);

    fs.apply(write(ino, 0, vec![1; 2 * BLOCK]));
    assert_eq!(fs.change(write(ino, MIB, vec![1; 2 * BLOCK])), Err(Errno::QuotaExceeded));
    fs.apply(write(ino, MIB, "x"));
    fs.apply(write(ino, 0, vec![2; 2 * BLOCK]));
    let full = usage(&mut fs, below);
    assert_eq!((full.total_bytes, full.free_bytes), (3 * BLOCK_BYTES, 0));
    assert!(usage(&mut fs, ROOT).free_bytes > MIB);

    fs.apply(punch(ino, 0, BLOCK_BYTES));
    assert_eq!(usage(&mut fs, ino).free_bytes, BLOCK_BYTES);
    fs.assert_whole();
}

#[test]
fn a_file_counts_until_it_is_deleted_and_once_for_all_its_names() {
    let mut fs = Fixture::new();
    let top = fs.limited("q", None, Some(1));
    let ino = fs.make(top, "a", FileType::Regular);
    fs.apply(Change::Link { ino, link: link(top, "b") });
    let second = Change::Create(create(link(top, "c"), FileType::Directory));

    for name in ["a", "b"] {
        assert_eq!(fs.change(second.clone()), Err(Errno::QuotaExceeded));
        fs.apply(Change::Unlink(link(top, name)));
    }
    fs.clean();
    fs.apply(second);
    let usage = usage(&mut fs, top);
    assert_eq!((usage.inodes, usage.inodes_max), (1, Some(1)));
    fs.assert_whole();
}

#[test]
fn nothing_crosses_a_quota_but_its_own_directory() {
    let mut fs = Fixture::new();
    let [one, other] = ["one", "other"].map(|name| fs.limited(name, Some(MIB), None));
    let (inside, outside) = (fs.make(one, "f", FileType::Regular), fs.file("f"));

    for change in [
        rename(link(one, "f"), link(ROOT, "g")),
        rename(link(one, "f"), link(other, "g")),
        rename(link(ROOT, "f"), link(one, "g")),
        rename(link(ROOT, "other"), link(one, "g")),
        Change::Rename { from: link(ROOT, "f"), to: link(one, "f"), mode: RenameMode::Exchange },
        Change::Link { ino: inside, link: link(ROOT, "g") },
        Change::Link { ino: outside, link: link(one, "g") },
    ] {
        assert_eq!(fs.change(change.clone()), Err(Errno::CrossesQuota), "{change:?}");
    }

    fs.apply(rename(link(ROOT, "one"), link(ROOT, "renamed")));
    let listed = fs.run(|tree| tree.quotas(Ino(0))).unwrap();
    assert_eq!(Vec::from_iter(listed.iter().map(|it| it.info.has_moved)), [true, false]);
    fs.assert_whole();
}

#[test]
fn a_quota_needs_a_directory_that_lies_neither_within_nor_around_another() {
    let mut fs = Fixture::new();
    let (top, used) =
        (fs.limited("q", Some(MIB), None), fs.make(ROOT, "used", FileType::Directory));
    fs.make(top, "d", FileType::Directory);
    fs.make(used, "f", FileType::Regular);
    fs.make(used, "inner", FileType::Directory);

    let change = QuotaChange { bytes_max: None, files_max: Some(5) };
    fs.set_quota("/used/inner", change).unwrap();
    for (path, errno) in [
        ("/", Errno::CrossesQuota),
        ("/q/d", Errno::CrossesQuota),
        ("/used", Errno::CrossesQuota),
        ("/used/f", Errno::NotDirectory),
        ("/missing", Errno::NotFound),
    ] {
        assert_eq!(fs.set_quota(path, change), Err(errno), "{path}");
    }
    let changed = fs.set_quota("/q", change).unwrap();
    assert_eq!((changed.bytes_max, changed.files_max, changed.files), (Some(MIB), Some(5), 1));
}

#[test]
fn a_replay_is_counted_but_not_refused_and_an_overdrawn_quota_can_be_emptied() {
    let mut fs = Fixture::new();
    let top = fs.limited("q", Some(BLOCK_BYTES), None);
    let ino = fs.make(top, "f", FileType::Regular);
    let replay = Request { is_replay: true, ..request(A) };
    fs.change_as(replay, &write(ino, 0, vec![1; 4 * BLOCK])).unwrap();
    fs.assert_whole();

    fs.apply(truncate(ino, 2 * BLOCK_BYTES));
    fs.apply(Change::Unlink(link(top, "f")));
    fs.apply(Change::RemoveDirectory(link(ROOT, "q")));
    fs.clean();
    assert_eq!(fs.run(|tree| Ok(tree.has_quotas())), Ok(false));
    fs.assert_whole();
}
