//! Decides when batches are committed and checkpoints are written. Requests go on meanwhile.

use super::engine::Engine;
use super::shared::Shared;
use crate::storage::StorageError;
use futures_util::FutureExt;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

/// Longest time before the commit of a change for which nobody waits.
const COMMIT_DELAY: Duration = Duration::from_millis(20);
/// Time between checkpoints while little changes.
const CHECKPOINT_PERIOD: Duration = Duration::from_secs(10);

pub(super) async fn run(shared: Rc<Shared>) -> Result<Infallible, StorageError> {
    let mut checkpoints = JoinSet::new();
    let mut checkpoint_at = Instant::now() + CHECKPOINT_PERIOD;
    let mut commit_at = None;
    loop {
        let may_begin = checkpoints.is_empty() && !shared.engine().store.is_journal_empty();
        let checkpoint_due =
            timeout_at(checkpoint_at, shared.until(|it| it.store.is_checkpoint_urgent()));

        tokio::select! {
            biased;
            Some(ended) = checkpoints.join_next() => {
                ended.map_err(|panic| StorageError::Database(panic.to_string()))??;
            }
            _ = checkpoint_due, if may_begin => {
                checkpoints.spawn_local(begin_checkpoint(&shared).await?.boxed_local());
                checkpoint_at = Instant::now() + CHECKPOINT_PERIOD;
            }
            () = commit_due(&shared, &mut commit_at) => commit(&shared).await?,
        }
    }
}

/// `deadline` outlasts a call that is cancelled.
async fn commit_due(shared: &Shared, deadline: &mut Option<Instant>) {
    let is_urgent = |engine: &Engine| engine.store.is_commit_urgent();
    shared.until(|engine| engine.store.has_changes() || is_urgent(engine)).await;

    let at = *deadline.get_or_insert_with(|| Instant::now() + COMMIT_DELAY);
    drop(timeout_at(at, shared.until(is_urgent)).await);
    *deadline = None;
}

async fn commit(shared: &Shared) -> Result<(), StorageError> {
    let begun = Instant::now();
    let commit = shared.update(|engine| {
        engine.mounts.begin_commit();
        engine.store.begin_commit().inspect_err(|error| engine.failure = Some(error.clone()))
    });
    commit?.await?;

    shared.update(|engine| {
        engine.store.end_commit();
        engine.mounts.end_commit(engine.store.durable_batch());
        engine.opening.metrics.commit_seconds.observe(begun.elapsed().as_secs_f64());
    });
    Ok(())
}

/// Returns the rest of the work, during which batches may be committed.
async fn begin_checkpoint(
    shared: &Rc<Shared>,
) -> Result<impl Future<Output = Result<(), StorageError>> + use<>, StorageError> {
    // The database may take only those areas that are durably its own.
    let has_changes = shared.update(|engine| {
        let (mapped, size) = (engine.store.database().mapped_areas(), engine.store.io().size());
        engine.maintain(|tree| tree.grow(size).and_then(|()| tree.balance_areas(&mapped)))?;
        Ok::<_, StorageError>(engine.store.has_changes())
    });
    if has_changes? {
        commit(shared).await?;
    }

    let (shared, begun) = (shared.clone(), Instant::now());
    let checkpoint = shared.update(|engine| engine.store.begin_checkpoint())?;
    Ok(async move {
        let checkpoint = checkpoint.await?;
        let needless = shared.engine().store.needless_journal(&checkpoint);
        if !needless.is_empty() {
            let discarding = shared.engine().store.discard(needless);
            discarding.await?;
        }

        shared.update(|engine| {
            engine.store.end_checkpoint(checkpoint);
            engine.opening.metrics.checkpoint_seconds.observe(begun.elapsed().as_secs_f64());
        });
        Ok(())
    })
}
