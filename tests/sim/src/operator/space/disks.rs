//! The scenarios in which one of three disks returns, dies, is replaced or is the smallest, and the
//! check of `catches_up`.

use super::Space;
use super::neighbours::FullVolume;
use crate::coverage;
use crate::operator::servers::Servers;
use crate::ownership::share;
use crate::plan::{chance, up_to};
use anyhow::ensure;
use spline_admin::disks::DiskAction;
use spline_admin::states::ServerState;
use std::time::Duration;
use tokio::time::sleep;

/// How large a replica may be after it has caught up, in percent of its largest peer. The peers may
/// differ, because each merges slots at its own time.
const SIZE_PERCENT_MAX: u64 = 110;
/// A disk counts as down after 5 s.
const AWAY_MAX: Duration = Duration::from_secs(8);
/// Without a checkpoint of its data, a disk would return nearly empty, and any transfer would fit.
const CHECKPOINT_TIME: Duration = Duration::from_secs(3);
/// A guest takes so many new slots while a disk catches up, with this pause.
const NEW_SLOTS: u64 = 8;
const PAUSE: Duration = Duration::from_millis(500);
/// Each round writes another block of half of these parts, and makes a snapshot.
const PARTS_WITH_HOLES: u64 = 32;
const ROUNDS: u64 = 16;
/// The fill before those rounds.
const PERCENT_BEFORE_ROUNDS: u64 = 45;
/// The fill at which a disk must catch up after all was full.
const PERCENT_AFTER_FULL: u64 = 50;
/// Longer than a run.
const MAINTENANCE_SECONDS: u32 = 600;

/// A disk is away while all data is overwritten. Its old data and the new do not both fit.
pub(super) async fn let_return(space: &Space, servers: &Servers, begin_faults: impl FnOnce()) {
    let filler = space.fill_to(space.plan.percent_at_return).await;
    sleep(CHECKPOINT_TIME).await;
    let outage = servers.stop_victim().await;
    begin_faults();

    filler.write(0..filler.end(), 0).await;
    sleep(up_to(AWAY_MAX)).await;
    outage.end();

    for _ in 0..NEW_SLOTS {
        sleep(PAUSE).await;
        filler.grow(1).await;
    }
    see_caught_up(space, servers).await;
    filler.close().await;
}

/// The last report of a dead disk says that it is full. The others are emptied, and take new data.
pub(super) async fn let_die(space: &Space, servers: &Servers, begin_faults: impl FnOnce()) {
    let full = FullVolume::prepare(space).await;
    begin_faults();
    full.filler.take_all_space().await;

    let outage = space.calls.within_limit("catches_up", "stop a disk", servers.stop_victim()).await;
    if chance(0.5) {
        servers.give_up(outage.id).await;
    }
    full.empty(space).await;

    let filler = space.fill_to(0).await;
    filler.write_until_accepted(0..share(PERCENT_AFTER_FULL)).await;
    servers.replace(outage).await;
    see_caught_up(space, servers).await;
    filler.close().await;
}

/// The leaders have room, so only what they hear of the smallest disk stops the guest. That disk
/// must then apply the deletions, which follow in the log what has filled it.
pub(super) async fn fill_follower(space: &Space, servers: &Servers, begin_faults: impl FnOnce()) {
    let (calls, smallest) = (&space.calls, servers.victim());
    space.mark(smallest, DiskAction::Maintain(MAINTENANCE_SECONDS)).await;
    let leads_nothing = async || {
        let (status, address) = (servers.healthy().await?, smallest.address().to_string());
        let leads = status.chunkservers.iter().any(|it| it.address == address && it.leaders > 0);
        ensure!(!leads, "it still leads");
        Ok(())
    };
    calls.persist("see the smallest disk follow", leads_nothing).await;

    let full = FullVolume::prepare(space).await;
    full.filler.take_all_space().await;
    space.mark(smallest, DiskAction::Keep).await;
    begin_faults();
    full.empty(space).await;

    let filler = space.fill_to(0).await;
    filler.write_until_accepted(0..share(PERCENT_AFTER_FULL)).await;
    see_caught_up(space, servers).await;
    filler.close().await;
}

/// Nothing is overwritten, so the snapshots share all slots. They must do so on a new disk too.
pub(super) async fn replace(space: &Space, servers: &Servers, begin_faults: impl FnOnce()) {
    let ballast = space.fill_to(PERCENT_BEFORE_ROUNDS).await;
    let (filler, half) = (space.fill_to(0).await, PARTS_WITH_HOLES / 2);
    filler.grow(PARTS_WITH_HOLES).await;
    for round in 1..ROUNDS {
        filler.cut().await;
        let first = round % 2 * half;
        filler.write(first..first + half, round.div_ceil(2)).await;
        // Merges join the slots meanwhile.
        sleep(PAUSE).await;
    }

    let outage = servers.stop_victim().await;
    begin_faults();
    servers.replace(outage).await;
    see_caught_up(space, servers).await;
    ballast.close().await;
    filler.close().await;
}

/// Waits until all replicas are whole, and about equal in size. Each disk has all copysets.
async fn see_caught_up(space: &Space, servers: &Servers) {
    let has_caught_up = async || {
        let mut disks = servers.healthy().await?.chunkservers;
        disks.retain(|disk| disk.state == ServerState::Up && disk.copysets > 0);
        let victim = servers.victim().address().to_string();
        let largest = |is_victim: bool| {
            let own = disks.iter().filter(|disk| (disk.address == victim) == is_victim);
            own.map(|disk| disk.used_bytes).max().unwrap_or(0)
        };

        let (own, peer) = (largest(true), largest(false));
        ensure!(disks.len() == space.calls.cluster.plan.chunkservers, "a disk is missing");
        ensure!(100 * own <= SIZE_PERCENT_MAX * peer, "it uses {own} bytes, and a peer {peer}");
        Ok(())
    };

    space.calls.until_calm().await;
    let caught_up = space.calls.persist("see whole replicas of one size", has_caught_up);
    space.calls.within_limit("catches_up", "catch up", caught_up).await;
    coverage::add("check.caught_up", 1);
}
