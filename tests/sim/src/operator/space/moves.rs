//! The scenario of two moves to the second pool while their guests write. One fits. The other is
//! admitted, loses its room to a guest, gives way, and is then refused. The faults hit the first.

mod guest;

use super::Space;
use crate::operator::calls::Calls;
use crate::operator::calls::is_for_space;
use crate::operator::pools;
use crate::ownership::share;
use crate::plan::{chance, one_of};
use crate::{coverage, trace};
use anyhow::{bail, ensure};
use guest::Guest;
use spline_admin::Error;
use spline_admin::moves::NewMove;
use spline_admin::states::MoveState;
use spline_admin::volumes::{Filter, Volume};
use spline_chunkserver::store::slab::SLOT_BYTES;
use spline_gateway::{Config, InProcessGateway};
use spline_types::VolumeName;
use spline_types::limits::MOVE_RATE_MIN;
use spline_types::space::BACKGROUND_PERCENT;
use std::time::Duration;
use tokio::time::sleep;

/// The size of a volume, and how much of it the guest overwrites. At the lowest rate a move copies
/// nothing within a run, so its copy has only those repeated writes.
#[derive(Clone, Copy)]
struct Shape {
    parts: u64,
    busy_parts: u64,
}

/// At [`TAKEN_PERCENT`], the copy holds too little to be told to give way, and all of it would fit
/// as a guest's data. Only the priority of its writes stops it.
const SMALL: Shape = Shape { parts: 32, busy_parts: 8 };
/// The copy holds space that guests need on their way to [`TAKEN_PERCENT`].
const LARGE: Shape = Shape { parts: 64, busy_parts: 64 };

/// The fill with a whole copy while the move is admitted, and what guests own in the end.
const ADMITTED_PERCENT: u64 = 80;
const TAKEN_PERCENT: u64 = 92;
/// Rates of the move that fits, in bytes per second. It ends during the faults, or soon after.
const RATES: [u64; 3] = [UNLIMITED, 1 << 20, 512 << 10];
const UNLIMITED: u64 = 0;
/// Before each of the last slots. At this pace 5 % last 8 s, for reports, the order and the wipe.
const PAUSE: Duration = Duration::from_millis(300);
/// For the metadata server to learn a tenant's fill, and to tell the chunkservers.
const REPORT_TIME: Duration = Duration::from_secs(5);

pub(super) async fn run(space: &Space, begin_faults: impl FnOnce()) {
    let calls = &space.calls;
    if space.plan.limits_tenant {
        pools::create_second(calls).await;
        pools::wait_until_placed(calls).await;
    }
    let (id, mds) = (calls.unique("gateway"), calls.cluster.mds_addresses());
    let link_socket = format!("/simulated/{id}.sock").into();
    let gateway = InProcessGateway::start(&Config { mds, link_socket, ..Config::default() }, &id);

    if chance(0.5) {
        Box::pin(finish(space, &gateway, begin_faults)).await;
        Box::pin(overtake(space, &gateway, || {})).await;
    } else {
        Box::pin(overtake(space, &gateway, begin_faults)).await;
        Box::pin(finish(space, &gateway, || {})).await;
    }
    space.calls.within_limit("liveness", "stop the gateway of the moves", gateway.stop()).await;
}

/// Begins or repeats a move, or sets its rate.
async fn start(calls: &Calls, name: &VolumeName, rate: u64) -> Result<Volume, Error> {
    let new = NewMove { pool: Some(pools::second_pool()), encrypt: false, rate: Some(rate) };
    calls.mds.start_move(name, &new).await
}

/// Likewise. Returns false if that is refused for space.
async fn try_to_start(calls: &Calls, name: &VolumeName, rate: u64) -> bool {
    let attempt = async || match start(calls, name, rate).await {
        Err(error) if is_for_space(&error) => Ok(false),
        started => started.map(|_| true),
    };
    calls.persist(&format!("try to move {name}"), attempt).await
}

fn is_under_way(volume: &Volume) -> bool {
    volume.moving.as_ref().is_some_and(|it| it.state != MoveState::Failed)
}

/// The slots of a volume's new copy, if one is listed.
async fn slots_of_copy(calls: &Calls, name: &VolumeName) -> Result<Option<u64>, Error> {
    let (all, prefix) = (calls.mds.list(&Filter::default()).await?, format!("{name}.new-"));
    let copy = all.iter().find(|it| it.name.starts_with(&prefix));
    Ok(copy.map(|it| it.bytes_stored.div_ceil(SLOT_BYTES)))
}

