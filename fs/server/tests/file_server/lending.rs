//! The server's side of the direct path.

use crate::memory_volume::MemoryVolume;
use crate::rig::*;
use spline_files::*;
use spline_fileserver::Lender;
use spline_types::{ChunkserverId, ReplicaId};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// With a volume that lends its epoch.
pub(crate) async fn start() -> Server {
    let volume = MemoryVolume::new(1 << 30);
    spline_fileserver::format(volume.clone(), ORIGIN).await.unwrap();
    *volume.epoch.lock() = 1;
    Server::open(volume, ORIGIN)
}

#[tokio::test]
async fn a_mount_hears_of_a_ban_and_maps_nothing_that_the_banned_have_logged() {
    let server = start().await;
    let mut mount = server.mount(1).await;
    let ino = mount.create("a").await;
    *server.volume.banned.lock() = vec![7];

    mount.send(&ToServer::Reserve);
    assert_eq!(mount.next().await, Some(ToMount::Banned(vec![7])));
    let Some(ToMount::Granted(Some(grant))) = mount.next().await else { panic!("no grant") };
    let map = |offset, node| {
        let span = Span { address: grant.span.address + offset, length: 4096 };
        let receipts = vec![Receipt { term: 1, node, index: 1, synced: 0 }];
        Change::Map(Map { ino, offset, clears_setuid: false, span, receipts })
    };

    mount.change(map(0, 6)).await.unwrap();
    mount.begin(map(4096, ReplicaId::new(ChunkserverId::new(7), 1).get()));
    assert_eq!(mount.next().await, None);
    let read = server.mount(2).await.query(read(ino)).await;
    assert!(matches!(&read, Ok(Value::Bytes(data)) if data.len() == 4096), "{read:?}");
}

#[tokio::test]
async fn deletions_cause_one_fence_in_a_period_if_nobody_needs_their_space() {
    let server = start().await;
    let before = server.volume.epoch();

    // Each file is deleted by another pass of the cleaner, after the epoch was lent again.
    let mut mount = server.mount(1).await;
    for name in ["a", "b", "c", "d"] {
        mount.send(&ToServer::Reserve);
        let Some(ToMount::Granted(Some(grant))) = mount.next().await else { panic!("no grant") };
        let ino = mount.create(name).await;
        let span = Span { length: 4096, ..grant.span };
        let map = Map { ino, offset: 0, clears_setuid: false, span, receipts: vec![] };
        mount.change(Change::Map(map)).await.unwrap();

        mount.change(Change::Unlink(link(name))).await.unwrap();
        let deleted = async {
            while !matches!(mount.query(read(ino)).await, Err(Errno::Stale)) {
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(PATIENCE, deleted).await.expect("is deleted");
    }

    assert_eq!(server.volume.epoch().get(), before.get() + 1);
}
