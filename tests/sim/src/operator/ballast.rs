//! A volume that takes all space of a small cluster, so that guests run out of it.

use super::calls::Calls;
use super::volumes::Volumes;
use crate::cluster::Role;
use crate::guest::gateway;
use crate::plan::up_to;
use crate::trace;
use futures_util::{StreamExt, TryStreamExt, stream};
use prometheus_client::registry::Registry;
use spline_chunkserver::store::slab::SLOT_BYTES;
use spline_gateway::{Engine, OpenOptions};
use spline_types::{BlockOp, BlockRequest, ByteRange, Fault, RequestId, VolumeName};
use std::sync::Arc;
use std::time::Duration;

/// Twice what the small cluster holds.
const SLOTS: u64 = 1536;
const BLOCK: &[u8] = &[1; 4096];
const DEPTH: usize = 8;

/// A volume that is served on the simulation's own host, which no fault ends.
pub(super) struct OpenVolume {
    pub(super) engine: Arc<dyn Engine>,
    _gateway: spline_gateway::Cluster,
}

impl OpenVolume {
    pub(super) async fn new(calls: &Calls, name: &VolumeName, gateway_id: &str) -> Self {
        let gateway = gateway(&calls.cluster, gateway_id, &mut Registry::default());
        let open = async || gateway.open(name, OpenOptions::default()).await;
        let engine = calls.persist(&format!("open {name}"), open).await;
        engine.serve();
        Self { engine, _gateway: gateway }
    }
}

/// Writes a new volume until that is refused, and deletes it after a while. Then there must be
/// space again.
pub(super) async fn take_all_space(calls: &Calls, volumes: &Volumes) -> bool {
    calls.cluster.with_role(Role::Chunkserver).for_each(|node| node.has_been_full.set(true));
    with_volume(calls, volumes, async |engine| match write(engine, SLOTS).await {
        Err(Fault::NoSpace) => tokio::time::sleep(up_to(Duration::from_secs(3))).await,
        other => trace::violation("availability", format!("got {other:?}, not NoSpace")),
    })
    .await;

    write_again(calls, volumes).await;
    true
}

/// Waits until a new volume gets space. Guests accept `NoSpace` once a disk has been full, so they
/// would not notice a cluster that stays full.
pub(super) async fn write_again(calls: &Calls, volumes: &Volumes) {
    with_volume(calls, volumes, async |engine| {
        calls.persist("write again", async || write(engine, DEPTH as u64).await).await;
    })
    .await;
}

async fn with_volume(calls: &Calls, volumes: &Volumes, work: impl AsyncFnOnce(&dyn Engine)) {
    let name = volumes.create_empty("ballast", false).await;
    let open = OpenVolume::new(calls, &name, name.as_str()).await;
    work(&*open.engine).await;
    open.engine.close().await;
    calls.persist(&format!("delete {name}"), async || volumes.remove(&name).await).await;
}

/// Takes so many slots, with one block in each.
async fn write(engine: &dyn Engine, slots: u64) -> Result<(), Fault> {
    let write = async |slot| {
        let range = ByteRange::new(slot * SLOT_BYTES, BLOCK.len() as u64).expect("in the volume");
        let request =
            BlockRequest { id: RequestId::new(slot), op: BlockOp::Write, range, fua: false };
        engine.execute(request, BLOCK.into()).await.map(drop)
    };
    stream::iter(1..=slots).map(Ok).try_for_each_concurrent(DEPTH, write).await
}
