//! Power cuts while the fragments of one shard are put, replaced and deleted.

use super::{CUTS_OF_A_RUN, Cut, Version, allowed, cuts};
use crate::device::Device;
use crate::replica::COPYSET;
use crate::server::{io_thread, open_disk};
use crate::{alone, runtime, seeded, until};
use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use spline_chunkserver::shards::messages::{
    ShardOp, ShardRequest, decode_fragments, encode_fragments,
};
use spline_chunkserver::shards::shard_store::{DIRECTORY, ShardStore};
use spline_chunkserver::store::Disk;
use spline_chunkserver::store::slab::SLOT_BYTES;
use spline_chunkserver::store::slabs::Demand;
use spline_chunkserver::store::stripe::{FragmentId, StripeId};
use spline_disk::IoThread;
use spline_types::coding::{CodingOrders, ShardAssignment};
use spline_types::limits::CHUNK_BLOCK_BYTES;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

const NUMBER: u32 = 1;
/// So few that most puts replace a fragment.
const STRIPES: u64 = 6;
/// More than one write takes.
const SLOTS_MAX: u64 = 12;
/// Enough to have the index rewritten, and to put more than the slabs hold.
const CHANGES: usize = 180;
const BLOCK: usize = CHUNK_BLOCK_BYTES as usize;

type Fragments = BTreeMap<FragmentId, Bytes>;

struct Shard {
    store: Arc<ShardStore>,
    disk: Arc<Disk>,
    _io: IoThread,
}

impl Shard {
    /// Starts as a chunkserver does, and makes the shard if it is not there.
    async fn open(dir: &Path) -> Self {
        let io = io_thread();
        let (disk, metrics) = open_disk(dir, io.queue().clone());
        let store = Arc::new(ShardStore::new(dir, Arc::clone(&disk), metrics));
        assert!(store.claim_slots().expect("claims"), "the index can not be read");
        disk.slabs.serve(true);

        store.apply_orders(&orders()).await;
        assert!(store.held().iter().all(|it| !it.is_lost), "the shard is lost");
        Self { store, disk, _io: io }
    }

    async fn call(&self, op: ShardOp, payload: Bytes) -> Vec<u8> {
        let request = ShardRequest { copyset: COPYSET, number: NUMBER, op };
        let answer = self.store.serve(request.clone(), payload).await;
        answer.unwrap_or_else(|fault| panic!("{request:?} has failed: {fault}")).concat()
    }

    /// Whether it has exactly these fragments, and no other slots are in use.
    async fn has(&self, fragments: &Fragments) -> bool {
        let ids = decode_fragments(&self.call(ShardOp::List, Bytes::new()).await).expect("a list");
        let bytes: usize = fragments.values().map(Bytes::len).sum();
        if !ids.iter().eq(fragments.keys()) || self.disk.slabs.usage().used != bytes as u64 {
            return false;
        }
        for (id, data) in fragments {
            let read = ShardOp::Read(*id, 0..(data.len() / BLOCK) as u32);
            if self.call(read, Bytes::new()).await != *data {
                return false;
            }
        }
        true
    }

    /// Makes a random change, also to `fragments`. Returns the bytes that it has put.
    async fn change(&self, fragments: &mut Fragments, rng: &mut StdRng) -> u64 {
        let ids = [(); 2].map(|()| StripeId(rng.random_range(0..STRIPES)));
        let ids = ids.map(|stripe| FragmentId { stripe, index: 0 });
        if rng.random_ratio(1, 4) {
            fragments.retain(|id, _| !ids.contains(id));
            self.call(ShardOp::Delete, encode_fragments(BTreeSet::from(ids))).await;
            return 0;
        }

        let bytes = rng.random_range(1..=SLOTS_MAX) * SLOT_BYTES;
        let block = |_| rng.random::<[u8; 8]>().repeat(BLOCK / 8);
        let data = Bytes::from(Vec::from_iter((0..bytes as usize / BLOCK).map(block)).concat());
        fragments.insert(ids[0], data.clone());
        self.call(ShardOp::Put(ids[0], Demand::Recoding), data).await;
        bytes
    }
}

impl Drop for Shard {
    fn drop(&mut self) {
        self.disk.slabs.stop();
    }
}

