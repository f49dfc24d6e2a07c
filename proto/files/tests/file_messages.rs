//! The bytes of each message, and that no other bytes do harm.

use bytes::Bytes;
use spline_files::codec::{Codec, Malformed};
use spline_files::*;
use std::fmt::Debug;

const FILE: Ino = Ino(300);
const TIME: Time = Time { seconds: -2, nanoseconds: 3 };
const USER: User = User { uid: 4, gid: 5 };
const ORIGIN: Origin = Origin { volume: 6, generation: 7 };
const USAGE: Usage =
    Usage { total_bytes: 1, free_bytes: 2, metadata_bytes: 3, inodes: 4, inodes_max: Some(5) };
const SPAN: Span = Span { address: 6, length: 7 };
const LEVEL: WalkLevel = WalkLevel { ino: FILE, at: 2 };
const OWNER: LockOwner = LockOwner { family: LockFamily::Flock, id: 8 };
const LOCK: Lock = Lock { owner: OWNER, lock_type: LockType::Shared, first: 3, last: 4, pid: 5 };

fn link(name: &'static str) -> Link {
    Link { directory: Ino::ROOT, name: Name::new(name.into()).expect("a name") }
}

fn path() -> DirectoryPath {
    "/a/b".parse().expect("a path")
}

fn changes() -> Vec<Change> {
    let (ino, name) = (FILE, Bytes::from("user.a"));
    let (uid, size, mtime) = (Some(2), Some(3), Some(TIME));
    vec![
        Change::Create(Create {
            link: link("a"),
            mode: Mode::new(FileType::Symlink, 0o777),
            umask: 0o22,
            user: USER,
            device: 9,
            target: "b".into(),
            if_exists: IfExists::Truncate,
        }),
        Change::Link { ino, link: link("a") },
        Change::Unlink(link("a")),
        Change::RemoveDirectory(link("a")),
        Change::Rename { from: link("a"), to: link("b"), mode: RenameMode::Exchange },
        Change::SetAttributes {
            ino,
            changes: AttributeChanges { uid, size, mtime, ..Default::default() },
        },
        Change::Write(Write { ino, offset: Some(9), clears_setuid: true, data: "data".into() }),
        Change::Fallocate(Fallocate {
            ino,
            offset: 2,
            length: 3,
            punches: true,
            keeps_size: false,
        }),
        Change::SetXattr {
            ino,
            name: name.clone(),
            value: "b".into(),
            mode: XattrMode::Create,
            clears_setgid: true,
        },
        Change::RemoveXattr { ino, name },
        Change::Lock { ino, lock: LOCK },
        Change::DropLocks { ino, owners: vec![OWNER] },
        Change::Map(Map {
            ino,
            offset: 2,
            clears_setuid: true,
            span: SPAN,
            receipts: vec![Receipt { term: 1, node: 2, index: 3, synced: 4 }],
        }),
    ]
}

fn queries() -> Vec<Query> {
    vec![
        Query::Lookup(link("a")),
        Query::Attributes(FILE),
        Query::Open(FILE),
        Query::Target(FILE),
        Query::List { directory: FILE, after: 2, count: 3 },
        Query::Read { ino: FILE, offset: 2, length: 3 },
        Query::Xattr { ino: FILE, name: "user.a".into() },
        Query::XattrNames(FILE),
        Query::TestLock { ino: FILE, lock: LOCK },
        Query::Seek { ino: FILE, offset: 2, finds_hole: true },
        Query::Usage(FILE),
        Query::ReadOrLocate { ino: FILE, offset: 2, length: 3 },
        Query::Sync,
    ]
}

fn values() -> Vec<Value> {
    vec![
        Value::Done,
        Value::Inode(FILE),
        Value::Bytes("data".into()),
        Value::Entries(vec![Entry { position: 3, name: "a".into(), ino: FILE }]),
        Value::Lock(LOCK),
        Value::Offset(9),
        Value::Usage(USAGE),
        Value::Extents(ExtentList {
            epoch: 1,
            version: 2,
            size: 3,
            start: 4,
            end: 5,
            extents: vec![FileExtent { offset: 8, span: SPAN }],
        }),
    ]
}

