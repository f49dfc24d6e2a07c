//! Random changes and messages, which mostly name the inodes that [`prelude`] makes.

use crate::calls::*;
use crate::fixture::*;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::{collection, option};
use spline_files::FileType::{Directory, Regular};
use spline_files::limits::{BLOCK_BYTES, FILE_BYTES_MAX};
use spline_files::*;

/// Two nested directories, then two files.
pub(crate) fn prelude() -> [Change; 4] {
    let top = Ino(FIRST);
    [(ROOT, "a", Directory), (top, "a", Directory), (ROOT, "b", Regular), (top, "b", Regular)].map(
        |(directory, name, file_type)| Change::Create(create(link(directory, name), file_type)),
    )
}

fn file() -> impl Strategy<Value = Ino> {
    prop_oneof![4 => 2..4u64, 1 => 0..8u64].prop_map(|index| Ino(FIRST + index))
}

fn name() -> impl Strategy<Value = Link> {
    let directory = prop_oneof![2 => Just(ROOT.0), 3 => FIRST..FIRST + 2, 1 => FIRST..FIRST + 8];
    (directory, select(&["a", "b", "c"][..])).prop_map(|(ino, name)| link(Ino(ino), name))
}

/// Mostly at or beside a block boundary.
pub(crate) fn small() -> BoxedStrategy<u64> {
    let within = prop_oneof![Just(0), select(&[0, 1, BLOCK_BYTES - 1][..]), 0..BLOCK_BYTES];
    let block = prop_oneof![0..2u64, 0..6u64, 0..20u64];
    (block, within).prop_map(|(block, within)| block * BLOCK_BYTES + within).boxed()
}

fn extreme() -> BoxedStrategy<u64> {
    let edges = (select(&[0, FILE_BYTES_MAX, 1 << 63][..]), -2..2i64);
    prop_oneof![small(), edges.prop_map(|(edge, by)| edge.wrapping_add_signed(by))].boxed()
}

pub(crate) fn name_change() -> impl Strategy<Value = Change> {
    use RenameMode::*;
    prop_oneof![
        2 => (name(), select(&[Regular, Directory][..]))
            .prop_map(|(link, file_type)| Change::Create(create(link, file_type))),
        1 => (file(), name()).prop_map(|(ino, link)| Change::Link { ino, link }),
        1 => name().prop_map(|link| create_unnamed(link.directory)),
        1 => name().prop_map(Change::Unlink),
        1 => name().prop_map(Change::RemoveDirectory),
        4 => (name(), name(), select(&[Replace, Replace, NoReplace, Exchange][..]))
            .prop_map(|(from, to, mode)| Change::Rename { from, to, mode }),
    ]
}

pub(crate) fn data_change(
    offset: BoxedStrategy<u64>,
    length: BoxedStrategy<u64>,
) -> impl Strategy<Value = Change> {
    let write = (file(), option::weighted(0.8, offset.clone()), length, any::<[u8; 7]>());
    let fallocate = (file(), offset.clone(), offset.clone(), any::<[bool; 2]>());
    prop_oneof![
        4 => write.prop_map(|(ino, offset, length, pattern)| {
            let mut data = pattern.repeat(length as usize / pattern.len() + 1);
            data.truncate(length.max(1) as usize);
            Change::Write(Write { ino, offset, clears_setuid: false, data: data.into() })
        }),
        1 => (file(), offset).prop_map(|(ino, size)| truncate(ino, size)),
        3 => fallocate.prop_map(|(ino, offset, length, [punches, keeps_size])| {
            Change::Fallocate(Fallocate { ino, offset, length: length.max(1), punches, keeps_size })
        }),
    ]
}

pub(crate) fn lock_type() -> impl Strategy<Value = LockType> {
    select(&[LockType::Shared, LockType::Exclusive, LockType::Unlocked][..])
}

pub(crate) fn other_change() -> impl Strategy<Value = Change> {
    let ino = || (FIRST..FIRST + 5).prop_map(Ino);
    let xattr = || select(&[ACCESS, DEFAULT, "user.a", "security.capability", ""][..]);
    prop_oneof![
        (ino(), xattr(), 0..9u8).prop_map(|(ino, name, mask)| set_xattr(
            ino,
            name,
            acl(7, mask, 0)
        )),
        (ino(), xattr()).prop_map(|(ino, name)| Change::RemoveXattr { ino, name: name.into() }),
        (ino(), any::<u32>()).prop_map(|(ino, permissions)| chmod(ino, permissions)),
        (file(), lock_type(), extreme(), extreme()).prop_map(|(ino, lock_type, first, last)| {
            Change::Lock { ino, lock: range(lock_type, first, last) }
        }),
        (name(), 0..0o220_000u32).prop_map(|(link, mode)| {
            Change::Create(Create { mode: Mode(mode), ..create(link, Regular) })
        }),
    ]
}

pub(crate) fn message_of(change: Change, number: u64, received: u64, time: Time) -> ToServer {
    let (number, received) = (ChangeNumber(number), ChangeNumber(received));
    ToServer::Change(ChangeRequest { number, received, time, is_synchronous: false, change })
}

pub(crate) fn message() -> impl Strategy<Value = ToServer> {
    let change =
        prop_oneof![name_change(), data_change(extreme(), (0..4u64).boxed()), other_change()];
    let time = select(&[0, 0, 999_999_999, 999_999_999, u32::MAX][..])
        .prop_map(|nanoseconds| Time { seconds: i64::MAX, nanoseconds });
    let query = (file(), extreme(), extreme()).prop_flat_map(|(ino, offset, other)| {
        select(vec![
            Query::Read { ino, offset, length: other as u32 },
            Query::Seek { ino, offset, finds_hole: other % 2 == 0 },
            Query::List { directory: ROOT, after: offset, count: other as u32 },
            Query::ListFromStart { directory: ino, count: other as u32 },
            Query::TestLock { ino, lock: range(LockType::Shared, offset, other) },
            Query::Target(ino),
            Query::XattrNames(ino),
        ])
    });

    prop_oneof![
        30 => (change, extreme(), extreme(), time)
            .prop_map(|(change, id, received, time)| message_of(change, id, received, time)),
        10 => query.prop_map(|query| ToServer::Query { id: 0, query }),
        2 => collection::vec(file(), 1).prop_map(|open| ToServer::OpenOrphans { round: 0, open }),
        2 => (1..4u64).prop_map(|mount| ToServer::Hello(hello(MountId(mount)))),
        1 => Just(ToServer::Unmount),
    ]
}
