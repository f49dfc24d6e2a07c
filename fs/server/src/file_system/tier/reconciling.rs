//! Makes the rows of a tier agree with the orders, and completes what an earlier job has left.
//!
//! The rows know best where cold data lies: the metadata may have been restored, and the volume
//! rolled back or copied.

use super::steps::{self, linger, look, step};
use crate::file_system::shared::Shared;
use crate::file_system::tiering::{TierResult, now_seconds};
use crate::tier_link::{TierEvent, TierOrder};
use spline_tree::{ObjectClass, ObjectId, TierSettings, TierState};
use std::time::Duration;

/// Steps of one run, so that the other jobs get their turns.
const QUEUEING_STEPS_MAX: usize = 64;

pub(super) async fn run(shared: &Shared, order: Option<&TierOrder>) -> TierResult<Duration> {
    loop {
        let open = look(&shared.engine(), |tier| tier.objects(ObjectClass::Open, ObjectId(0), 1))?;
        let Some(object) = open.first() else { break };
        steps::complete(shared, object.name.id).await?;
    }

    let state = look(&shared.engine(), |tier| tier.state())?;
    if let (Some(TierOrder { settings, .. }), Some(state)) = (order, &state)
        && shared.engine().tier.link.is_former_folder(&state.settings.place.folder)
    {
        let moved = steps::step_with(shared, |engine| {
            engine.change_tier(|tier| tier.move_to(settings.clone()))?;
            engine.tier.downloads.reopen(Some(settings.place.clone()));
            Ok(Duration::ZERO)
        });
        return moved.await;
    }

    let is_ordered =
        |it: &TierState| order.is_some_and(|order| order.settings.place == it.settings.place);
    if let Some(state) = state.as_ref().filter(|state| !is_ordered(state)) {
        return report_or_forget(shared, state, order.is_some()).await;
    }
    let Some(TierOrder { settings, .. }) = order else { return Ok(Duration::ZERO) };

    if state.as_ref().is_some_and(|it| it.settings.keep_seconds > settings.keep_seconds) {
        // Restored metadata has an older time, and backups rely on the longer one.
        let settings = steps::state(&shared.engine())?.settings;
        steps::tell(shared, TierEvent::Found { settings, is_foreign: false }).await?;
        return Ok(linger(0));
    }
    if state.is_none_or(|state| state.settings != *settings) {
        steps::step_with(shared, |engine| {
            engine.change_tier(|tier| tier.configure(settings.clone()))?;
            engine.tier.downloads.reopen(Some(settings.place.clone()));
            engine.tier.has_rows = true;
            Ok(())
        })
        .await?;
    }

    for _ in 0..QUEUEING_STEPS_MAX {
        if !settings.is_on || !step(shared, |tier| tier.queue_older_data(now_seconds())).await? {
            break;
        }
    }
    Ok(Duration::ZERO)
}

/// For a tier that the orders lack.
async fn report_or_forget(
    shared: &Shared,
    state: &TierState,
    has_other: bool,
) -> TierResult<Duration> {
    let history = shared.engine().tier.link.history();
    let is_on = state.settings.is_on && state.history == history;

    if state.totals.live_bytes > 0 || (is_on && !has_other) {
        let settings = TierSettings { is_on, ..state.settings.clone() };
        let is_foreign = state.history.owner != history.owner;
        steps::tell(shared, TierEvent::Found { settings, is_foreign }).await?;
        return Ok(linger(0));
    }

    while step(shared, |tier| tier.forget()).await? {}
    shared.update(|engine| {
        engine.tier.downloads.reopen(None);
        engine.tier.has_rows = false;
    });
    Ok(Duration::ZERO)
}
