//! The steps of runs with erasure coding: switches, and the loss of several disks.
//!
//! The losses need a cluster of one copyset, with two disks to spare.

use super::calls::Calls;
use super::disasters::{Member, shuffled};
use super::servers::Servers;
use super::snapshots::Snapshots;
use super::volumes::Volumes;
use crate::plan::{any, chance, up_to};
use crate::sectors::SECTORS;
use crate::{coverage, trace};
use anyhow::{Context, ensure};
use spline_admin::cluster::Copyset;
use spline_admin::volumes::Filter;
use spline_types::PoolName;
use spline_types::coding::{CODE, DATA_FRAGMENTS, SHARDS};
use std::time::Duration;
use tokio::time::sleep;

const CODE_AFTER_SECONDS: u64 = 1;
/// Long enough to fill all coded blocks back, or to code again.
const PAUSE_MAX: Duration = Duration::from_secs(8);

/// Returns when all copysets have shards.
pub(super) async fn turn_on(calls: &Calls) {
    resume(calls).await;
    let have_shards = async || {
        let copysets = calls.mds.status().await?.copysets;
        ensure!(copysets.iter().all(|it| it.shards.len() == SHARDS), "{copysets:?}");
        Ok(())
    };
    calls.persist("see shards", have_shards).await;
}

/// A pool in which a drain or a loss has left too few disks refuses for a while.
async fn resume(calls: &Calls) {
    let (pool, after) = (PoolName::default(), Some(CODE_AFTER_SECONDS));
    let set = async || calls.mds.set_pool_code(&pool, CODE, after, true).await;
    calls.persist("turn coding on", set).await;
}

/// Turns coding off for a while.
pub(super) async fn switch(calls: &Calls) -> bool {
    let mds = &calls.mds;
    if chance(0.5) {
        trace::event("STEP turn coding off");
        let is_off = mds.set_pool_code(&PoolName::default(), "off", None, false).await.is_ok();
        sleep(up_to(PAUSE_MAX)).await;
        resume(calls).await;
        return is_off;
    }

    let Some(volume) = any(mds.list(&Filter::default()).await.unwrap_or_default()) else {
        return false;
    };
    trace::event(format_args!("STEP switch the coding of {}", volume.name));
    let name = volume.name.parse().expect("a valid name");
    mds.keep_replicated(&name, !volume.stays_replicated).await.is_ok()
}

/// The only copyset, and its members and the other disks in a random order, if all is well and some
/// data is coded.
async fn survey(
    calls: &Calls,
    servers: &Servers,
) -> anyhow::Result<(Copyset, Vec<Member>, Vec<Member>)> {
    ensure!(calls.mds.pools().await?.iter().any(|pool| pool.coded_bytes > 0));
    let status = servers.healthy().await?;
    let copyset = status.copysets.first().context("no copyset")?.clone();
    let all = shuffled(calls, &status);
    ensure!(all.len() == calls.cluster.plan.chunkservers);
    let (members, others) = all.into_iter().partition(|it| copyset.members.contains(&it.id));
    Ok((copyset, members, others))
}

/// So many disks with shards, of which at most one is a member.
fn holders(
    copyset: &Copyset,
    mut members: Vec<Member>,
    others: Vec<Member>,
    count: usize,
) -> Vec<Member> {
    members.truncate(chance(0.5).into());
    let all = members.into_iter().chain(others);
    all.filter(|it| copyset.shards.contains(&it.id)).take(count).collect()
}

async fn destroy(servers: &Servers, disks: &[Member]) {
    for disk in disks {
        trace::event(format_args!(
            "FAULT {} loses the disk of chunkserver {}",
            disk.node.name, disk.id
        ));
        disk.stop();
    }
    for disk in disks {
        servers.give_up(disk.id).await;
    }
}

async fn replace(servers: &Servers, disks: &[Member]) {
    sleep(up_to(PAUSE_MAX)).await;
    for disk in disks {
        disk.empty_disk();
        disk.node.release();
    }
    servers.wait_until_healthy().await;
}

/// Guests must notice nothing.
pub(super) async fn lose_two_disks(calls: &Calls, servers: &Servers) -> bool {
    let Ok((copyset, members, others)) = survey(calls, servers).await else { return false };
    let lost = holders(&copyset, members, others, SHARDS - DATA_FRAGMENTS);
    destroy(servers, &lost).await;
    replace(servers, &lost).await;
    true
}

/// Loses three shards, or the two members that have coded while the third was away. That one's log
/// may name older stripes (`named_is_kept`). Volumes that are not intact are read, and deleted.
pub(super) async fn lose_shards(
    calls: &Calls,
    servers: &Servers,
    volumes: &mut Volumes,
    snapshots: &mut Snapshots,
) -> bool {
    // The model forgets all snapshots, because a salvage changes those of a volume that is not
    // intact.
    for volume in Vec::from_iter(volumes.all()) {
        snapshots.forget(&volume).await;
    }
    volumes.wait_until_opened().await;
    let Ok((copyset, mut members, others)) = survey(calls, servers).await else { return false };

    // Coding pauses while a shard is down, so the member that lags must hold no shard.
    let laggard = members.iter().position(|it| !copyset.shards.contains(&it.id));
    let laggard = laggard.filter(|_| chance(0.7)).map(|at| members.remove(at));
    let lost = match &laggard {
        Some(laggard) => {
            trace::event(format_args!("FAULT {} lags", laggard.node.name));
            laggard.stop();
            sleep(PAUSE_MAX / 2 + up_to(PAUSE_MAX)).await;
            coverage::add("check.salvage_from_laggard", 1);
            members
        }
        None => holders(&copyset, members, others, SHARDS - DATA_FRAGMENTS + 1),
    };
    destroy(servers, &lost).await;
    laggard.iter().for_each(|it| it.node.release());

    let (running, ids) = (volumes.expect_losses(), Vec::from_iter(lost.iter().map(|it| it.id)));
    calls.cluster.has_lost_stripes.set(laggard.is_none());
    calls.persist("salvage", async || calls.mds.salvage(&ids, true).await).await;
    volumes.take_verdicts(&running).await;
    replace(servers, &lost).await;

    for volume in Vec::from_iter(volumes.all().filter(|it| it.has_lost(&(0..SECTORS)))) {
        volumes.delete(&volume).await;
    }
    calls.cluster.has_lost_stripes.set(false);
    volumes.create().await;
    true
}
