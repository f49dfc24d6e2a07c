//! Counts the files of new quotas, and takes files out of removed ones, while mounts are served.
//!
//! The rows say what is left to do, so the next server goes on by itself.

use super::engine::Engine;
use super::shared::Shared;
use crate::storage::{BatchNumber, StorageError};
use spline_tree::{CountCursor, RowError};
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Names in one step. Requests wait for a step, which may read a page for each.
const STEP_NAMES: usize = 240;
/// Steps for one commit. Twice as many still leave room for requests in a batch.
const COMMIT_STEPS: usize = 6;
/// Time after a step that has met damage.
const DAMAGE_PAUSE: Duration = Duration::from_secs(10);
/// Longest time for which a count keeps a file system without mounts open.
const KEEP_OPEN_LIMIT: Duration = Duration::from_secs(600);

pub(super) async fn run(shared: Rc<Shared>) -> Result<Infallible, StorageError> {
    let (mut cursor, mut last_batch) = (CountCursor::default(), BatchNumber::default());
    loop {
        for _ in 0..COMMIT_STEPS {
            match shared.update_when(may_step, |engine| step(engine, &mut cursor)).await {
                Err(StorageError::Rows(error @ RowError::Damaged(_))) => {
                    let volume = shared.engine().opening.name.clone();
                    tracing::error!(volume, %error, "the files of a quota can not be counted");
                    sleep(DAMAGE_PAUSE).await;
                }
                result => result?,
            }
            // Requests of mounts get their turn.
            tokio::task::yield_now().await;
        }

        // The steps before these must be durable. These are committed during the next.
        let batch = shared.engine().store.newest_batch();
        let earlier = std::mem::replace(&mut last_batch, batch);
        let committed = shared.update_quietly(|engine| {
            engine.store.hasten(batch);
            engine.store.committed(earlier)
        });
        committed.await;
    }
}

/// Waits until the file system may be closed.
pub(super) async fn finish(shared: &Shared) {
    let has_ended = shared.until(|it| !has_work(it) || it.tier.orders.must_close_soon);
    drop(timeout(KEEP_OPEN_LIMIT, has_ended).await);
}

/// The step reports a failure.
fn has_work(engine: &Engine) -> bool {
    engine.has_quotas
        && !engine.opening.is_snapshot
        && engine.tree().may_count_quotas() != Ok(false)
}

/// Requests would wait if checkpoints fell behind.
fn may_step(engine: &Engine) -> bool {
    engine.may_maintain() && !engine.store.is_checkpoint_urgent() && has_work(engine)
}

/// A replay has the same result with it and without, so no answer waits for it.
fn step(engine: &mut Engine, cursor: &mut CountCursor) -> Result<(), StorageError> {
    let mut tree = engine.tree();
    let names = tree.count_quotas(cursor, STEP_NAMES)?;
    let mut effects = tree.finish()?;

    engine.is_space_low = effects.is_space_low;
    engine.store.apply(&mut effects);
    engine.opening.metrics.quota_names.inc_by(names as u64);
    Ok(())
}
