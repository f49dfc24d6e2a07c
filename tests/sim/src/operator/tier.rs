//! What the operator does with the tier of a file system, and expects of its store.

use super::backups::{STORE, add_store};
use super::calls::Calls;
use crate::cluster::Role;
use crate::kernel::{self, HostId};
use crate::plan::{chance, draw, up_to};
use crate::{coverage, trace};
use anyhow::{Context, ensure};
use spline_admin::tiers::{FileWalk, TierChange, WalkAction};
use spline_types::VolumeName;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Longest wait for an upload or a deletion.
const CHANGE_LIMIT: Duration = Duration::from_secs(4);
const CHANGE_POLL: Duration = Duration::from_millis(1);
const STALL_MAX: Duration = Duration::from_secs(8);
/// Longer than any run.
const STAYS_HOT_FOR: Duration = Duration::from_hours(24);
/// An offset in the first frame of an object.
const FIRST_FRAME: u64 = 8;

/// Everything is cold at once.
pub(super) async fn turn_on(calls: &Calls, name: &VolumeName) {
    add_store(calls).await;
    let (store, keep) = (Some(STORE.into()), Some(calls.cluster.plan.tier_keep));
    let change = TierChange { store, after: Some(Duration::ZERO), keep, take_over: false };
    let set = async || calls.mds.set_tier(name, change.clone()).await;
    calls.persist(&format!("tier {name}"), set).await;
}

/// No data is evicted until [`turn_on`].
pub(super) async fn keep_hot(calls: &Calls, name: &VolumeName) {
    let store = Some(STORE.into());
    let change = TierChange { store, after: Some(STAYS_HOT_FOR), ..TierChange::default() };
    let set = async || calls.mds.set_tier(name, change.clone()).await;
    calls.persist(&format!("keep {name} hot"), set).await;

    // A server that is cut off would go on with its old orders.
    trace::event("FAULT the file servers are killed");
    calls.cluster.with_role(Role::FileServer).for_each(|node| node.kill());
}

/// Returns when the data has begun to come back.
pub(super) async fn turn_off(calls: &Calls, name: &VolumeName) {
    let turn_off = async || calls.mds.turn_tier_off(name).await;
    calls.persist(&format!("end the tier of {name}"), turn_off).await;
}

pub(super) async fn has_cold_data(calls: &Calls, name: &VolumeName) -> bool {
    finish_walk(calls, name, WalkAction::Measure).await.cold_bytes > 0
}

/// Fetches or reads all data, which must be there.
pub(super) async fn walk(calls: &Calls, name: &VolumeName, action: WalkAction) {
    let walk = finish_walk(calls, name, action).await;
    if !walk.unreadable.is_empty() {
        trace::violation("cold_data_is_kept", format!("{name}: {:?}", walk.unreadable));
    }
}

async fn finish_walk(calls: &Calls, name: &VolumeName, action: WalkAction) -> FileWalk {
    let mut walk = FileWalk::new(name, "/", action);
    let what = format!("{action:?} {name}");
    while calls.persist(&what, async || calls.mds.advance_walk(&mut walk).await).await {}
    walk
}

/// The files of all tiers, without their owner marks. A partial upload is removed after a day.
fn objects() -> Vec<String> {
    let files = kernel::with(|kernel| kernel.disk(HostId::DIRECTOR).files_with("/tier-"));
    let paths = files.into_iter().map(|(path, _)| path.to_string());
    paths
        .filter(|path| !["/owner", "/scrub", ".part"].iter().any(|end| path.ends_with(end)))
        .collect()
}

/// Kills all file servers just after the next upload or deletion. Returns whether one came.
pub(super) async fn kill_at_change(calls: &Calls) -> bool {
    let before = objects();
    let changed = timeout(CHANGE_LIMIT, async {
        while objects() == before {
            sleep(CHANGE_POLL).await;
        }
    });
    if changed.await.is_err() {
        return false;
    }

    if chance(0.5) {
        sleep(up_to(Duration::from_millis(50))).await;
    }
    trace::event("FAULT the file servers are killed at a change of the store");
    calls.cluster.with_role(Role::FileServer).for_each(|node| node.kill());
    true
}

/// Removes, shortens or alters most objects.
pub(super) fn lose_objects() {
    for path in objects() {
        let way = draw(0..4);
        trace::event(format_args!("FAULT the store may lose {path}: way={way}"));
        kernel::with(|kernel| {
            let disk = kernel.disk(HostId::DIRECTOR);
            match (way, disk.find(&path)) {
                (0, _) => disk.wipe(&path),
                (1, Ok(inode)) => disk.file(inode).resize(FIRST_FRAME),
                (2, Ok(inode)) => disk.file(inode).flip_bit(FIRST_FRAME, 0),
                _ => {}
            }
        });
    }
}

/// One request to the store takes long.
pub(super) fn stall_store() {
    let until = kernel::now() + up_to(STALL_MAX);
    kernel::with(|kernel| kernel.disk(HostId::DIRECTOR).stuck_until = Some(until));
}

/// For a file system without snapshots: the store has the objects of its rows and no others, and
/// at most half of them is dead.
pub(super) async fn wait_until_compact(calls: &Calls, name: &VolumeName) {
    let is_compact = async || {
        let tier = calls.mds.file_system(name).await?.tier.context("no tier")?;
        let (usage, stored) = (tier.usage.context("no report")?, objects());
        ensure!(2 * usage.dead_bytes <= usage.stored_bytes, "{usage:?}");
        ensure!(stored.len() as u64 == usage.objects, "{usage:?} {stored:?}");
        Ok(())
    };
    calls.persist("see only needed objects (space_comes_back)", is_compact).await;
    coverage::add("check.only_needed_objects", 1);
}

pub(super) async fn wait_until_empty(calls: &Calls) {
    let is_empty = async || objects().pop().map_or(Ok(()), Err);
    calls.persist("see an empty store (space_comes_back)", is_empty).await;
}
