//! Copies the cold data that mounts have read into the volume.

use super::steps;
use crate::file_system::cold_reads::cold_extents;
use crate::file_system::engine::Engine;
use crate::file_system::shared::Shared;
use crate::file_system::tiering::{TierError, TierResult};
use crate::storage::StorageError;
use spline_backup::Urgency;
use spline_tree::FileRange;
use std::convert::Infallible;
use std::rc::Rc;

/// Copies leave this share of the volume to writes.
const FREE_SHARE: u64 = 10;

/// Whether a copy leaves enough of the volume to writes. Fails if the pool is nearly full.
pub(super) fn has_room_for_copies(engine: &Engine) -> TierResult<bool> {
    steps::ensure_background_room(engine)?;
    let usage = engine.tree().usage()?;
    let is_awaited = engine.mounts.all.values().any(|mount| mount.waits_for_uploads());
    Ok(!is_awaited && usage.free_bytes >= usage.total_bytes / FREE_SHARE)
}

/// Copies what was read into the volume, as far as that is possible.
pub(in crate::file_system) async fn copy_back(
    shared: Rc<Shared>,
) -> Result<Infallible, StorageError> {
    loop {
        shared.until(|engine| !engine.tier.copies.is_empty()).await;
        let first = shared.engine().tier.copies.front().map(|copy| copy.data.clone());
        if let Some(data) = first
            && let Err(TierError::Storage(error)) = copy(&shared, data).await
        {
            return Err(error);
        }
        shared.update_quietly(|engine| engine.tier.copies.pop_front());
    }
}

async fn copy(shared: &Shared, data: FileRange) -> TierResult {
    if !has_room_for_copies(&shared.engine())? {
        return Ok(());
    }
    let extents = cold_extents(&shared.engine(), data)?;
    let parts = shared.update_quietly(|it| it.tier.downloads.begin(&extents, Urgency::Background));
    for (stored, part) in extents.iter().zip(parts.await) {
        steps::cache(shared, stored.extent, &part?).await?;
    }
    Ok(())
}
