//! The scenarios of a flatten or a restore that does not fit until another volume is deleted.

use super::Space;
use crate::coverage;
use crate::operator::backups;
use crate::operator::calls::{Calls, is_for_space};
use crate::operator::shared_files::{create_clone, cut};
use crate::ownership::share;
use crate::plan::{Scenario, chance, one_of};
use anyhow::ensure;
use spline_admin::volumes::Attributes;
use spline_types::VolumeName;
use std::time::Duration;
use tokio::time::sleep;

/// The fill with the source, and with the other volume too. The copy would make that 105 %.
const SOURCE_PERCENT: u64 = 32;
const BALLAST_PERCENT: u64 = 75;
/// A clone with so many layers is flattened unasked.
const DEEP_LAYERS: usize = 4;
/// After the faults, a guest takes so many new slots with this pause. The copy has that time.
const NEW_SLOTS: u64 = 10;
const PAUSE: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Way {
    Flatten,
    AutomaticFlatten,
    Restore,
}

pub(super) async fn wait_until_flat(calls: &Calls, name: &VolumeName) {
    let is_flat = async || {
        let layers = calls.mds.get(name).await?.layers;
        ensure!(layers == 0, "layers={layers} {:?}", calls.mds.tasks(false).await?.tasks);
        Ok(())
    };
    calls.persist(&format!("see {name} without layers"), is_flat).await;
}

pub(super) async fn run(space: &Space, begin_faults: impl FnOnce()) {
    let (calls, prefix) = (&space.calls, space.prefix("copy"));
    let way = match space.plan.scenario {
        Scenario::Restore => Way::Restore,
        _ => one_of(&[Way::Flatten, Way::AutomaticFlatten]),
    };
    let source = space.fill_to(SOURCE_PERCENT).await;
    // Then the copy fits when it begins, and the other volume takes its room meanwhile.
    let is_overtaken = chance(0.3);
    let ballast = space.fill_to(if is_overtaken { 0 } else { BALLAST_PERCENT }).await;

    let (mut snapshot, mut backup) = (source.cut().await, String::new());
    if way == Way::Restore {
        backups::add_store(calls).await;
        backup = backups::back_up(calls, &snapshot).await;
    } else if way == Way::AutomaticFlatten {
        for _ in 1..DEEP_LAYERS {
            let clone = create_clone(calls, &snapshot, &prefix).await;
            snapshot = cut(calls, &clone).await;
        }
    }
    // The metadata server learns the fill from heartbeats.
    sleep(4 * PAUSE).await;
    begin_faults();

    let name = match way {
        Way::Restore => calls.new_name(&prefix),
        _ => create_clone(calls, &snapshot, &prefix).await,
    };
    let plain = Attributes::default();
    let begin = async || match way {
        Way::Flatten => calls.mds.flatten(&name).await.map(drop),
        Way::AutomaticFlatten => Ok(()),
        Way::Restore => {
            calls.mds.restore_backup(&backup, None, &name, false, None, &plain).await.map(drop)
        }
    };
    let try_to_begin = async || match begin().await {
        Err(error) if is_for_space(&error) => Ok(false),
        begun => begun.map(|()| true),
    };
    // A copy that can not end when it begins is nobody's data.
    let claim = || space.ownership().add(space.account, &name, source.slots());
    if is_overtaken {
        claim();
    }
    let has_begun = calls.persist(&format!("try {way:?} of {name}"), try_to_begin).await;
    coverage::add(&format!("refusal.{way:?}"), (!has_begun).into());

    if is_overtaken {
        ballast.grow(share(BALLAST_PERCENT - SOURCE_PERCENT)).await;
    }
    space.calls.until_calm().await;
    for _ in 0..NEW_SLOTS {
        sleep(PAUSE).await;
        ballast.grow(1).await;
    }

    if !is_overtaken {
        claim();
    }
    space.delete(ballast).await;
    let finished = async {
        if !has_begun {
            calls.persist(&format!("begin {way:?} of {name}"), &begin).await;
        }
        wait_until_flat(calls, &name).await;
    };
    space.calls.within_limit("liveness", "finish a copy that fits now", finished).await;
    coverage::add(&format!("check.{way:?}"), 1);

    let invariant = if way == Way::Restore { "backup_restores" } else { "clone_is_its_model" };
    source.check_copy(&name, invariant).await;
    source.close().await;
}