fn to_server() -> Vec<ToServer> {
    let (number, received, change) = (ChangeNumber(9), ChangeNumber(8), Change::Unlink(link("a")));
    let request = ChangeRequest { number, received, time: TIME, is_synchronous: true, change };
    vec![
        ToServer::Hello(Hello {
            mount: MountId(2),
            is_new: false,
            origin: Some(ORIGIN),
            answered: number,
            durable: received,
            host: "h".into(),
            path: "/p".into(),
            user: USER,
            is_read_only: true,
        }),
        ToServer::Replay(request.clone()),
        ToServer::Replayed,
        ToServer::Change(request),
        ToServer::Query { id: 2, query: Query::Sync },
        ToServer::Invalidated { id: 2 },
        ToServer::OpenOrphans { round: 2, open: vec![FILE] },
        ToServer::Heartbeat { open_files: 2, waiting_locks: 3, direct_read_bytes: 4 },
        ToServer::Unmount,
        ToServer::Info,
        ToServer::Evict { host: "h".into() },
        ToServer::Reserve,
        ToServer::Abandon(SPAN),
        ToServer::Resolve(path()),
        ToServer::Quotas { after: FILE },
        ToServer::SetQuota {
            path: path(),
            change: QuotaChange { bytes_max: Some(2), files_max: None },
        },
        ToServer::TierUsage,
        ToServer::Walk(Walk { action: WalkAction::Warm, path: path(), cursor: vec![LEVEL] }),
    ]
}

fn to_mount() -> Vec<ToMount> {
    let [atime, mtime, ctime] = [10, 11, 12].map(|seconds| Time { seconds, ..TIME });
    let attributes = Attributes {
        ino: FILE,
        mode: Mode(2),
        links: 3,
        owner: USER,
        device: 6,
        size: 7,
        blocks: 8,
        atime,
        mtime,
        ctime,
        version: 9,
        has_xattrs: false,
    };
    let mount = MountInfo {
        id: MountId(2),
        host: "h".into(),
        path: "/p".into(),
        is_connected: true,
        silent_seconds: 3,
        open_files: 4,
        waiting_locks: 5,
    };
    let locks = vec![LockInfo { ino: FILE, mount: mount.id, lock: LOCK }];
    let quota = Quota { path: path(), bytes_max: Some(2), files_max: None, bytes: 3, files: 4 };
    let quota = QuotaInfo { directory: FILE, quota, has_moved: true };
    vec![
        ToMount::Welcome { origin: ORIGIN, durable: ChangeNumber(9) },
        ToMount::Evicted,
        ToMount::Stale,
        ToMount::Refused { reason: "no".into() },
        ToMount::Answer(Answer {
            id: 2,
            result: Err(Errno::NoSpace),
            inodes: vec![LeasedInode { attributes, has_lease: true }],
            lease_milliseconds: 3,
            has_name_lease: true,
            is_space_low: false,
        }),
        ToMount::Durable(ChangeNumber(9)),
        ToMount::Invalidate {
            id: 2,
            subjects: vec![Subject::Inode(FILE), Subject::Name(link("a"))],
        },
        ToMount::Orphans { round: 2, orphans: vec![FILE] },
        ToMount::Unlocked(FILE),
        ToMount::Heartbeat,
        ToMount::Info(Info { usage: USAGE, mounts: vec![mount], locks, lock_count: 9 }),
        ToMount::EvictedMounts(2),
        ToMount::Granted(Some(SpaceGrant { epoch: 2, era: 3, span: SPAN })),
        ToMount::Resolved(Ok(FILE)),
        ToMount::Quotas(vec![quota.clone()]),
        ToMount::QuotaSet(Ok(quota)),
        ToMount::Banned(vec![2, 3]),
        ToMount::TierUsage(Some(TierUsage {
            hot_bytes: 2,
            cold_bytes: 3,
            stored_bytes: 4,
            dead_bytes: 5,
            objects: 6,
            needed_bytes: 7,
        })),
        ToMount::Walked(Ok(WalkStep {
            cursor: vec![LEVEL],
            files: 3,
            bytes: 4,
            cold_bytes: 5,
            unreadable: vec![UnreadableFile { path: "/a".into(), reason: "b".into() }],
        })),
        ToMount::Walked(Err(WalkError::Failed { reason: "no".into() })),
    ]
}

