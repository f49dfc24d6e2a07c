//! The reads that a mount makes at the chunkservers, under an epoch that it has borrowed.

use anyhow::{Context, ensure};
use bytes::Bytes;
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use spline_client::{ClientConfig, ClusterClient, LentVolume, SessionOptions};
use spline_harness::{Cluster, ensure_contains};
use spline_types::limits::CHUNK_BYTES;
use spline_types::{ByteRange, Fault};
use std::time::Duration;

const BLOCK: u64 = 4096;
/// Only a failing test waits this long.
const PATIENCE: Duration = Duration::from_secs(60);

#[test]
fn reads_take_the_fast_path_and_end_with_their_epoch() -> anyhow::Result<()> {
    let cluster = Cluster::start()?;
    cluster.spline(&["volume", "create", "lent", "1G"])?;
    let name = "lent".parse().map_err(anyhow::Error::msg)?;
    let config =
        ClientConfig { mds: vec![cluster.mds_address().to_string()], ..ClientConfig::default() };

    // The last block of one chunk and the first of the next.
    let start = u64::from(CHUNK_BYTES) - BLOCK;
    let data = Bytes::from([[1; BLOCK as usize], [2; BLOCK as usize]].concat());
    let both = ByteRange::new(start, 2 * BLOCK).context("a range")?;
    let first = ByteRange::new(start, BLOCK).context("a range")?;

    tokio::runtime::Runtime::new()?.block_on(async {
        let server = ClusterClient::new(config.clone(), &mut Registry::default());
        let old = server.open_writer(&name, "server").await?;
        old.write(start, data.clone()).await?;

        let mut counters = Registry::default();
        let id = server.cluster_id().context("the cluster has an id")?;
        let mount = LentVolume::new(ClusterClient::new(config, &mut counters), &id, old.volume());
        let page = || {
            let mut page = String::new();
            encode(&mut page, &counters).map(|()| page)
        };

        // The first reads make the connections.
        let has_fast_read = async {
            while page()?.contains("fast_reads_total 0\n") {
                ensure!(mount.read(old.epoch(), both).await? == data);
            }
            Ok(())
        };
        tokio::time::timeout(PATIENCE, has_fast_read).await.context("no fast read")??;
        ensure_contains(&page()?, "fast_reads_total ")?;

        let new = old.successor(&name, "server", SessionOptions::default()).await?;
        new.fence_off_older().await?;
        new.write(start, data.slice(BLOCK as usize..)).await?;
        ensure!(mount.read(new.epoch(), first).await? == data[BLOCK as usize..]);
        ensure!(mount.read(old.epoch(), first).await == Err(Fault::Fenced));
        Ok(())
    })
}
