//! The scenario with three large disks and one or two small ones, in which a large one leaves.

use super::{Filler, Space};
use crate::cluster::{Node, Role};
use crate::operator::servers::Servers;
use crate::ownership::SMALL_CAPACITY;
use crate::plan::chance;
use crate::{coverage, trace};
use anyhow::ensure;
use spline_admin::disks::DiskAction;
use std::time::Duration;
use tokio::time::sleep;

/// In percent of a small disk. A drain may put all that on one.
const FITTING_PERCENT: u64 = 75;
/// A replica may also take half of a disk's spare, which makes 125 %.
const EXCESSIVE_PERCENT: u64 = 135;
/// What stays of that.
const KEPT_PERCENT: u64 = 40;
/// A guest takes so many new slots while replicas move or wait, with this pause.
const NEW_SLOTS: u64 = 8;
const PAUSE: Duration = Duration::from_millis(500);

pub(super) async fn run(space: &Space, servers: &Servers, begin_faults: impl FnOnce()) {
    let filler = if space.plan.lacks_room {
        lose_without_room(space, servers, begin_faults).await
    } else {
        leave_with_room(space, servers, begin_faults).await
    };

    space.calls.until_calm().await;
    let has_left = see_without_replicas(space, servers, servers.victim());
    space.calls.within_limit("catches_up", "move the replicas to other disks", has_left).await;
    filler.close().await;
}

/// Any disk can hold all data, so no rebuild, drain or balancing explains a refusal.
async fn leave_with_room(space: &Space, servers: &Servers, begin_faults: impl FnOnce()) -> Filler {
    let filler = space.fill_to(FITTING_PERCENT).await;
    if chance(0.5) {
        lose_victim(space, servers, begin_faults).await;
    } else {
        begin_faults();
        let drain = space.mark(servers.victim(), DiskAction::Drain);
        space.calls.within_limit("catches_up", "begin a drain that fits", drain).await;
        coverage::add("check.drain_to_small_disk", 1);
    }
    keep_writing(space, &filler).await;
    filler
}

/// The only copyset lies on the large disks, and fits on a small one only after a deletion.
async fn lose_without_room(
    space: &Space,
    servers: &Servers,
    begin_faults: impl FnOnce(),
) -> Filler {
    let (calls, cluster) = (&space.calls, &space.calls.cluster);
    let disks = cluster.with_role(Role::Chunkserver);
    let small = Vec::from_iter(disks.filter(|node| cluster.capacity_of(node) == SMALL_CAPACITY));
    for node in &small {
        space.mark(node, DiskAction::Drain).await;
    }
    for node in &small {
        see_without_replicas(space, servers, node).await;
    }

    let filler = space.fill_to(KEPT_PERCENT).await;
    let ballast = space.fill_to(EXCESSIVE_PERCENT).await;
    // The metadata server learns the size from heartbeats.
    sleep(4 * PAUSE).await;
    for node in &small {
        space.mark(node, DiskAction::Keep).await;
    }
    lose_victim(space, servers, begin_faults).await;
    keep_writing(space, &filler).await;

    space.calls.until_calm().await;
    let says_so = async || {
        let warnings = calls.mds.status().await?.warnings;
        ensure!(warnings.iter().any(|it| it.kind.as_str() == "no_room"), "{warnings:?}");
        Ok(())
    };
    let is_told = calls.persist("see the warning no_room", says_so);
    space.calls.within_limit("catches_up", "learn that the rebuild has no room", is_told).await;
    coverage::add("check.no_room", 1);

    keep_writing(space, &filler).await;
    space.delete(ballast).await;
    filler
}

/// Its disk never returns.
async fn lose_victim(space: &Space, servers: &Servers, begin_faults: impl FnOnce()) {
    let outage = servers.stop_victim().await;
    begin_faults();
    space.calls.within_limit("catches_up", "give a disk up", servers.give_up(outage.id)).await;
}

/// Allows no refusal, even if users own more than a small disk holds.
async fn keep_writing(space: &Space, filler: &Filler) {
    for _ in 0..NEW_SLOTS {
        sleep(PAUSE).await;
        if !filler.grow(1).await {
            let (name, state) = (&filler.name, space.ownership().describe());
            let text = format!("no space for {name}, although its replicas have room{state}");
            trace::violation("background_never_fills", text);
        }
    }
}

/// Waits until all copysets are healthy without this disk.
async fn see_without_replicas(space: &Space, servers: &Servers, node: &Node) {
    let address = node.address().to_string();
    let has_none = async || {
        let status = servers.healthy().await?;
        for disk in status.chunkservers.iter().filter(|disk| disk.address == address) {
            let held = status.copysets.iter().find(|it| it.members.contains(&disk.id));
            ensure!(held.is_none(), "{held:?} {:?}", status.warnings);
        }
        Ok(())
    };
    space.calls.persist(&format!("see {} without replicas", node.name), has_none).await;
}