/// A line for each sample, which must decode as a whole, and only so.
fn lines<T: Codec + PartialEq + Debug>(kind: &str, samples: Vec<T>) -> String {
    String::from_iter(samples.into_iter().map(|sample| {
        let bytes = sample.to_bytes();
        assert!((0..bytes.len()).all(|end| T::from_bytes(bytes.slice(..end)).is_err()));
        assert_eq!(T::from_bytes(bytes.clone()), Ok(sample));
        format!("{kind} {bytes:x}\n")
    }))
}

#[test]
fn golden_bytes() {
    let all = [
        lines("change", changes()),
        lines("query", queries()),
        lines("value", values()),
        lines("to-server", to_server()),
        lines("to-mount", to_mount()),
    ];
    assert!(all.concat() == include_str!("version-2.txt"), "\n{}", all.concat());

    let preamble = Preamble { version: 2, volume: 3, snapshot: Some(4) };
    let bytes = b"SPFS\x02\0\0\0\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0";
    assert_eq!((preamble.encode(), Preamble::decode(bytes)), (bytes.into(), Some(preamble)));
}

#[test]
fn golden_bytes_of_what_version_3_adds() {
    let mode = Mode::new(FileType::Regular, 0o644);
    let entries = vec![Entry { position: 3, name: "a".into(), ino: FILE }];
    let quota = Quota { path: path(), bytes_max: Some(2), files_max: None, bytes: 3, files: 4 };
    let info = QuotaInfo { directory: FILE, quota, has_moved: true };
    let statuses = [QuotaState::InForce, QuotaState::Counting, QuotaState::WaitsForSpace]
        .map(|state| ToMount::QuotaStatuses(vec![QuotaStatus { info: info.clone(), state }]));

    let all = [
        lines(
            "change",
            vec![Change::CreateUnnamed { directory: FILE, mode, umask: 0o22, user: USER }],
        ),
        lines("query", vec![Query::ListFromStart { directory: FILE, count: 3 }]),
        lines("value", vec![Value::FirstEntries { entries, last_position: 4 }]),
        lines("to-server", vec![ToServer::QuotaStatuses { after: FILE }]),
        lines("to-mount", Vec::from(statuses)),
    ];
    assert!(all.concat() == include_str!("version-3.txt"), "\n{}", all.concat());
}

#[test]
fn a_path_stays_within_its_file_system() {
    let parsed = |text: &str| text.parse::<DirectoryPath>().map(|path| path.to_string());
    assert_eq!(parsed("a//./b/"), Ok("/a/b".into()));
    for wrong in ["", "/a/../b", "/a\nb", &"x".repeat(256)] {
        assert!(parsed(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn bad_numbers_lengths_names_and_tags_are_refused() {
    let refusal = |bytes: &'static [u8]| Change::from_bytes(bytes.into()).err();
    assert_eq!(refusal(b"\x03\xff\xff\xff\xff\xff\xff\xff\xff\xff\x02"), Some(Malformed("number")));
    assert_eq!(refusal(b"\x03\x01\xff\xff\x7fa"), Some(Malformed("length")));
    assert_eq!(refusal(b"\x03\x01\x02.."), Some(Malformed("name")));
    assert_eq!(refusal(b"\x03\x01\x03a/b"), Some(Malformed("name")));
    assert_eq!(refusal(b"\x0c\x01\xff\xff\x7f"), Some(Malformed("list")));
    assert_eq!(refusal(b"\x03\x01\x01ab"), Some(Malformed("end")));
    assert_eq!(refusal(b"\x63"), Some(Malformed("Change")));
    assert_eq!(String::from_bytes("\x02\x1ba".into()), Ok("?a".into()));
}
