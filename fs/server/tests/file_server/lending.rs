//! The server's side of the direct path.

use crate::memory_volume::MemoryVolume;
use crate::rig::*;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use spline_files::*;
use spline_fileserver::{Lender, Volume};
use spline_types::lock::Mutex;
use spline_types::{ByteRange, ChunkserverId, Epoch, Era, Fault, ReplicaId, Replication};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// A volume in memory that lends its epoch.
pub(crate) struct Lending {
    volume: Arc<MemoryVolume>,
    epoch: Mutex<u64>,
    banned: Mutex<Vec<u32>>,
}

impl Volume for Lending {
    fn size(&self) -> u64 {
        self.volume.size()
    }

    fn read(&self, range: ByteRange) -> BoxFuture<'_, Result<Bytes, Fault>> {
        self.volume.read(range)
    }

    fn write(&self, offset: u64, data: Bytes) -> BoxFuture<'_, Result<(), Fault>> {
        self.volume.write(offset, data)
    }

    fn discard(&self, range: ByteRange) -> BoxFuture<'_, Result<(), Fault>> {
        self.volume.discard(range)
    }

    fn prove(&self) -> BoxFuture<'_, Result<(), Fault>> {
        self.volume.prove()
    }

    fn lender(&self) -> Option<&dyn Lender> {
        Some(self)
    }
}

impl Lender for Lending {
    fn epoch(&self) -> Epoch {
        Epoch::new(*self.epoch.lock())
    }

    fn allocate(&self, _: ByteRange) -> BoxFuture<'_, Result<Era, Fault>> {
        Box::pin(async { Ok(Era::new(1)) })
    }

    fn note_write(&self, _: ByteRange, _: &[Replication]) {}

    fn banned(&self) -> Vec<u32> {
        self.banned.lock().clone()
    }

    fn renew_epoch(&self) -> BoxFuture<'_, Result<Epoch, Fault>> {
        *self.epoch.lock() += 1;
        Box::pin(async { Ok(self.epoch()) })
    }
}

pub(crate) async fn start() -> (Server, Arc<Lending>) {
    let volume = MemoryVolume::new(1 << 30);
    spline_fileserver::format(volume.clone(), ORIGIN).await.unwrap();
    let lending =
        Arc::new(Lending { volume: volume.clone(), epoch: 1.into(), banned: Mutex::default() });
    (Server::open_through(lending.clone(), volume, ORIGIN), lending)
}

#[tokio::test]
async fn a_mount_hears_of_a_ban_and_maps_nothing_that_the_banned_have_logged() {
    let (server, lending) = start().await;
    let mut mount = server.mount(1).await;
    let ino = mount.create("a").await;
    *lending.banned.lock() = vec![7];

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
    let (server, lending) = start().await;
    let before = lending.epoch();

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

    assert_eq!(lending.epoch().get(), before.get() + 1);
}
