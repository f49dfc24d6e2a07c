//! Recovery after a restore: asks chunkservers and gateways what has happened since the backup was
//! made.
//!
//! Until the first [`crate::ops::soft_state::inventory`] ends, nothing is opened, created or
//! ordered. Open volumes go on, and their gateways tell their segments. A gateway that does not,
//! because it is old or cut off, may fill more chunks afterwards. So its volumes are counted once
//! more when they are next opened. The log says whether an inventory is due; the answers are soft
//! state. [`metadata_copies`] prepares for the loss of all backups.
//!
//! Called by [`crate::service`] and [`crate::ops::session`]. Locks: the round comes last. Must
//! never know: generated types.

pub(crate) mod metadata_copies;
pub(crate) mod sessions;

use crate::clock::unix_ms;
use crate::ops::address_book::PeerAddress;
use crate::ops::context::Context;
use crate::ops::soft_state::inventory::{Holdings, Loss};
use futures_util::FutureExt;
use spline_metadata::MetaState;
use spline_metadata::command::Command;
use spline_metadata::command::recovery::{Claim, Step};
use spline_metadata::refusal::Refusal;
use spline_types::{CopysetId, VolumeId};
use std::sync::Arc;
use std::time::Duration;

/// Gateways get one lease to claim their volumes, but time for two renewals, and not so long that
/// operators despair.
const GRACE: (Duration, Duration) = (Duration::from_secs(3), Duration::from_secs(30));
/// How long an open waits for the inventory of its volume. Gateways give a call 3 s, and
/// chunkservers ask for work each second.
const RECOUNT_PATIENCE: Duration = Duration::from_secs(2);

/// What a chunkserver should tell next. The default is nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Question {
    /// The number of the inventory.
    pub inventory: u64,
    /// Copysets whose inventories are wanted.
    pub copysets: Vec<CopysetId>,
    /// The volumes that are counted; empty: all.
    pub volumes: Vec<VolumeId>,
    /// Addresses that are certain.
    pub book: Vec<PeerAddress>,
}

/// Takes the answer of a chunkserver to inventory `number`, and returns the next question.
///
/// # Errors
/// `Unavailable`.
pub(crate) async fn attend(
    context: &Arc<Context>,
    number: u64,
    holdings: Holdings,
) -> Result<Question, Refusal> {
    context.ensure_newest()?;
    let inventory = context.meta_log.peek(|state| context.recovery.round(state).number);
    if inventory == 0 || inventory != number {
        return Ok(Question { inventory, ..Question::default() });
    }
    for step in context.meta_log.peek(|state| holdings.steps(state, unix_ms())) {
        log(context, step).await?;
    }
    Ok(context.meta_log.peek(|state| {
        let mut round = context.recovery.round(state);
        if round.number != inventory {
            return Question { inventory: round.number, ..Question::default() };
        }
        let copysets = round.inventory.add(holdings);
        if grace_left(context, state).is_zero() && round.inventory.missing(state).is_empty() {
            // A task of its own, because a large cluster takes longer than a call.
            tokio::spawn(conclude_complete(Arc::clone(context), inventory).boxed());
        }
        let book =
            round.inventory.heard().values().filter(|_| state.is_recovering()).cloned().collect();
        Question { inventory, copysets, volumes: round.only.clone(), book }
    }))
}

/// Records sessions that were opened before the restore.
///
/// # Errors
/// `Unavailable`, also for a recovery report that names a copyset which the inventory has not found
/// yet.
pub(crate) async fn claim(context: &Context, claims: Vec<Claim>) -> Result<(), Refusal> {
    context.ensure_newest()?;
    if claims.is_empty() || context.meta_log.peek(|state| state.restored().is_none()) {
        return Ok(());
    }
    let mut told = claims.iter().flat_map(|claim| &claim.recovery_report);
    let is_early = context.meta_log.peek(|state| told.any(|told| state.is_early(told)));
    log(context, Step::Claims(claims)).await?;
    if is_early {
        Err(Refusal::unavailable(
            "the volume has copysets that the restored metadata does not know yet",
        ))
    } else {
        Ok(())
    }
}

