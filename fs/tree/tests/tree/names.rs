//! What the model does not know about names.

use crate::calls::*;
use crate::fixture::*;
use spline_files::*;

#[test]
fn a_listing_goes_on_behind_its_position() {
    let mut fs = Fixture::new();
    let [.., last] = ["d", "c", "b", "a"].map(|name| fs.file(name));
    let position = fs.list(ROOT, 0, 4)[3].position;
    fs.apply(Change::Unlink(link(ROOT, "c")));
    fs.apply(rename(link(ROOT, "b"), link(ROOT, "d")));
    assert_eq!(fs.list(ROOT, position, 9), [Entry { position: 6, name: "a".into(), ino: last }]);
}

#[test]
fn a_listing_from_the_start_tells_where_later_names_begin() {
    let mut fs = Fixture::new();
    fs.file("a");
    fs.file("b");
    let first = Value::FirstEntries { entries: fs.list(ROOT, 0, 3), last_position: 4 };
    assert_eq!(fs.query(Query::ListFromStart { directory: ROOT, count: 3 }), Ok(first));

    fs.apply(rename(link(ROOT, "a"), link(ROOT, "c")));
    assert_eq!(fs.list(ROOT, 4, 9)[0].name, "c");
}

#[test]
fn only_a_directory_with_a_new_parent_waits_for_the_commit() {
    let mut fs = Fixture::new();
    let [top, _] = ["a", "b"].map(|name| fs.make(ROOT, name, FileType::Directory));
    fs.file("f");
    for (from, to, waits) in
        [("f", link(top, "f"), false), ("b", link(ROOT, "c"), false), ("c", link(top, "c"), true)]
    {
        fs.apply(rename(link(ROOT, from), to));
        assert_eq!(fs.effects.needs_commit, waits);
    }
}

#[test]
fn a_create_opens_an_existing_file_only_if_that_is_evidently_allowed() {
    let mut fs = Fixture::new();
    let ino = fs.file("a");
    let open = |uid, gid| {
        let (user, if_exists) = (User { uid, gid }, IfExists::Truncate);
        Change::Create(Create { user, if_exists, ..create(link(ROOT, "a"), FileType::Regular) })
    };
    let cases = [
        (0o000, open(0, 0), true),
        (0o600, open(USER.uid, 1), true),
        (0o466, open(USER.uid, 1), false),
        (0o060, open(1, USER.gid), true),
        (0o606, open(1, 1), false),
        (0o066, open(1, 1), true),
    ];
    for (permissions, change, opens) in cases {
        fs.apply(truncate(ino, 1));
        fs.apply(chmod(ino, permissions));
        let expected = if opens { (Ok(Value::Inode(ino)), 0) } else { (Err(Errno::Stale), 1) };
        assert_eq!((fs.change(change), fs.stat(ino).size), expected, "{permissions:o}");
    }

    fs.apply(set_xattr(ino, ACCESS, acl(7, 7, 7)));
    assert_eq!(fs.change(open(1, USER.gid)), Err(Errno::Stale));
}

#[test]
fn a_refusal_names_the_inodes_that_decided_it() {
    let mut fs = Fixture::new();
    let directory = fs.make(ROOT, "d", FileType::Directory);
    fs.make(directory, "f", FileType::Fifo);
    assert_eq!(fs.change(Change::RemoveDirectory(link(ROOT, "d"))), Err(Errno::NotEmpty));
    assert_eq!(fs.touched, [ROOT, directory]);
    assert_eq!(fs.query(Query::Open(Ino(9))), Err(Errno::Stale));
    assert_eq!(fs.touched, [Ino(9)]);
}
