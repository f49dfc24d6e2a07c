//! Moves that keep the name. The log has the intention, so a move goes on after any restart. A
//! gateway copies the data; see [`super::gateways`].
//!
//! Called by [`crate::service`]. Must never know: generated types.

use crate::clock::unix_ms;
use crate::ops::gateways;
use crate::ops::leadership::Leadership;
use crate::ops::volume::{
    VolumeInfo, attributes_of_empty, check_count, difference, no_such_volume,
};
use spline_metadata::MetaState;
use spline_metadata::access::Operation;
use spline_metadata::command::Command;
use spline_metadata::command::moves::{MoveCommand, Switch};
use spline_metadata::record::Volume;
use spline_metadata::refusal::Refusal;
use spline_types::volume_spec::Attributes;
use spline_types::{Epoch, VolumeId, VolumeName};
use std::time::{Duration, Instant};

/// Longest wait of a switch for a snapshot that is being made. The guest waits meanwhile.
const CUT_LIMIT: Duration = Duration::from_secs(1);
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// One session of a gateway.
#[derive(Clone, Copy)]
pub(crate) struct SessionId {
    pub volume: VolumeId,
    pub epoch: Epoch,
}

/// Begins a move, or repeats the one that is under way. Does nothing if the volume is as asked for.
pub(crate) async fn start(
    leadership: &Leadership,
    name: &VolumeName,
    asked: &Attributes,
    rate: Option<u64>,
) -> Result<VolumeInfo, Refusal> {
    let context = &leadership.context;
    context.may_decide().await?;
    let plan = |state: &MetaState| {
        state.require_named_moves("a move that keeps the name")?;
        let source = state.volume_named(name).ok_or_else(|| no_such_volume(name))?;
        first_step(state, source, asked, rate)
    };

    if let Some(command) = context.meta_log.read(plan).await?? {
        context.meta_log.propose(Command::Moves(command)).await?;
        tracing::info!(%name, rate, "move is ordered");
        // A key may just have been copied to its host.
        context.gateways().next_key_round();
        gateways::wake(context);
    }
    leadership.volumes.get(name).await
}

fn first_step(
    state: &MetaState,
    source: &Volume,
    asked: &Attributes,
    rate: Option<u64>,
) -> Result<Option<MoveCommand>, Refusal> {
    if let Some(running) = state.move_of(source.id) {
        state.permit(running.copy, Operation::FillByMove)?;
        if difference(asked, state, running.copy, None).is_none() {
            return Ok(Some(MoveCommand::Repeat { copy: running.copy.id, rate }));
        }
    }
    state.permit(source, Operation::MoveKeepingName)?;

    let pool = asked.pool.clone().unwrap_or(state.pools().get(source.attributes.pool).name.clone());
    let is_encrypted = source.key()?.is_some();
    let encrypt = asked.encrypt || is_encrypted || state.pools().named(&pool)?.encrypts;
    let wanted = Attributes { pool: Some(pool), labels: Vec::new(), encrypt };
    if difference(&wanted, state, source, None).is_none() {
        return Ok(None);
    }

    check_count(state)?;
    let attributes = attributes_of_empty(&wanted, state, &source.name)?;
    let rate = rate.unwrap_or(0);
    Ok(Some(MoveCommand::Begin { source: source.id, attributes, rate, now_ms: unix_ms() }))
}

/// Ends a move, and deletes its copy. Returns whether there was one.
pub(crate) async fn cancel(leadership: &Leadership, name: &VolumeName) -> Result<bool, Refusal> {
    let context = &leadership.context;
    context.may_decide().await?;
    let source = leadership.volumes.get(name).await?.volume.id;
    let copy = context.meta_log.peek(|state| Some(state.move_of(source)?.copy.clone()));
    let Some(copy) = copy else { return Ok(false) };

    context.meta_log.propose(Command::Moves(MoveCommand::Cancel(copy.id))).await?;
    context.leases().forget(copy.id, copy.epoch);
    tracing::info!(%name, "move is cancelled");
    gateways::wake(context);
    Ok(true)
}

/// Declares that the move to a volume had switched before the metadata was restored.
pub(crate) async fn complete(
    leadership: &Leadership,
    destination: &VolumeName,
) -> Result<VolumeInfo, Refusal> {
    leadership.context.may_decide().await?;
    leadership.context.meta_log.peek(|state| state.require_named_moves("--complete"))?;
    let id = leadership.volumes.get(destination).await?.volume.id;

    leadership.context.meta_log.propose(Command::Moves(MoveCommand::Complete(id))).await?;
    tracing::info!(%destination, "move is declared complete");
    leadership.volumes.get_by_id(id).await
}

/// Gives the new copy the place of its source.
pub(crate) async fn switch(
    leadership: &Leadership,
    source: SessionId,
    copy: SessionId,
) -> Result<(), Refusal> {
    let (context, start) = (&leadership.context, Instant::now());
    context.may_decide().await?;
    while context.meta_log.peek(|state| state.is_being_cut(source.volume))
        && start.elapsed() < CUT_LIMIT
    {
        tokio::time::sleep(LOOK_EVERY).await;
    }
    leadership.sessions.require_no_other_waiter_of(source.volume)?;

    let now_ms = context.clock.read().latest_ms;
    let kept_ms = leadership.volumes.trash_time().as_millis() as u64;
    let switch = Switch {
        copy: copy.volume,
        copy_epoch: copy.epoch,
        source_epoch: source.epoch,
        now_ms,
        expires_ms: (kept_ms > 0).then(|| now_ms + kept_ms),
    };
    context.meta_log.propose(Command::Moves(MoveCommand::Switch(switch))).await?;
    context.leases().forget(source.volume, source.epoch);
    tracing::info!(old_id = %source.volume, id = %copy.volume, "move has switched");
    Ok(())
}

/// Deletes the old copies whose last snapshot is gone, and notes which moves there are.
pub(crate) async fn tidy(leadership: &Leadership) {
    let context = &leadership.context;
    let unneeded = context.meta_log.peek(|state| {
        context.gateways().follow_moves(state.named_moves().map(|it| it.copy.id), Instant::now());
        let all = state.old_copies().filter(|_| !state.is_recovering());
        let unneeded = all.filter(|it| state.snapshots().listed_of(it.id).next().is_none());
        // Restored metadata may lack a rename that has made it a volume of its own.
        let unneeded = unneeded.filter(|it| !state.is_unopened_since_restore(it));
        Vec::from_iter(unneeded.map(|it| it.name.clone()))
    });

    for name in unneeded {
        if let Err(refusal) = leadership.volumes.delete(&name, false, None, false).await {
            tracing::debug!(%name, %refusal, "could not delete the old copy of a moved volume");
        }
    }
}
