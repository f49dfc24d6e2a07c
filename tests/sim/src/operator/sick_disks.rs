//! The steps and the endings of runs with sick disks, and the checks of `repair_never_loses`,
//! `one_bad_block_is_one` and `healthy_is_readable`.

use super::calls::Calls;
use super::disasters::{Member, shuffled};
use super::servers::Servers;
use super::volumes::Volumes;
use crate::cluster::{Node, Role, files};
use crate::faults::{Fault, on_disk};
use crate::guest::Order;
use crate::plan::{Ending, SickDisks, Spread, any, chance, one_of, up_to};
use crate::sick_disks::{self, DESTROYED_POSITION};
use crate::volume::{HEALTHY_IS_READABLE, ONE_BAD_BLOCK_IS_ONE, REPAIR_NEVER_LOSES};
use crate::{coverage, sectors, trace};
use anyhow::ensure;
use spline_admin::disks::DiskAction;
use spline_admin::states::VolumeHealth;
use spline_types::Level;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// A loss is left out if the replicas have not caught up within this time.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(10);
/// Data is coded within this time after its last change, and heartbeats have told of a change.
const SETTLING_TIME: Duration = Duration::from_secs(3);

/// Lets guests write blocks with old checksums, and raises the level before the disks get sick.
pub(super) async fn leave_old_level(calls: &Calls, servers: &Servers) {
    let plan = &calls.cluster.plan;
    if plan.sick_disks.is_some() && plan.level < Level::newest().get() {
        sleep(SETTLING_TIME).await;
        servers.raise_level().await;
        sleep(SETTLING_TIME).await;
    }
}

/// Loses a disk or damages its log, once in a run. Other faults pause meanwhile, because the only
/// sound copy of a block may be on that disk until all replicas have caught up.
pub(super) async fn lose_disk_once(calls: &Calls, servers: &Servers) -> bool {
    let cluster = &calls.cluster;
    // At the start there is no damage yet.
    sleep(cluster.plan.duration / 3).await;
    if servers.has_lost_disk() || cluster.calm_since.get().is_some() {
        return false;
    }

    cluster.are_faults_paused.set(true);
    calls.until("pause the faults", || cluster.faults_under_way.get() == 0).await;
    let is_lost = lose_disk(calls, servers).await;
    cluster.are_faults_paused.set(false);
    is_lost
}

async fn lose_disk(calls: &Calls, servers: &Servers) -> bool {
    let Some(disks) = caught_up(calls, servers).await else { return false };
    let is_sick = |it: &&Member| sick_disks::is_sick(&calls.cluster, &it.node);
    let Some(lost) = disks.iter().find(is_sick) else { return false };

    if chance(0.6) {
        trace::event(format_args!("FAULT {} loses its disk", lost.node.name));
        lost.empty_disk();
    } else if !lose_log(calls, &lost.node).await {
        return false;
    }
    servers.give_up(lost.id).await;
    true
}

/// Damages the log, and restarts its server. Returns whether that has set its directory aside.
async fn lose_log(calls: &Calls, node: &Node) -> bool {
    let fault = one_of(&[Fault::BadSector, Fault::BitRot, Fault::LostWrite]);
    let set_aside = || on_disk(node, |disk| disk.files_with(files::QUARANTINE).len());
    let before = set_aside();
    trace::event(format_args!("FAULT {fault:?} in the log of {}", node.name));
    if !sick_disks::damage_log(node, fault, sleep(SETTLING_TIME / 2)).await {
        return false;
    }

    restart(calls, node).await;
    set_aside() > before
}

async fn restart(calls: &Calls, node: &Node) {
    node.kill();
    let starts = node.starts();
    let start = calls.until("start", || node.starts() > starts);
    calls.within_limit(ONE_BAD_BLOCK_IS_ONE, &format!("restart {}", node.name), start).await;
}

