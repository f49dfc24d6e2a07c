//! Cold data in a store.

use crate::directory_tier::DirectoryTier;
use crate::memory_volume::MemoryVolume;
use crate::rig::*;
use bytes::Bytes;
use spline_files::*;
use spline_fileserver::{Rights, TierEvent, TierMode, TierStatus};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const SIZE: u64 = 1 << 30;

fn data(seed: u8) -> Bytes {
    (0..200_000_u32).map(|at| (at % 251) as u8 ^ seed).collect()
}

async fn until(holds: impl Fn() -> bool) {
    let wait = async {
        while !holds() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(PATIENCE, wait).await.expect("holds in time");
}

impl Server {
    fn tier_status(&self) -> TierStatus {
        self.file_system.status().borrow().tier.clone().unwrap_or_default()
    }

    async fn until_usage(&self, holds: impl Fn(TierUsage) -> bool) {
        until(|| self.tier_status().usage.is_some_and(&holds)).await;
    }

    async fn walk(&self, action: WalkAction) -> WalkStep {
        let mut operator = self.connect(Rights::Mds).await;
        operator.send(&ToServer::Walk(Walk { action, path: "/".parse().unwrap(), cursor: vec![] }));
        let Some(ToMount::Walked(Ok(step))) = operator.next().await else { panic!("no step") };
        step
    }
}

/// With the cold files `a` and `b` in one object.
async fn start() -> (Server, Arc<DirectoryTier>, Peer, [Ino; 2]) {
    let (volume, tier) = (MemoryVolume::new(SIZE), DirectoryTier::new(None));
    spline_fileserver::format(volume.clone(), ORIGIN).await.unwrap();
    let server = Server::open_with(volume, ORIGIN, tier.clone());

    let mut mount = server.mount(1).await;
    let files = [mount.create("a").await, mount.create("b").await];
    for (seed, ino) in (0..).zip(files) {
        mount.change(append(ino, data(seed))).await.unwrap();
    }
    *tier.mode.lock() = Some(TierMode::On);
    server.until_usage(|usage| usage.cold_bytes >= 400_000).await;
    assert_eq!(tier.objects().len(), 1);
    mount.query(Query::Sync).await.unwrap();
    (server, tier, mount, files)
}

#[tokio::test]
async fn a_mostly_dead_object_is_compacted_and_stays_only_for_its_snapshot() {
    let (server, tier, mut mount, [_, b]) = start().await;
    let first = tier.objects().remove(0);
    tier.snapshots.lock().push(1);

    mount.change(Change::Unlink(link("a"))).await.unwrap();
    tokio::select! {
        // It answers the cleaner.
        message = mount.next() => panic!("{message:?}"),
        () = server.until_usage(|usage| usage.dead_bytes == 400_000) => {}
    }
    // One question records the death, and the third begins after a whole look at what is dead.
    let asked = *tier.questions.borrow();
    until(|| *tier.questions.borrow() >= asked + 3).await;
    assert!(first.exists());

    *tier.snapshots.lock() = vec![2];
    until(|| !first.exists()).await;
    assert_eq!(mount.query(read(b)).await, Ok(Value::Bytes(data(1))));
    assert_eq!(tier.objects().len(), 1);
}

#[tokio::test]
async fn a_damaged_object_fails_only_its_own_reads_and_a_walk_names_its_files() {
    let (server, tier, mut mount, [a, b]) = start().await;
    let object = tier.objects().remove(0);
    let mut bytes = std::fs::read(&object).unwrap();
    bytes[9] ^= 1;
    std::fs::write(&object, bytes).unwrap();

    assert_eq!(mount.query(read(a)).await, Err(Errno::Io));
    let names_store = |text: String| text.starts_with("backup store cold: ");
    until(|| server.tier_status().obstacle.is_some_and(names_store)).await;
    let unreadable = server.walk(WalkAction::Verify).await.unreadable;
    assert_eq!(Vec::from_iter(unreadable.iter().map(|file| &file.path)), ["/a"]);
    assert_eq!(mount.query(read(b)).await, Ok(Value::Bytes(data(1))));

    let write = Write { ino: a, offset: Some(0), clears_setuid: false, data: data(7) };
    mount.change(Change::Write(write)).await.unwrap();
    assert_eq!(mount.query(read(a)).await, Ok(Value::Bytes(data(7))));
}

#[tokio::test]
async fn a_walk_saves_what_the_volume_has_of_a_missing_object() {
    let (first, tier, _mount, [a, _]) = start().await;
    assert_eq!(first.walk(WalkAction::Warm).await.cold_bytes, 400_000);
    first.mount(2).await.query(Query::Sync).await.unwrap();
    let volume = first.volume.copy();
    first.volume.is_frozen.send_replace(true);
    std::fs::remove_file(tier.objects().remove(0)).unwrap();

    let server = Server::open_with(volume, CLONE, tier.clone());
    let mut mount = server.mount(3).await;
    assert_eq!(server.walk(WalkAction::Verify).await.unreadable, []);
    server.until_usage(|usage| usage.cold_bytes >= 400_000).await;
    assert_eq!(mount.query(read(a)).await, Ok(Value::Bytes(data(0))));
}

#[tokio::test]
async fn reads_of_a_store_that_hangs_fail_before_they_fill_the_window_of_their_mount() {
    let (first, tier, _mount, [a, _]) = start().await;
    tier.does_open_hang.send_replace(true);
    let server = Server::open_with(first.volume.copy(), CLONE, tier.clone());
    let mut mount = server.mount(2).await;

    (0..16).for_each(|_| mount.send(&ToServer::Query { id: 0, query: read(a) }));
    assert_eq!(mount.answer().await, Err(Errno::Io));
    until(|| server.tier_status().obstacle.is_some_and(|text| text.contains("cold"))).await;
}

#[tokio::test]
async fn a_store_that_hangs_delays_only_cold_reads() {
    let (first, tier, _mount, [a, b]) = start().await;
    tier.does_open_hang.send_replace(true);
    let server = Server::open_with(first.volume.copy(), CLONE, tier.clone());
    let mut mount = server.mount(2).await;

    mount.send(&ToServer::Query { id: 0, query: read(a) });
    mount.change(append(b, "more")).await.unwrap();
    let hot = mount.create("c").await;
    mount.change(append(hot, "hot")).await.unwrap();
    assert_eq!(mount.query(read(hot)).await, Ok(Value::Bytes("hot".into())));
    mount.query(Query::Sync).await.unwrap();

    tier.does_open_hang.send_replace(false);
    assert_eq!(mount.answer().await, Ok(Value::Bytes(data(0))));
}

#[tokio::test]
async fn the_way_back_fetches_everything_and_empties_the_store() {
    let (server, tier, mut mount, [a, _]) = start().await;
    let is_told = |event| tier.events.borrow().contains(&event);

    *tier.mode.lock() = Some(TierMode::Leaving);
    until(|| is_told(TierEvent::Fetched(TierMode::Leaving as u64))).await;
    let without_store = server.volume.copy();
    *tier.mode.lock() = Some(TierMode::Off);
    until(|| is_told(TierEvent::Emptied(TierMode::Off as u64))).await;

    assert_eq!(tier.objects().len(), 0);
    assert_eq!(mount.query(read(a)).await, Ok(Value::Bytes(data(0))));
    let other = Server::open(without_store, CLONE);
    assert_eq!(other.mount(2).await.query(read(a)).await, Ok(Value::Bytes(data(0))));
}

#[tokio::test]
async fn the_way_back_pauses_while_the_pool_is_nearly_full() {
    let (server, tier, mut mount, [a, _]) = start().await;
    let fetched = TierEvent::Fetched(TierMode::Leaving as u64);
    server.volume.pool.lock().fill_nearly();
    // The server looks at the room after each commit.
    mount.create("c").await;
    mount.query(Query::Sync).await.unwrap();

    *tier.mode.lock() = Some(TierMode::Leaving);
    until(|| server.tier_status().obstacle.is_some_and(|text| text.contains("nearly full"))).await;
    assert!(!tier.events.borrow().contains(&fetched));
    assert_eq!(mount.query(read(a)).await, Ok(Value::Bytes(data(0))));

    server.volume.pool.lock().leave_room(SIZE);
    until(|| tier.events.borrow().contains(&fetched)).await;
}

#[tokio::test]
async fn a_copy_of_the_volume_reports_the_tier_as_foreign_and_reads_it() {
    let (first, tier, _mount, [a, _]) = start().await;
    let (volume, of_copy) = (first.volume.copy(), tier.of_copy());
    let server = Server::open_with(volume, CLONE, of_copy.clone());
    let mut mount = server.mount(2).await;

    assert_eq!(mount.query(read(a)).await, Ok(Value::Bytes(data(0))));
    until(|| !of_copy.events.borrow().is_empty()).await;
    let event = of_copy.events.borrow()[0].clone();
    let TierEvent::Found { settings, is_foreign } = event else { panic!("{event:?}") };
    assert!(is_foreign && !settings.is_on);
}
