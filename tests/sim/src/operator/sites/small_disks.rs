//! The scenarios of a mirror of which one side has small disks, or whose tenant has a small limit.

use super::volumes::SLOTS;
use super::{EVERY, Operator, cut_line};
use crate::cluster::{Cluster, Role};
use crate::operator::space::{Filler, GARBAGE_STEP_SLOTS, Space, TENANT, add_tenant};
use crate::ownership::{Account, share};
use crate::plan::{Scenario, up_to};
use crate::{coverage, kernel, trace};
use anyhow::ensure;
use spline_admin::states::MirrorState;
use spline_types::VolumeName;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// The mirror of the volume that is written much. The usual one runs beside it.
const LARGE_MIRROR: &str = "large";
const LARGE_PERCENT: u64 = 60;
/// Work in the background pauses below this fill, and nothing has to give way yet.
const NEARLY_FULL_PERCENT: u64 = 92;
/// Long enough for a round to fail.
const WORKERS_AWAY: Duration = Duration::from_secs(3);
/// The fill of a standby with a volume that is deleted later, and with that of its guest too.
const BALLAST_PERCENT: u64 = 45;
const STANDBY_PERCENT: u64 = 70;
/// What the round would add to that.
const ROUND_PERCENT: u64 = 35;
/// The standby's guest takes so many new slots with this pause. They do not fit beside the paused
/// round, and the last 5 % last 7 s, which is enough for the return to the point.
const NEW_SLOTS: u64 = 64;
const PAUSE: Duration = Duration::from_millis(300);

/// Follows the set-up of the usual mirror.
pub(super) async fn run(
    operator: &Operator,
    clusters: [&Rc<Cluster>; 2],
    begin_faults: impl FnOnce(),
) {
    let is_standby = clusters[0].plan.has_small_standby();
    let site = if is_standby { operator.standby() } else { operator.primary() };
    let space = &Space::set_up(&site.calls).await;
    space.ownership().add(Account::DefaultPool, "db+log", SLOTS);

    let scenario = async {
        operator.catch_up().await;
        match space.plan.scenario {
            Scenario::MirrorOutage => overwrite(operator, space, clusters, begin_faults).await,
            Scenario::FullStandby => overtake(operator, space, begin_faults).await,
            _ => interrupt(operator, space, begin_faults).await,
        }
        space
            .calls
            .within_limit("liveness", "bring the standby up to date", operator.catch_up())
            .await;
    };
    space.observe(Box::pin(scenario)).await;
}

/// The hidden snapshots would hold all the old data of a volume, for which there is no room.
async fn overwrite(
    operator: &Operator,
    space: &Space,
    clusters: [&Rc<Cluster>; 2],
    begin_faults: impl FnOnce(),
) {
    if space.plan.limits_tenant {
        add_tenant(&operator.standby().calls, TENANT, None).await;
    }
    let filler = space.fill_to(LARGE_PERCENT).await;
    add_large_mirror(operator, &filler.name).await;
    begin_faults();

    // In some runs a round has begun when the line fails.
    filler.write(0..1, 0).await;
    sleep(up_to(2 * EVERY)).await;
    let heal = cut_line(clusters, true, true);
    let step = async |number: u64| {
        let first = number * GARBAGE_STEP_SLOTS;
        filler.write(first..filler.end().min(first + GARBAGE_STEP_SLOTS), 0).await;
    };
    tokio::join!(space.make_garbage(step), operator.write());
    heal();

    see_mirror_go_on(operator, space).await;
    coverage::add("check.mirror_after_outage", 1);
    filler.close().await;
}

/// A round does not fit at the standby, and a guest there needs the space of what has arrived.
async fn overtake(operator: &Operator, space: &Space, begin_faults: impl FnOnce()) {
    let (primary, calls) = (operator.primary(), &operator.primary().calls);
    let source = Filler::create(calls, Account::DefaultPool, "source").await;
    source.grow(1).await;
    space.ownership().add(space.account, &source.name, 1);
    add_large_mirror(operator, &source.name).await;
    let ballast = space.fill_to(BALLAST_PERCENT).await;
    let guest = space.fill_to(STANDBY_PERCENT).await;

    // A part of these writes would fit, and a point is no garbage.
    calls.persist("pause the mirror", async || calls.mds.pause_mirror(LARGE_MIRROR).await).await;
    source.grow(share(ROUND_PERCENT)).await;
    calls.persist("resume it", async || calls.mds.resume_mirror(LARGE_MIRROR).await).await;
    begin_faults();

    space.calls.until_calm().await;
    let waits = primary.until_of(LARGE_MIRROR, "see why", |it| it.problem.contains("space"));
    space.calls.within_limit("background_never_fills", "see the round wait for space", waits).await;
    for _ in 0..NEW_SLOTS {
        sleep(PAUSE).await;
        guest.grow(1).await;
    }
    let standby = operator.standby().until_of(LARGE_MIRROR, "look at the standby", |_| true).await;
    if standby.point_unix_ms.is_none() {
        trace::violation("standby_has_a_point", "the full standby has lost its point");
    }

    space.ownership().add(space.account, &source.name, share(ROUND_PERCENT));
    space.delete(ballast).await;
    see_mirror_go_on(operator, space).await;
    guest.close().await;
    source.close().await;
}

/// Returns when its standby has a point.
async fn add_large_mirror(operator: &Operator, volume: &VolumeName) {
    let (calls, volumes) = (&operator.primary().calls, [volume.clone()]);
    let add = async || calls.mds.add_mirror(LARGE_MIRROR, &volumes, "other", Some(EVERY)).await;
    calls.persist("add the large mirror", add).await;
    wait_for_point(operator).await;
}

/// Waits for a new point of the large mirror, and compares it with the primary.
async fn see_mirror_go_on(operator: &Operator, space: &Space) {
    let verified = async {
        wait_for_point(operator).await;
        operator.verify(LARGE_MIRROR).await;
    };
    space.calls.within_limit("liveness", "mirror the large volume again", verified).await;
}

/// Waits until the standby of the large mirror has a point from after this call.
async fn wait_for_point(operator: &Operator) {
    let (standby, began) = (operator.standby(), kernel::now());
    let has_point = async || {
        let mirror = standby.mirror(LARGE_MIRROR).await?;
        // The interval covers the drift of the clocks.
        let most = (kernel::now() - began).saturating_sub(EVERY);
        let is_new = mirror.point_age_ms.is_some_and(|age| Duration::from_millis(age) < most);
        let is_mirroring = mirror.state == MirrorState::Mirroring;
        ensure!(is_new && is_mirroring, "{} {}", mirror.state, mirror.problem);
        Ok(())
    };
    standby.calls.persist("see a new point of the large mirror", has_point).await;
}

/// One failed round must not keep the later ones from ending.
async fn interrupt(operator: &Operator, space: &Space, begin_faults: impl FnOnce()) {
    let filler = space.fill_to(NEARLY_FULL_PERCENT).await;
    begin_faults();
    operator.write().await;

    trace::event("FAULT the workers of the standby are away");
    let workers = Vec::from_iter(operator.standby().calls.cluster.with_role(Role::Worker));
    for worker in &workers {
        worker.hold();
        worker.kill();
    }
    tokio::join!(operator.write(), sleep(WORKERS_AWAY));
    workers.iter().for_each(|worker| worker.release());

    operator.write().await;
    space.calls.until_calm().await;
    filler.close().await;
}