/// All disks in a random order, as soon as each replica has applied all that any log has now.
async fn caught_up(calls: &Calls, servers: &Servers) -> Option<Vec<Member>> {
    let nodes = || calls.cluster.with_role(Role::Chunkserver);
    let wait = async {
        calls.until("see all servers run", || nodes().all(|it| it.replicas().is_some())).await;
        sleep(calls.cluster.plan.step_pause_max / 2).await;
        let mut ends = BTreeMap::new();
        for (copyset, status) in nodes().filter_map(|node| node.replicas()).flatten() {
            let end: &mut u64 = ends.entry(copyset).or_default();
            *end = status.last_log.map_or(0, |position| position.index).max(*end);
        }

        let have_applied = async || {
            let status = servers.healthy().await?;
            let disks = shuffled(calls, &status);
            ensure!(disks.len() == calls.cluster.plan.chunkservers, "a disk is down");
            for copyset in &status.copysets {
                for member in disks.iter().filter(|disk| copyset.members.contains(&disk.id)) {
                    let replicas = member.node.replicas().unwrap_or_default();
                    let applied = replicas.get(&copyset.id).and_then(|status| status.applied);
                    let end = ends.get(&copyset.id).copied();
                    ensure!(applied.map(|position| position.index) >= end, "{} lags", member.id);
                }
            }
            Ok(disks)
        };
        calls.persist("see all replicas catch up", have_applied).await
    };
    timeout(CATCH_UP_LIMIT, wait).await.ok()
}

/// Runs after the last fault.
pub(super) async fn end(calls: &Calls, servers: &Servers, volumes: &mut Volumes, sick: SickDisks) {
    let heal = servers.wait_until_healthy();
    calls.within_limit(ONE_BAD_BLOCK_IS_ONE, "heal beside the damage", heal).await;
    volumes.replace_lost_guests();

    let has_happened = match sick.ending {
        Ending::Checks => true,
        Ending::Drain => {
            damage_at_rest(calls, volumes).await;
            drain(calls).await;
            true
        }
        Ending::LostDisk => {
            if chance(0.7) {
                damage_at_rest(calls, volumes).await;
            }
            lose_disk(calls, servers).await
        }
        Ending::LostDiskAndLaggard => lose_disk_beside_laggard(calls, servers).await,
        Ending::LostBlocks => lose_blocks(calls, servers, volumes).await,
        Ending::StaleReplica => make_replica_stale(calls, servers, volumes, sick.spread).await,
    };
    coverage::add(&sick.ending.counter(), has_happened.into());

    let heal = servers.wait_until_healthy();
    calls.within_limit(ONE_BAD_BLOCK_IS_ONE, "rebuild beside the damage", heal).await;
}

fn damage_all(calls: &Calls) {
    trace::event("FAULT all sick disks get more damage");
    for node in calls.cluster.with_role(Role::Chunkserver) {
        sick_disks::damage_pages(&calls.cluster, node, one_of(&[Fault::BadSector, Fault::BitRot]));
    }
}

/// Leaves damage that no guest reads or overwrites.
async fn damage_at_rest(calls: &Calls, volumes: &Volumes) {
    volumes.end_all(Order::Close).await;
    sleep(SETTLING_TIME).await;
    damage_all(calls);
}

/// Empties a disk that is in use, and then keeps it.
async fn drain(calls: &Calls) {
    let in_use = async || {
        let copysets = calls.mds.status().await?.copysets;
        let disks = copysets.into_iter().flat_map(|it| [it.members, it.shards].concat());
        anyhow::Ok(BTreeSet::from_iter(disks))
    };
    let id = any(calls.persist("list the disks", in_use).await).expect("there are replicas");
    let name = id.to_string();

    let work = async {
        let begin = async || calls.mds.mark_disks(DiskAction::Drain, &name).await;
        calls.persist(&format!("drain {id}"), begin).await;
        let is_empty = async || {
            ensure!(!in_use().await?.contains(&id), "{:?}", calls.mds.status().await?.warnings);
            Ok(())
        };
        calls.persist(&format!("see {id} empty"), is_empty).await;
    };
    calls.within_limit(ONE_BAD_BLOCK_IS_ONE, "drain beside the damage", work).await;

    // The old replicas and shards are deleted meanwhile.
    sleep(SETTLING_TIME).await;
    let keep = async || calls.mds.mark_disks(DiskAction::Keep, &name).await;
    calls.persist(&format!("keep {id}"), keep).await;
}

/// The laggard needs a transfer from a replica whose damaged blocks it alone has sound.
async fn lose_disk_beside_laggard(calls: &Calls, servers: &Servers) -> bool {
    damage_all(calls);
    let Some(mut disks) = caught_up(calls, servers).await else { return false };
    // Guests read from a leader, which would repair its damage in time.
    disks.sort_by_key(|disk| disk.node.leads());
    let [laggard, .., lost] = &disks[..] else { return false };

    trace::event(format_args!("FAULT {} lags", laggard.node.name));
    laggard.stop();
    sleep(SETTLING_TIME + up_to(SETTLING_TIME)).await;
    trace::event(format_args!("FAULT {} loses its disk", lost.node.name));
    lost.stop();
    lost.empty_disk();
    laggard.node.release();

    sleep(up_to(2 * SETTLING_TIME)).await;
    lost.node.release();
    servers.give_up(lost.id).await;
    true
}

