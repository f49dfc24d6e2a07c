//! The scenario of a guest that needs the space of volumes in the trash.

use super::{Filler, GARBAGE_STEP_SLOTS, Space};
use crate::ownership::share;
use crate::trace;
use std::time::Duration;
use tokio::time::sleep;

/// The fill with the volume that is deleted first, and with the second too. The first alone makes
/// enough room.
const OLDER_PERCENT: u64 = 40;
const NEWER_PERCENT: u64 = 60;
/// Up to this fill nothing may be purged, even with the slots that wait for a checkpoint.
const HARMLESS_PERCENT: u64 = 80;
/// Longer than a report and a purge take.
const PURGE_TIME: Duration = Duration::from_secs(3);

pub(super) async fn run(space: &Space, begin_faults: impl FnOnce()) {
    let calls = &space.calls;
    let older = space.fill_to(OLDER_PERCENT).await;
    let newer = space.fill_to(NEWER_PERCENT).await;
    let id = newer.id().await;

    // These two keep their time, and the volumes that the run deletes at its end get none.
    set_trash_time(space, "1h").await;
    older.move_to_trash().await;
    newer.move_to_trash().await;
    set_trash_time(space, "0s").await;

    let filler = space.fill_to(0).await;
    begin_faults();
    filler.grow(share(HARMLESS_PERCENT - NEWER_PERCENT)).await;
    space.calls.until_calm().await;
    check_kept(space, &[&older, &newer]).await;

    let step = async |_: u64| {
        filler.grow(GARBAGE_STEP_SLOTS).await;
    };
    space.overfill(share(HARMLESS_PERCENT), step).await;
    check_kept(space, &[&newer]).await;

    space.ownership().add(space.account, &newer.name, newer.slots());
    let restore = async || calls.mds.restore_from_trash(id, None).await;
    calls.persist(&format!("restore {} from the trash", newer.name), restore).await;
    newer.check_copy(&newer.name, "trash_keeps").await;
    filler.close().await;
}

async fn set_trash_time(space: &Space, time: &str) {
    let mds = &space.calls.mds;
    let set = async || mds.settings([("trash_time".into(), time.into())].into()).await;
    space.calls.persist(&format!("set trash_time={time}"), set).await;
}

/// Checks that the trash still has these volumes after a while.
async fn check_kept(space: &Space, kept: &[&Filler]) {
    sleep(PURGE_TIME).await;
    let list = async || space.calls.mds.trash(None).await;
    let trash = space.calls.persist("list the trash", list).await;

    for name in kept.iter().map(|filler| &filler.name) {
        if trash.iter().all(|entry| entry.volume.name != name.as_str()) {
            let state = space.ownership().describe();
            trace::violation("trash_keeps", format!("{name} is purged without need{state}"));
        }
    }
}
