//! Discards retired blocks behind a fence, and frees them (`space_comes_back`).
//!
//! The discards wait for no commit, because that may be waiting for their space
//! (`background_never_fills`).

use super::engine::Engine;
use super::lending;
use super::shared::Shared;
use crate::storage::{StorageError, joined};
use spline_files::Span;
use spline_process::clock::Moment;
use spline_tree::RowError;
use spline_types::Fault;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::timeout;

/// Time between rounds for which nobody waits.
const PERIOD: Duration = Duration::from_secs(1);
/// Retired ranges in one step. Answers wait for each step's commit.
const STEP_RANGES: usize = 128;
/// Most retired ranges that are freed behind one fence: a list of 1 MiB.
const FENCE_RANGES: usize = 65_536;

pub(super) async fn run(shared: Rc<Shared>) -> Result<Infallible, StorageError> {
    shared.until(|engine| engine.is_open() && !engine.opening.is_snapshot).await;
    loop {
        drop(timeout(PERIOD, shared.until(|it| it.freeing.awaited > it.freeing.begun)).await);
        let is_awaited = shared.update_quietly(|Engine { freeing, .. }| {
            freeing.begun += 1;
            freeing.awaited >= freeing.begun
        });

        let is_freed = match round(&shared, is_awaited).await {
            Err(StorageError::Rows(error @ RowError::Damaged(_))) => {
                let volume = shared.engine().opening.name.clone();
                tracing::error!(volume, %error, "the space of deleted files can not be freed");
                true
            }
            result => result?,
        };
        shared.update(|Engine { freeing, .. }| {
            (freeing.ended, freeing.has_failed) = (freeing.begun, !is_freed);
        });
    }
}

/// Frees all that has been retired so far. Returns false if the fence or a commit hinders that.
pub(super) async fn finish(shared: &Shared) -> bool {
    shared.sync().await;
    let round = shared.update(|Engine { freeing, .. }| {
        freeing.awaited = freeing.begun + 1;
        freeing.awaited
    });
    shared.until(|engine| engine.freeing.ended >= round).await;
    !shared.engine().freeing.has_failed
}

/// Whether the retired blocks are too many, for the volume or for its pool.
pub(super) fn is_pressing(engine: &Engine) -> Result<bool, StorageError> {
    let mut tree = engine.tree();
    Ok(tree.is_mostly_retired()? || engine.store.pool.is_much_garbage(tree.retired_bytes()?))
}

/// Frees the retired ranges, unless their fence is not due. Returns false if some have to wait.
async fn round(shared: &Shared, is_awaited: bool) -> Result<bool, StorageError> {
    let is_due = {
        let engine = shared.engine();
        is_awaited || lending::is_fence_due(&engine) || is_pressing(&engine)?
    };
    if !is_due {
        return Ok(true);
    }

    // Ranges before this address are discarded, but could not be freed.
    let mut from = 0;
    loop {
        // The list comes first: what is retired later may be known under the next epoch.
        let listed = shared.engine().tree().retired_from(from, FENCE_RANGES)?;
        let has_more = listed.len() == FENCE_RANGES;
        // A crash could bring the files of the others back.
        let spans = shared.engine().store.durably_retired(listed);
        let Some(end) = spans.last().map(|last| last.end()) else { return Ok(from == 0) };
        if !lending::fence(shared).await? {
            return Ok(false);
        }

        // Until then a read of their file could still use them.
        shared.update_quietly(|engine| engine.store.reads_ended()).await;
        let spans = widen(shared, &spans).await?;
        let discarded = discard(shared, spans).await?;
        if !free(shared, &discarded).await? {
            from = end + 1;
        }
        if !has_more || discarded.is_empty() {
            return Ok(from == 0);
        }
    }
}

/// A commit may be waiting for the next discards, or a checkpoint that leaves no room for changes.
fn may_maintain_or_lacks_space(engine: &Engine) -> bool {
    engine.may_maintain() || engine.store.io().refusal() == Some(Fault::NoSpace)
}

/// Adds the free blocks that share a part with the spans, or small files would return no space.
async fn widen(shared: &Shared, spans: &[Span]) -> Result<Vec<Span>, StorageError> {
    let mut wide = Vec::new();
    for step in spans.chunks(STEP_RANGES) {
        shared.until(may_maintain_or_lacks_space).await;
        wide.extend(shared.update(|engine| {
            if engine.may_maintain() {
                engine.maintain(|tree| tree.widen_retired(step))
            } else {
                Ok(step.to_vec())
            }
        })?);
    }
    Ok(joined(wide))
}

/// Returns the spans that may be freed. The others stay retired until the next round.
async fn discard(shared: &Shared, spans: Vec<Span>) -> Result<Vec<Span>, StorageError> {
    let discarding = shared.engine().store.discard(spans);
    let discarded = discarding.await?;
    if !discarded.is_empty() {
        shared.update_quietly(|engine| engine.store.pool.note_discard(Moment::now()));
    }
    Ok(discarded)
}

/// Returns false if some spans stay retired, because no change is possible without more space.
async fn free(shared: &Shared, spans: &[Span]) -> Result<bool, StorageError> {
    for step in spans.chunks(STEP_RANGES) {
        shared.until(may_maintain_or_lacks_space).await;
        if !shared.engine().may_maintain() {
            return Ok(false);
        }
        shared.update(|engine| engine.maintain(|tree| tree.free(step)))?;
        shared.engine().opening.metrics.freed_bytes.inc_by(step.iter().map(|it| it.length).sum());
        // Requests of mounts get their turn.
        tokio::task::yield_now().await;
    }
    Ok(true)
}