/// A move that fits. It is repeated if a fault makes it fail.
async fn finish(space: &Space, gateway: &InProcessGateway, begin_faults: impl FnOnce()) {
    let (calls, rate) = (&space.calls, one_of(&RATES));
    let guest = Guest::create(space, gateway, SMALL.parts).await;
    let name = guest.name.clone();
    if !space.plan.limits_tenant {
        space.ownership().add(space.account, format!("the copy of {name}"), SMALL.parts);
    }
    begin_faults();

    let has_moved = async || {
        let volume = calls.mds.get(&name).await?;
        if volume.pool == pools::SECOND_POOL {
            return Ok(());
        }
        if !is_under_way(&volume) {
            start(calls, &name, rate).await?;
        }
        bail!("{:?}", volume.moving)
    };
    let what = format!("move {name}");
    let moved = space.calls.within_limit("liveness", &what, calls.persist(&what, has_moved));
    guest.run_beside(SMALL.busy_parts, moved).await;
    coverage::add("check.Move", 1);
}

/// A move whose room another volume takes.
async fn overtake(space: &Space, gateway: &InProcessGateway, begin_faults: impl FnOnce()) {
    let (calls, shape) = (&space.calls, one_of(&[SMALL, SMALL, LARGE]));
    let guest = Guest::create(space, gateway, shape.parts).await;
    let name = guest.name.clone();
    let ballast = space.fill_to(0).await;
    let lack_to = |slots: u64| slots.saturating_sub(space.ownership().owned(space.account));
    begin_faults();

    let work = async {
        let admit = async || start(calls, &name, MOVE_RATE_MIN).await;
        let what = format!("begin to move {name}");
        space.calls.within_limit("liveness", &what, calls.persist(&what, admit)).await;
        ballast.grow(lack_to(share(ADMITTED_PERCENT) - shape.parts)).await;
        space.calls.until_calm().await;
        see_copy_hold(space, &name, shape.busy_parts).await;

        ballast.grow(lack_to(share(BACKGROUND_PERCENT) - shape.busy_parts)).await;
        for _ in 0..lack_to(share(TAKEN_PERCENT)) {
            sleep(PAUSE).await;
            ballast.grow(1).await;
        }
        sleep(REPORT_TIME).await;

        // This is refused if the move has given way already.
        try_to_start(calls, &name, UNLIMITED).await;
        see_give_way(space, &name).await;
        see_refusal(space, &name).await;
    };
    guest.run_beside(shape.busy_parts, work).await;

    ballast.check().await;
    space.delete(ballast).await;
}

/// Waits until a move at the lowest rate holds so many slots. A fault may have made it fail.
async fn see_copy_hold(space: &Space, name: &VolumeName, slots: u64) {
    let calls = &space.calls;
    let holds = async || {
        let volume = calls.mds.get(name).await?;
        if !is_under_way(&volume) {
            start(calls, name, MOVE_RATE_MIN).await?;
        }
        let is_copying = volume.moving.as_ref().is_some_and(|it| it.state == MoveState::Copying);
        let held = slots_of_copy(calls, name).await?;
        ensure!(is_copying && held >= Some(slots), "held={held:?} {:?}", volume.moving);
        Ok(())
    };
    let what = format!("see the copy of {name} grow");
    space.calls.within_limit("liveness", &what, calls.persist(&what, holds)).await;
}

/// Waits until a move has ended without a switch, and its copy holds nothing.
async fn see_give_way(space: &Space, name: &VolumeName) {
    let calls = &space.calls;
    let has_given_way = async || {
        let volume = calls.mds.get(name).await?;
        if volume.pool == pools::SECOND_POOL {
            let text = format!("{name} has moved without room{}", space.ownership().describe());
            trace::violation("background_never_fills", text);
        }
        let held = slots_of_copy(calls, name).await?.unwrap_or(0);
        ensure!(!is_under_way(&volume) && held == 0, "held={held} {:?}", volume.moving);
        Ok(())
    };
    let what = format!("see the move of {name} give way");
    space
        .calls
        .within_limit("background_never_fills", &what, calls.persist(&what, has_given_way))
        .await;
    coverage::add("check.move_gave_way", 1);
}

/// Checks that a new move is refused, and leaves no volume behind.
async fn see_refusal(space: &Space, name: &VolumeName) {
    let calls = &space.calls;
    let cancel = async || calls.mds.cancel_move(name).await;
    calls.persist(&format!("cancel the move of {name}"), cancel).await;

    let has_begun = try_to_start(calls, name, UNLIMITED).await;
    let copy = calls.persist("look for a copy", async || slots_of_copy(calls, name).await).await;
    if has_begun || copy.is_some() {
        let state = space.ownership().describe();
        let text = format!("{name} has no room to move: begun={has_begun} copy={copy:?}{state}");
        trace::violation("background_never_fills", text);
    }
    coverage::add("refusal.Move", 1);
}
