//! Gives the space of deleted and truncated files back, in bounded steps (`space_comes_back`).
//!
//! A pass asks all mounts which orphans they have open, and deletes the others. That retires their
//! blocks, as it does the grants of connections that have ended. [`freeing`] takes them from there.

use super::engine::Engine;
use super::freeing;
use super::shared::Shared;
use crate::mounts::Mount;
use crate::storage::StorageError;
use spline_files::{Ino, ToMount};
use spline_process::clock::Moment;
use spline_tree::RowError;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::timeout;

/// Time between passes for which nobody waits.
const PERIOD: Duration = Duration::from_secs(1);
/// Longest wait for the mounts' answers. It outlasts a lease, for which an answer may be held back.
const ROUND_LIMIT: Duration = Duration::from_secs(6);
/// Time for a program that has just looked a name up to open its file, although that is deleted.
const OPEN_PAUSE: Duration = Duration::from_millis(300);
/// Orphans in one question.
const ROUND_ORPHANS: usize = 16_384;
/// Orphans in one step. Answers wait for each step's commit.
const STEP_ITEMS: usize = 256;

pub(super) async fn run(shared: Rc<Shared>) -> Result<Infallible, StorageError> {
    loop {
        drop(timeout(PERIOD, shared.until(|it| it.cleaning.awaited > it.cleaning.begun)).await);
        shared.update_when(Engine::may_maintain, |engine| engine.cleaning.begun += 1).await;

        let is_complete = match pass(&shared).await {
            Err(StorageError::Rows(error @ RowError::Damaged(_))) => {
                let volume = shared.engine().opening.name.clone();
                tracing::error!(volume, %error, "the space of deleted files can not be freed");
                true
            }
            result => result?,
        };
        shared.update(|Engine { cleaning, .. }| {
            cleaning.ended = cleaning.begun;
            if is_complete {
                cleaning.completed = cleaning.begun;
            }
        });
    }
}

/// Waits until all that has been deleted so far is free.
pub(super) async fn finish(shared: &Shared) {
    let pass = shared.engine().cleaning.begun + 1;
    shared.update(hasten);
    shared.until(|engine| engine.cleaning.completed >= pass).await;
}

/// Has the next pass begin at once, and free all that is retired.
pub(super) fn hasten(Engine { cleaning, .. }: &mut Engine) {
    (cleaning.awaited, cleaning.must_free) = (cleaning.begun + 1, cleaning.begun + 1);
}

/// The same, if a write waits for the blocks that the tier retires.
pub(super) fn hasten_for_tier(engine: &mut Engine) {
    if engine.mounts.all.values().any(|mount| mount.waits_for_uploads()) {
        hasten(engine);
    }
}

/// Returns whether all mounts have answered, no fence has failed, and no grant has space that is
/// needed. A mount gives its grants back within seconds.
async fn pass(shared: &Shared) -> Result<bool, StorageError> {
    if shared.engine().opening.is_snapshot {
        return Ok(true);
    }
    while shared.update_when(Engine::may_maintain, revoke_grants).await? {}
    let awaits_grants = shared.update_quietly(|engine| {
        // What is left of a grant takes no space in the pool.
        engine.cleaning.must_free > engine.cleaning.completed
            && !engine.store.pool.is_full()
            && engine.tree().has_grants()
    });

    let mut after = Ino::default();
    loop {
        let orphans = shared.engine().tree().orphans(after, ROUND_ORPHANS)?;
        let is_answered = orphans.is_empty() || ask(shared, &orphans).await?;
        while shared.update_when(Engine::may_maintain, delete_closed).await? {
            shared.sync().await;
        }

        let trim = |engine: &mut Engine| engine.maintain(|tree| tree.trim());
        while shared.update_when(Engine::may_maintain, trim).await? {
            shared.sync().await;
        }

        let must_free = must_free(&shared.engine())?;
        let is_freed = !must_free || freeing::finish(shared).await;
        match orphans.last() {
            Some(last) if is_answered && orphans.len() == ROUND_ORPHANS => after = *last,
            _ => return Ok(is_answered && is_freed && !awaits_grants),
        }
    }
}

/// Whether retired blocks should not wait until their fence is due.
fn must_free(engine: &Engine) -> Result<bool, StorageError> {
    let cleaning = &engine.cleaning;
    let is_needed =
        cleaning.must_free > cleaning.completed || cleaning.must_discard > cleaning.ended;
    Ok(engine.tree().retired_bytes()? > 0 && (is_needed || freeing::is_pressing(engine)?))
}

/// Returns whether there may be more.
fn revoke_grants(engine: &mut Engine) -> Result<bool, StorageError> {
    let live = engine.mounts.keep_live_connections();
    engine.maintain(|tree| tree.revoke_grants(|grantee| live.contains(&grantee)))
}

/// Leaves those orphans in `closed` that no mount has open. Returns whether all have answered.
async fn ask(shared: &Shared, orphans: &[Ino]) -> Result<bool, StorageError> {
    shared.sync().await;
    if orphans.len() < ROUND_ORPHANS {
        let is_awaited = shared.until(|it| it.cleaning.awaited >= it.cleaning.begun);
        drop(timeout(OPEN_PAUSE, is_awaited).await);
    }

    let in_the_way = shared.engine().mounts.ids_of(|mount| mount.is_presumed_dead());
    for id in in_the_way {
        shared.until(Engine::may_maintain).await;
        shared.update(|engine| {
            let mounts = &engine.mounts.all;
            let is_needed = mounts.values().any(|mount| mount.waits_for_space());
            if is_needed && mounts.get(&id).is_some_and(|mount| mount.is_presumed_dead()) {
                engine.evict(id, "it is silent, and another needs the space of its files")?;
            }
            Ok::<_, StorageError>(())
        })?;
    }

    // A question follows all answers that have opened a file, also repeated ones.
    shared.until(|engine| engine.may_maintain() && engine.is_proven(Moment::now())).await;
    let may_answer = |mount: &Mount| mount.is_ready && mount.is_connected() && !mount.is_silent();
    if !shared.engine().mounts.all.values().all(may_answer) {
        return Ok(false);
    }
    shared.update(|Engine { cleaning, mounts, .. }| {
        cleaning.round += 1;
        cleaning.closed = orphans.iter().copied().collect();
        cleaning.unanswered = mounts.all.keys().copied().collect();
        for mount in mounts.all.values_mut() {
            mount
                .send_in_order(ToMount::Orphans { round: cleaning.round, orphans: orphans.into() });
        }
    });

    let ended = shared.until(|it| it.cleaning.unanswered.is_empty() || it.has_silent_mount());
    drop(timeout(ROUND_LIMIT, ended).await);
    let is_answered = shared.engine().cleaning.unanswered.is_empty();
    if !is_answered {
        shared.update(|engine| engine.cleaning.closed.clear());
    }
    Ok(is_answered)
}

/// Returns whether closed orphans are left.
fn delete_closed(engine: &mut Engine) -> Result<bool, StorageError> {
    for _ in 0..STEP_ITEMS {
        if engine.store.has_room()
            && let Some(ino) = engine.cleaning.closed.pop_first()
        {
            // An unnamed file may have got a name since the orphans were listed.
            engine.maintain(|tree| match tree.attributes(ino)?.links {
                0 => tree.delete_orphan(ino),
                _ => Ok(()),
            })?;
        }
    }
    Ok(!engine.cleaning.closed.is_empty())
}
