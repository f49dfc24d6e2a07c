//! Modes, times, ACLs and other xattrs.

use crate::calls::*;
use crate::fixture::*;
use spline_files::limits::*;
use spline_files::*;

fn permissions(fs: &mut Fixture, ino: Ino) -> u32 {
    fs.stat(ino).mode.0 & Mode::PERMISSIONS
}

#[track_caller]
fn assert_xattr(fs: &mut Fixture, ino: Ino, name: &'static str, value: Vec<u8>) {
    assert_eq!(fs.query(Query::Xattr { ino, name: name.into() }), Ok(Value::Bytes(value.into())));
}

#[test]
fn default_acls_and_setgid_are_inherited() {
    let mut fs = Fixture::new();
    let plain = fs.file("plain");
    fs.apply(chmod(ROOT, 0o2775));
    fs.apply(set(ROOT, |changes| changes.gid = Some(77)));
    fs.apply(set_xattr(ROOT, DEFAULT, acl(7, 7, 1)));
    let directory = fs.make(ROOT, "d", FileType::Directory);
    let file = fs.make(directory, "f", FileType::Regular);
    let symlink = fs.make(directory, "s", FileType::Symlink);

    let modes = [plain, directory, file, symlink].map(|ino| permissions(&mut fs, ino));
    assert_eq!((modes, fs.stat(file).owner.gid), ([0o644, 0o2660, 0o660, 0o777], 77));
    assert_xattr(&mut fs, directory, DEFAULT, acl(7, 7, 1));
    assert_xattr(&mut fs, file, ACCESS, acl(6, 6, 0));
    assert_eq!(fs.query(Query::XattrNames(file)), Ok(Value::Bytes(format!("{ACCESS}\0").into())));
    assert_eq!(fs.query(Query::Target(symlink)), Ok(Value::Bytes("to".into())));
}

#[test]
fn acl_and_mode_stay_in_step() {
    let mut fs = Fixture::new();
    let (ino, full) = (fs.file("a"), acl(7, 5, 1));
    fs.apply(set_xattr(ino, ACCESS, full.clone()));
    assert_eq!(permissions(&mut fs, ino), 0o751);
    fs.apply(chmod(ino, 0o2420));
    assert_xattr(&mut fs, ino, ACCESS, acl(4, 2, 0));

    let value = [&full[..12], &full[20..28], &full[36..]].concat().into();
    let (name, mode) = (ACCESS.into(), XattrMode::Any);
    fs.apply(Change::SetXattr { ino, name, value, mode, clears_setgid: true });
    assert_eq!((permissions(&mut fs, ino), fs.stat(ino).has_xattrs), (0o741, false));
}

#[test]
fn bad_xattrs_are_refused() {
    let mut fs = Fixture::new();
    let (ino, good) = (fs.file("a"), acl(7, 5, 1));
    fs.apply(set_xattr(ino, "user.a", vec![0; XATTR_BYTES_MAX]));
    fs.apply(set_xattr(ino, "user.b", vec![0; XATTR_BYTES_MAX]));
    let cases = [
        (ACCESS, acl(8, 0, 0), Errno::Invalid),
        (ACCESS, good[..43].to_vec(), Errno::Invalid),
        (ACCESS, [&good[..28], &good[36..]].concat(), Errno::Invalid),
        (ACCESS, [&good[..], &good[12..20]].concat(), Errno::Invalid),
        (DEFAULT, good, Errno::AccessDenied),
        ("system.other", vec![], Errno::Unsupported),
        ("user.a\0b", vec![], Errno::Invalid),
        (&"user.".repeat(52), vec![], Errno::Range),
        ("user.a", vec![0; XATTR_BYTES_MAX + 1], Errno::ValueTooLong),
        ("user.c", vec![0], Errno::TooManyXattrs),
    ];
    for (name, value, errno) in cases {
        assert_eq!(fs.change(set_xattr(ino, name, value)), Err(errno), "{name}");
    }

    (2..FILE_XATTRS_MAX).for_each(|index| fs.apply(set_xattr(ino, &format!("user.{index}"), "")));
    assert_eq!(fs.change(set_xattr(ino, "user.c", "")), Err(Errno::TooManyXattrs));
}

#[test]
fn changes_of_data_and_owner_drop_privileges() {
    let mut fs = Fixture::new();
    let ino = fs.file("a");
    let clearing =
        Change::Write(Write { ino, offset: None, clears_setuid: true, data: "x".into() });
    let cases = [
        (write(ino, 0, "x"), 0o6770, 0o6770),
        (truncate(ino, 0), 0o6770, 0o6770),
        (clearing.clone(), 0o6770, 0o770),
        (clearing, 0o6760, 0o2760),
        (punch(ino, 0, 1), 0o6770, 0o770),
        (set(ino, |changes| changes.uid = Some(1)), 0o6770, 0o770),
    ];
    for (change, before, after) in cases {
        fs.apply(set_xattr(ino, "security.capability", "c"));
        fs.apply(chmod(ino, before));
        assert!(fs.stat(ino).has_xattrs);
        fs.apply(change);
        assert_eq!((permissions(&mut fs, ino), fs.stat(ino).has_xattrs), (after, false));
    }
}

#[test]
fn a_write_changes_the_mtime_although_the_clock_stands() {
    let mut fs = Fixture::new();
    let (ino, time) = (fs.file("a"), Time { seconds: 5, nanoseconds: 999_999_999 });
    for mtime in [time, Time { seconds: 6, nanoseconds: 0 }] {
        fs.change_as(spline_tree::Request { time, ..request(A) }, &write(ino, 0, "x")).unwrap();
        assert_eq!(fs.stat(ino).mtime, mtime);
    }

    let invalid = Some(Time { nanoseconds: 1_000_000_000, ..time });
    assert_eq!(fs.change(set(ino, |changes| changes.atime = invalid)), Err(Errno::Invalid));
    fs.apply(set(ino, |_| {}));
    assert_eq!(fs.stat(ino).ctime, NOW);
}
