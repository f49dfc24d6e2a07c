//! The scenarios of a mirror whose primary has small disks, or whose tenant has a small limit.

use super::volumes::SLOTS;
use super::{EVERY, Operator, cut_line};
use crate::cluster::{Cluster, Role};
use crate::operator::space::{GARBAGE_STEP_SLOTS, Space, TENANT, add_tenant};
use crate::ownership::Account;
use crate::plan::{Scenario, up_to};
use crate::{coverage, kernel, trace};
use anyhow::ensure;
use spline_admin::states::MirrorState;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// The mirror of the volume that is overwritten. The usual one runs beside it.
const LARGE_MIRROR: &str = "large";
const LARGE_PERCENT: u64 = 60;
/// Work in the background pauses below this fill, and nothing has to give way yet.
const NEARLY_FULL_PERCENT: u64 = 92;
/// Long enough for a round to fail.
const WORKERS_AWAY: Duration = Duration::from_secs(3);

/// Follows the set-up of the usual mirror.
pub(super) async fn run(
    operator: &Operator,
    clusters: [&Rc<Cluster>; 2],
    begin_faults: impl FnOnce(),
) {
    let space = &Space::set_up(&operator.primary().calls).await;
    space.ownership().add(Account::DefaultPool, "db+log", SLOTS);

    let scenario = async {
        operator.catch_up().await;
        match space.plan.scenario {
            Scenario::MirrorOutage => overwrite(operator, space, clusters, begin_faults).await,
            _ => interrupt(operator, space, begin_faults).await,
        }
        space.within_limit("liveness", "bring the standby up to date", operator.catch_up()).await;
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
    let (calls, filler) = (&operator.primary().calls, space.fill_to(LARGE_PERCENT).await);
    let volumes = [filler.name.clone()];
    let add = async || calls.mds.add_mirror(LARGE_MIRROR, &volumes, "other", Some(EVERY)).await;
    calls.persist("add the large mirror", add).await;
    wait_for_point(operator).await;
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

    let verified = async {
        wait_for_point(operator).await;
        operator.verify(LARGE_MIRROR).await;
    };
    space.within_limit("liveness", "mirror again after the outage", verified).await;
    coverage::add("check.mirror_after_outage", 1);
    filler.close().await;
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
    space.until_calm().await;
    filler.close().await;
}