/// Each run begins on what a cut of the run before has left, such as a torn record.
#[test]
fn a_shard_keeps_what_it_has_acknowledged() {
    let (_alone, mut rng) = (alone(), seeded());
    let (device, empty) = Device::new();
    let (mut next, mut number) = ((empty, Fragments::new()), 0);
    while number < cuts() {
        let (image, fragments) = next.clone();
        let ((versions, rewrite), mut recording) =
            device.run(image, |dir| runtime().block_on(run(&device, dir, fragments, &mut rng)));

        // Random points would seldom hit the rewrite of the index.
        let mut points = recording.points(CUTS_OF_A_RUN, &mut rng);
        points.extend(rewrite);
        points.sort_unstable();
        let goes_on = points[rng.random_range(0..points.len())];
        for point in points {
            number += 1;
            let _cut = Cut { number, point };
            let image = recording.cut(point, &mut rng);
            let recover = |dir: &Path| runtime().block_on(recover(dir, &versions, point));
            let (found, _) = device.run(image.clone(), recover);
            if point == goes_on {
                next = (image, found);
            }
        }
    }
    println!("cuts={number}");
}

#[test]
fn the_slots_of_a_failed_put_come_back_without_a_further_change() {
    let (_alone, (device, empty)) = (alone(), Device::new());
    let check = async |dir: &Path| {
        let shard = Shard::open(dir).await;
        until("free slots", async || shard.disk.slabs.usage().free > 0).await;
        std::fs::remove_file(dir.join(DIRECTORY).join(format!("{COPYSET}.{NUMBER}"))).expect("is");

        let op = ShardOp::Put(FragmentId { stripe: StripeId(1), index: 0 }, Demand::Recoding);
        let request = ShardRequest { copyset: COPYSET, number: NUMBER, op };
        assert!(shard.store.serve(request, vec![1; SLOT_BYTES as usize].into()).await.is_err());
        assert_eq!(shard.disk.slabs.usage().used, SLOT_BYTES, "the index may name the slot");

        shard.store.apply_orders(&orders()).await;
        until("a free slot", async || shard.has(&Fragments::new()).await).await;
    };
    device.run(empty, |dir| runtime().block_on(check(dir)));
}

fn orders() -> CodingOrders {
    let own = ShardAssignment { copyset: COPYSET, number: NUMBER, joins: true, members: vec![] };
    CodingOrders { shards: vec![own], ..CodingOrders::default() }
}

/// Returns the versions, and the points of a change that has rewritten the index.
async fn run(
    device: &Device,
    dir: &Path,
    mut fragments: Fragments,
    rng: &mut StdRng,
) -> (Vec<Version<Fragments>>, Range<usize>) {
    let shard = Shard::open(dir).await;
    until("free slots", async || shard.disk.slabs.usage().free > 0).await;
    let index = dir.join(DIRECTORY).join(format!("{COPYSET}.{NUMBER}"));
    let index_bytes = || index.metadata().expect("is there").len();

    let mut versions = vec![Version { content: fragments.clone(), sent: 0, acknowledged: 0 }];
    let (mut put_bytes, mut rewrite) = (0, None);
    for _ in 0..CHANGES {
        let (sent, before) = (device.now(), index_bytes());
        put_bytes += shard.change(&mut fragments, rng).await;
        let acknowledged = device.now();
        versions.push(Version { content: fragments.clone(), sent, acknowledged });
        if index_bytes() < before {
            rewrite = Some(sent..acknowledged + 1);
        }
    }

    assert!(shard.has(&fragments).await, "wrong fragments or leaked slots without a cut");
    let usage = shard.disk.slabs.usage();
    assert!(put_bytes > usage.used + usage.free, "perhaps no slot was used again");
    (versions, rewrite.expect("the index was rewritten"))
}

/// Returns the version that the shard has.
async fn recover(dir: &Path, versions: &[Version<Fragments>], point: usize) -> Fragments {
    let (shard, (least, most)) = (Shard::open(dir).await, allowed(versions, point));
    for version in &versions[least..=most] {
        if shard.has(&version.content).await {
            return version.content.clone();
        }
    }
    panic!("wrong fragments or leaked slots: allowed={least}..={most}");
}