/// Only the destroyed blocks may fail, the status must say so, and overwriting them ends it.
async fn lose_blocks(calls: &Calls, servers: &Servers, volumes: &mut Volumes) -> bool {
    let cluster = &calls.cluster;
    let rewrite = Order::Rewrite { position: Some(DESTROYED_POSITION) };
    volumes.end_all(rewrite).await;
    sleep(SETTLING_TIME).await;

    // Nothing tells which block an encrypted page has.
    let (destroyed, spared): (BTreeSet<_>, BTreeSet<_>) =
        sectors::blocks_at(DESTROYED_POSITION).partition(|_| cluster.plan.encrypts || chance(0.6));
    trace::event(format_args!("FAULT all copies of the blocks {destroyed:?} are destroyed"));
    volumes.all().for_each(|volume| volume.destroy(&destroyed));
    sick_disks::destroy(cluster, &spared);

    let is_known = chance(0.5);
    if is_known {
        cluster.unreadable_breaks.set(ONE_BAD_BLOCK_IS_ONE);
        calls.within_limit(ONE_BAD_BLOCK_IS_ONE, "scrub lost blocks", servers.scrub()).await;
        read_and_check_health(calls, volumes).await;
    }

    cluster.unreadable_breaks.set(REPAIR_NEVER_LOSES);
    if chance(0.5) {
        volumes.replace_lost_guests();
    }
    drain(calls).await;
    if !is_known {
        calls.within_limit(ONE_BAD_BLOCK_IS_ONE, "scrub lost blocks", servers.scrub()).await;
    }
    read_and_check_health(calls, volumes).await;

    cluster.unreadable_breaks.set(ONE_BAD_BLOCK_IS_ONE);
    volumes.reopen_and_end_all(rewrite).await;
    let heal = async {
        servers.compare_replicas().await;
        for volume in volumes.all() {
            let is_healthy = async || {
                let health = calls.mds.get(&volume.name).await?.health;
                ensure!(health == VolumeHealth::Healthy, "it is {health}");
                Ok(())
            };
            calls.persist(&format!("see {} healthy", volume.name), is_healthy).await;
        }
    };
    calls.within_limit(ONE_BAD_BLOCK_IS_ONE, "end the damage by overwriting it", heal).await;
    true
}

/// After a scrub, a volume of which a read fails must not be called healthy.
async fn read_and_check_health(calls: &Calls, volumes: &mut Volumes) {
    // The reads of a guest that still runs may be followed by its overwrites.
    volumes.end_all(Order::Close).await;
    volumes.all().for_each(|volume| volume.has_failed_read.set(false));
    volumes.reopen_and_end_all(Order::Close).await;

    for volume in volumes.all().filter(|volume| volume.has_failed_read.get()) {
        let is_unhealthy = async || {
            let health = calls.mds.get(&volume.name).await?.health;
            ensure!(health != VolumeHealth::Healthy, "it is healthy, although reads fail");
            Ok(())
        };
        let what = format!("see the damage of {}", volume.name);
        let see = calls.persist(&what, is_unhealthy);
        calls.within_limit(HEALTHY_IS_READABLE, "report lost blocks", see).await;
        coverage::add("check.lost_block_is_reported", 1);
    }
}

/// No read can notice the old blocks, so the guests rest until a scrub has repaired them.
async fn make_replica_stale(
    calls: &Calls,
    servers: &Servers,
    volumes: &mut Volumes,
    spread: Spread,
) -> bool {
    let rewrite = Order::Rewrite { position: None };
    volumes.reopen_and_end_all(rewrite).await;
    servers.compare_replicas().await;
    let any_disk = || any(calls.cluster.with_role(Role::Chunkserver)).expect("there are three");
    let node = if spread == Spread::AllDisks { any_disk() } else { servers.victim() };

    sleep(SETTLING_TIME).await;
    let undo = sick_disks::remember_pool(node);
    volumes.reopen_and_end_all(rewrite).await;
    sleep(SETTLING_TIME).await;

    trace::event(format_args!("FAULT {} has lost writes with their checksums", node.name));
    node.kill();
    undo();
    restart(calls, node).await;
    servers.wait_until_healthy().await;
    let repair = servers.compare_replicas();
    calls.within_limit("replicas_identical", "repair a stale replica", repair).await;
    true
}
