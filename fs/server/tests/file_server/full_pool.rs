//! A pool that is full, and limits that must stall nobody.

use crate::memory_volume::MemoryVolume;
use crate::rig::*;
use spline_files::*;
use spline_fileserver::{Lender, Rights};
use spline_types::space::SpacePriority;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const MIB: u64 = 1 << 20;
const SIZE: u64 = 1 << 30;

async fn until(holds: impl Fn() -> bool) {
    let wait = async {
        while !holds() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(PATIENCE, wait).await.expect("holds in time");
}

fn mebibyte(ino: Ino) -> Change {
    append(ino, vec![1; MIB as usize])
}

fn truncate(ino: Ino) -> Change {
    let changes = AttributeChanges { size: Some(0), ..AttributeChanges::default() };
    Change::SetAttributes { ino, changes }
}

impl Peer {
    async fn file_of(&mut self, name: &str, mebibytes: u64) -> Ino {
        let ino = self.create(name).await;
        for _ in 0..mebibytes {
            self.change(mebibyte(ino)).await.unwrap();
        }
        self.sync().await;
        ino
    }

    async fn sync(&mut self) {
        timeout(PATIENCE, self.query(Query::Sync)).await.expect("is committed").unwrap();
    }

    async fn in_time(&mut self, change: Change) -> Result<Value, Errno> {
        timeout(PATIENCE, self.change(change)).await.expect("is answered")
    }

    async fn grant(&mut self) -> Option<Span> {
        self.send(&ToServer::Reserve);
        let Some(ToMount::Granted(grant)) = self.next().await else { panic!("no answer") };
        grant.map(|grant| grant.span)
    }
}

#[tokio::test]
async fn a_pool_that_others_fill_unnoticed_gives_enospc_and_keeps_what_was_accepted() {
    let server = Server::format(SIZE).await;
    let mut mount = server.mount(1).await;
    let ino = mount.file_of("a", 0).await;
    server.volume.pool.lock().leave_room(0);

    // A checkpoint may have met the full pool first.
    let accepted = u64::from(mount.in_time(mebibyte(ino)).await.is_ok());
    mount.sync().await;
    assert_eq!(mount.in_time(mebibyte(ino)).await, Err(Errno::NoSpace));
    assert_eq!(mount.in_time(create("b")).await, Err(Errno::NoSpace));

    let next = Server::open(server.volume.copy(), CLONE);
    let data = vec![1; (accepted * MIB) as usize];
    assert_eq!(next.mount(2).await.query(read(ino)).await, Ok(Value::Bytes(data.into())));
}

#[tokio::test]
async fn a_new_server_on_a_full_pool_deletes_and_the_next_write_waits_for_that_space() {
    let first = Server::format(SIZE).await;
    let mut mount = first.mount(1).await;
    let (_, kept) = (mount.file_of("a", 4).await, mount.file_of("b", 0).await);
    let volume = first.volume.copy();
    volume.pool.lock().leave_room(0);
    volume.pool.lock().is_reported = true;

    let server = Server::open(volume, CLONE);
    let mut mount = server.mount(2).await;
    assert_eq!(mount.in_time(mebibyte(kept)).await, Err(Errno::NoSpace));
    let usage = mount.query(Query::Usage(Ino::ROOT)).await;
    assert!(matches!(usage, Ok(Value::Usage(Usage { free_bytes: 0, .. }))), "{usage:?}");

    mount.in_time(Change::Unlink(link("a"))).await.unwrap();
    mount.in_time(append(kept, "fits")).await.unwrap();
}

#[tokio::test]
async fn after_a_snapshot_the_journal_takes_less_than_the_reserve() {
    let server = Server::format(SIZE).await;
    let mut mount = server.mount(1).await;
    let ino = mount.file_of("a", 0).await;
    let set = |round: u8| {
        let (name, value) = ("user.a".into(), vec![round; 60_000].into());
        Change::SetXattr { ino, name, value, mode: XattrMode::Any, clears_setgid: false }
    };
    mount.change(set(0)).await.unwrap();
    mount.sync().await;

    server.volume.pool.lock().take_snapshot();
    server.volume.pool.lock().leave_room(0);
    server.volume.pool.lock().is_reported = true;
    for round in 1..=160 {
        mount.in_time(set(round)).await.unwrap();
        mount.sync().await;
    }

    let next = Server::open(server.volume.copy(), CLONE);
    let value = next.mount(2).await.query(Query::Xattr { ino, name: "user.a".into() }).await;
    assert_eq!(value, Ok(Value::Bytes(vec![160; 60_000].into())));
}

#[tokio::test]
async fn a_commit_that_lacks_space_gets_that_of_retired_blocks() {
    let server = crate::lending::start().await;
    let mut mount = server.mount(1).await;
    let (small, large) = (mount.file_of("a", 1).await, mount.file_of("b", 4).await);

    // After the first fence, the next is not due.
    let before = server.volume.epoch();
    mount.grant().await.unwrap();
    mount.change(truncate(small)).await.unwrap();
    until(|| server.volume.epoch() > before).await;
    until(|| server.volume.pool.lock().discarded_bytes >= MIB / 2).await;
    mount.grant().await.unwrap();
    mount.change(truncate(large)).await.unwrap();
    mount.sync().await;

    server.volume.pool.lock().leave_no_reserve();
    let written = mount.in_time(mebibyte(small)).await;
    assert!(matches!(written, Ok(_) | Err(Errno::NoSpace)), "{written:?}");
    mount.sync().await;
    assert!(server.volume.pool.lock().discarded_bytes >= 4 * MIB);
}

#[tokio::test]
async fn a_commit_that_lacks_space_gets_what_was_retired_during_a_discard() {
    let server = Server::format(SIZE).await;
    let mut mount = server.mount(1).await;
    let (small, large) = (mount.file_of("a", 0).await, mount.file_of("b", 4).await);
    mount.change(append(small, vec![1; 200_000])).await.unwrap();
    mount.sync().await;

    server.volume.do_discards_hang.send_replace(true);
    mount.change(truncate(small)).await.unwrap();
    until(|| server.volume.do_discards_hang.receiver_count() > 0).await;
    mount.change(truncate(large)).await.unwrap();
    mount.sync().await;

    server.volume.pool.lock().leave_no_reserve();
    mount.begin(mebibyte(small));
    let status = server.file_system.status();
    until(|| status.borrow().obstacle.as_ref().is_some_and(|it| it.contains("reserve"))).await;
    server.volume.do_discards_hang.send_replace(false);

    let written = timeout(PATIENCE, mount.answer()).await.expect("is answered");
    assert!(matches!(written, Ok(_) | Err(Errno::NoSpace)), "{written:?}");
    mount.sync().await;
}

#[tokio::test]
async fn an_allocation_waits_for_the_report_of_what_was_just_deleted() {
    let server = Server::format(SIZE).await;
    let mut mount = server.mount(1).await;
    let (_, ino) = (mount.file_of("a", 4).await, mount.file_of("b", 0).await);
    let pool = &server.volume.pool;
    pool.lock().leave_room(2 * MIB);
    pool.lock().is_reported = true;
    let report = pool.lock().room();
    pool.lock().old_report = report;
    mount.change(Change::Unlink(link("a"))).await.unwrap();
    mount.sync().await;

    let report_late = async {
        until(|| pool.lock().discarded_bytes >= 3 * MIB).await;
        sleep(Duration::from_millis(300)).await;
        pool.lock().old_report = None;
    };
    let call = Fallocate { ino, offset: 0, length: 3 * MIB, punches: false, keeps_size: true };
    let (allocated, ()) = tokio::join!(mount.in_time(Change::Fallocate(call)), report_late);
    assert!(allocated.is_ok(), "{allocated:?}");
}

#[tokio::test]
async fn direct_overwrites_never_fill_the_pool_with_garbage() {
    let volume = MemoryVolume::new(SIZE);
    spline_fileserver::format(volume.clone(), ORIGIN).await.unwrap();
    *volume.epoch.lock() = 1;
    volume.pool.lock().leave_room(320 * MIB);
    volume.pool.lock().is_reported = true;
    let server = Server::open(volume, ORIGIN);
    let mut mount = server.mount(1).await;
    let ino = mount.create("a").await;

    let overwrite = async {
        let mut written_bytes = 0;
        while written_bytes < 448 * MIB {
            let Some(grant) = mount.grant().await else {
                // It answers the cleaner meanwhile.
                mount.sync().await;
                sleep(Duration::from_millis(50)).await;
                continue;
            };
            server.volume.pool.lock().take(SpacePriority::Guest, grant).unwrap();
            for offset in (0..grant.length / MIB).map(|index| index * MIB) {
                let span = Span { address: grant.address + offset, length: MIB };
                let map = Map { ino, offset, clears_setuid: false, span, receipts: vec![] };
                mount.change(Change::Map(map)).await.unwrap();
            }
            written_bytes += grant.length;
        }
    };
    timeout(PATIENCE, overwrite).await.expect("gets grants again");
}

#[tokio::test]
async fn an_allocation_that_can_not_fit_waits_for_no_grant() {
    let server = crate::lending::start().await;
    let mut mount = server.mount(1).await;
    let ino = mount.file_of("a", 0).await;
    mount.grant().await.unwrap();

    let call = Fallocate { ino, offset: 0, length: 2 * SIZE, punches: false, keeps_size: true };
    // Half of what a write would wait for the grant.
    let refused = timeout(Duration::from_secs(22), mount.change(Change::Fallocate(call))).await;
    assert_eq!(refused.expect("is answered"), Err(Errno::NoSpace));
}

#[tokio::test]
async fn a_silent_mount_holds_up_no_refusal_until_its_eviction() {
    let server = Server::format(SIZE).await;
    let (mut mount, _silent) = (server.mount(1).await, server.mount(2).await);
    let Change::Create(file) = create("q") else { panic!("no create") };
    let directory = Create { mode: Mode::new(FileType::Directory, 0o755), ..file.clone() };
    let Ok(Value::Inode(directory)) = mount.change(Change::Create(directory)).await else {
        panic!("no directory")
    };

    let mut operator = server.connect(Rights::Mds).await;
    let change = QuotaChange { bytes_max: Some(MIB / 2), files_max: None };
    operator.send(&ToServer::SetQuota { path: "/q".parse().unwrap(), change });
    assert!(matches!(operator.next().await, Some(ToMount::QuotaSet(Ok(_)))));
    let file = Create { link: Link { directory, ..link("f") }, ..file };
    let Ok(Value::Inode(ino)) = mount.change(Change::Create(file)).await else { panic!("no file") };

    let orphan = mount.create("gone").await;
    mount.change(Change::Unlink(link("gone"))).await.unwrap();
    assert_eq!(mount.in_time(mebibyte(ino)).await, Err(Errno::QuotaExceeded));
    let call = Fallocate { ino: orphan, offset: 0, length: SIZE, punches: false, keeps_size: true };
    assert_eq!(mount.in_time(Change::Fallocate(call)).await, Err(Errno::NoSpace));

    // An eviction would have let the cleaner delete it.
    assert!(mount.query(read(orphan)).await.is_ok());
}
