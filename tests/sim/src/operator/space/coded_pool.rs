//! The scenarios of a pool that codes.

use super::{Filler, Space};
use crate::operator::servers::Servers;
use crate::ownership::share;
use crate::plan::{chance, draw};
use crate::{coverage, trace};
use anyhow::ensure;
use spline_chunkserver::store::slab::SLOT_BYTES;
use std::time::Duration;

/// More than fits on a disk with a replica of all.
const PERCENT_OF_VOLUME: u64 = 110;
/// More than a full pool lends before it codes again.
const OVERWRITES: usize = 40;
/// Until the status shows a follower that the last writes have left behind.
const REPORT_TIME: Duration = Duration::from_secs(2);

/// Overwrites of a full pool may wait, but none is refused.
pub(super) async fn fill(space: &Space, servers: &Servers, begin_faults: impl FnOnce()) {
    let filler = space.fill_to(0).await;
    begin_faults();
    filler.take_all_space().await;

    let overwrites = async {
        if !filler.overwrite(OVERWRITES).await {
            let state = space.ownership().describe();
            trace::violation("availability", format!("a full pool refuses an overwrite{state}"));
        }
    };
    space.calls.within_limit("availability", "overwrite a full pool", overwrites).await;
    coverage::add("check.overwrite_when_full", 1);

    if chance(0.3) {
        replace_disk(space, servers).await;
    }
    filler.discard(0..draw(1..filler.end())).await;
    filler.check().await;
    space.delete(filler).await;
}

/// Stripes with many rows are shared with a snapshot, coded again, and rebuilt.
pub(super) async fn use_volume(space: &Space, servers: &Servers, begin_faults: impl FnOnce()) {
    let filler = space.fill_to(0).await;
    filler.write_until_accepted(0..share(PERCENT_OF_VOLUME)).await;
    see_coded(space, &filler).await;
    begin_faults();

    if chance(0.5) {
        let snapshot = filler.cut().await;
        filler.check_copy(&snapshot, "coding_is_invisible").await;
    }
    let hole = draw(0..filler.end());
    filler.discard(hole..draw(hole + 1..=filler.end())).await;
    filler.write(0..draw(1..share(PERCENT_OF_VOLUME) / 4), draw(0..2)).await;

    replace_disk(space, servers).await;
    filler.check().await;
    space.delete(filler).await;
}

async fn see_coded(space: &Space, filler: &Filler) {
    let is_coded = async || {
        let disks = space.calls.mds.status().await?.chunkservers;
        let used = disks.iter().map(|disk| disk.used_bytes / SLOT_BYTES).sum::<u64>();
        ensure!(used < 2 * filler.slots(), "all disks use {used} slots");
        Ok(())
    };
    space.calls.persist("see it coded (space_comes_back)", is_coded).await;
}

async fn replace_disk(space: &Space, servers: &Servers) {
    // A follower that lags now would be a second loss, and may have no room to catch up.
    tokio::time::sleep(REPORT_TIME).await;
    let outage =
        space.calls.within_limit("stripes_heal", "stop a disk", servers.stop_victim()).await;
    servers.replace(outage).await;
    space.calls.within_limit("stripes_heal", "rebuild", servers.wait_until_healthy()).await;
}