/// Has a volume counted again, and waits for that.
///
/// # Errors
/// `Unavailable` if it takes long. The inventory goes on.
pub(crate) async fn recount(context: &Context, volume: VolumeId) -> Result<(), Refusal> {
    let recovery = &context.recovery;
    let concluded = recovery.concluded.notified();
    context.meta_log.peek(|state| {
        let mut round = recovery.round(state);
        if !round.only.contains(&volume) {
            round.next.insert(volume);
        }
    });
    let late = tokio::time::timeout(RECOUNT_PATIENCE, concluded).await.err();
    let why = late.and_then(|_| context.meta_log.peek(|state| recovery.warning(state)));
    why.map_or(Ok(()), |why| Err(Refusal::unavailable(why)))
}

/// Tells what it costs to end the inventory without those who have not answered, and does so if
/// `is_confirmed`.
///
/// # Errors
/// `Precondition` if nobody is missing, or has had the time to answer.
pub(crate) async fn accept_loss(
    context: &Arc<Context>,
    is_confirmed: bool,
) -> Result<Loss, Refusal> {
    context.ensure_newest()?;

    let (number, loss) = context.meta_log.peek(|state| {
        let (round, left) = (context.recovery.round(state), grace_left(context, state));
        // A complete inventory ends with the next call of a chunkserver, unless there is none.
        if round.number == 0
            || (round.inventory.missing(state).is_empty() && !round.inventory.heard().is_empty())
        {
            return Err(Refusal::precondition(
                "there is no loss to accept: no restore waits for chunkservers",
            ));
        }
        if !left.is_zero() {
            let seconds = left.as_secs() + 1;
            return Err(Refusal::precondition(format!(
                "chunkservers and gateways may still answer, try again in {seconds} s"
            )));
        }
        Ok((round.number, round.inventory.loss(state, &round.only)))
    })?;

    if is_confirmed {
        tracing::warn!(
            missing = ?loss.missing,
            hurt = loss.hurt.len(),
            at_risk = loss.at_risk.len(),
            "an operator accepts a loss"
        );
        let (context, given_up) =
            (Arc::clone(context), Step::GiveUp(loss.missing.copysets.clone()));
        let concluding = tokio::spawn(
            async move {
                let _alone = context.recovery.concluding.lock().await;
                conclude(&context, number, Some(given_up)).await
            }
            .boxed(),
        );
        concluding.await.map_err(|error| {
            Refusal::internal(format!("the census has failed: error={error}"))
        })??;
    }
    Ok(loss)
}

fn grace_left(context: &Context, state: &MetaState) -> Duration {
    let grace = if state.is_recovering() {
        context.config.lease.clamp(GRACE.0, GRACE.1)
    } else {
        Duration::ZERO
    };
    grace.saturating_sub(context.recovery.since.elapsed())
}

async fn conclude_complete(context: Arc<Context>, number: u64) {
    let Ok(_alone) = context.recovery.concluding.try_lock() else { return };
    if let Err(refusal) = conclude(&context, number, None).await {
        tracing::warn!(%refusal, "could not record what the chunkservers hold, will try again");
    }
}

/// Logs the result of inventory `number`, unless that has been done.
async fn conclude(context: &Context, number: u64, given_up: Option<Step>) -> Result<(), Refusal> {
    let steps = context.meta_log.peek(|state| {
        let round = context.recovery.round(state);
        (round.number == number).then(|| round.inventory.conclude(state, context.config.replicas))
    });
    let Some(steps) = steps else { return Ok(()) };

    for step in given_up.into_iter().chain(steps) {
        log(context, step).await?;
    }

    context.meta_log.peek(|state| {
        let mut round = context.recovery.round(state);
        match round.only.len() {
            0 => tracing::info!(
                volumes = state.volume_count(),
                copysets = state.copyset_count(),
                "the restored metadata is up to date"
            ),
            volumes => {
                tracing::info!(
                    volumes,
                    "chunks are counted before the first opening after the restore"
                )
            }
        }
        for volume in
            state.owners().filter(|volume| round.only.is_empty() && volume.has_lost_layer())
        {
            tracing::warn!(
                volume = %volume.name,
                "nobody knows what this clone was made from, so only its own blocks can be read; \
                 to get the rest back, restore the newest catalogue.NUMBER of a chunkserver with \
                 --go-back"
            );
        }
        round.end();
    });
    context.recovery.concluded.notify_waiters();
    Ok(())
}

async fn log(context: &Context, step: Step) -> Result<(), Refusal> {
    context.meta_log.propose(Command::Recover { step, now_ms: unix_ms() }).await.map(drop)
}

#[cfg(test)]
mod tests;
