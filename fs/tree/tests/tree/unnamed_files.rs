//! Files that begin without a name, for `O_TMPFILE`.

use crate::calls::*;
use crate::fixture::*;
use spline_files::*;

#[test]
fn it_inherits_as_a_named_file_does() {
    let mut fs = Fixture::new();
    let directory = fs.make(ROOT, "d", FileType::Directory);
    fs.apply(set(directory, |changes| {
        (changes.gid, changes.permissions) = (Some(7), Some(0o2777))
    }));
    fs.apply(set_xattr(directory, DEFAULT, acl(7, 7, 0)));

    let named = fs.make(directory, "f", FileType::Regular);
    let (before, ino) = (fs.stat(directory), fs.unnamed(directory));
    let expected = Attributes { ino, links: 0, ..fs.stat(named) };
    assert!(expected.has_xattrs && expected.owner.gid == 7);
    assert_eq!((fs.stat(ino), fs.stat(directory)), (expected, before));
    fs.assert_whole();

    let mode = Mode::new(FileType::Directory, 0o777);
    let change = Change::CreateUnnamed { directory, mode, umask: 0, user: USER };
    assert_eq!(fs.change(change), Err(Errno::Invalid));
}

#[test]
fn only_an_orphan_that_never_had_a_name_can_get_one() {
    let mut fs = Fixture::new();
    let (ino, _) = (fs.unnamed(ROOT), fs.unnamed(ROOT));
    let name = Change::Link { ino, link: link(ROOT, "f") };
    fs.apply(name.clone());
    fs.clean();
    assert_eq!((fs.stat(ino).links, fs.report().inodes), (1, 2));

    fs.apply(Change::Unlink(link(ROOT, "f")));
    assert_eq!(fs.change(name), Err(Errno::NotFound));
    fs.assert_whole();
}

#[test]
fn it_counts_in_its_quota_and_crosses_no_border() {
    let mut fs = Fixture::new();
    let top = fs.make(ROOT, "q", FileType::Directory);
    let (older, outside) = (fs.unnamed(top), fs.unnamed(ROOT));
    fs.set_quota("/q", QuotaChange { bytes_max: None, files_max: Some(1) }).unwrap();
    let inside = fs.unnamed(top);
    assert_eq!(fs.change(create_unnamed(top)), Err(Errno::QuotaExceeded));

    for (ino, directory) in [(inside, ROOT), (outside, top)] {
        let change = Change::Link { ino, link: link(directory, "f") };
        assert_eq!(fs.change(change), Err(Errno::CrossesQuota));
    }
    fs.apply(Change::Link { ino: older, link: link(top, "f") });
    assert_eq!(fs.run(|tree| tree.quotas(Ino(0))).unwrap()[0].info.quota.files, 2);
    fs.assert_whole();
}
