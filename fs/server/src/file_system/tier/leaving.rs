//! The way back: fetches all cold data, object by object, and lets the volume alone keep it.

use super::steps::{self, linger, look};
use crate::file_system::cleaner;
use crate::file_system::downloads::concerns_one_object;
use crate::file_system::shared::Shared;
use crate::file_system::tiering::{TierError, TierResult};
use crate::tier_link::{TierEvent, TierOrder};
use spline_backup::Urgency;
use spline_tree::{Object, ObjectId, StoredExtent};
use spline_types::ByteSize;
use std::time::Duration;

/// Extents that are downloaded at once.
const EXTENTS_MAX: usize = 4096;

pub(super) async fn run(shared: &Shared, order: &TierOrder) -> TierResult<Duration> {
    let usage = look(&shared.engine(), |tier| tier.usage())?.unwrap_or_default();
    if usage.cold_bytes > 0 && usage.needed_bytes > shared.engine().store.io().size() {
        return Err(TierError::TooSmall(ByteSize(usage.needed_bytes).advised()));
    }

    let (mut next, mut damage) = (Some(ObjectId(0)), None);
    while let Some(from) = next {
        let Some(object) = look(&shared.engine(), |tier| tier.first_in_use(from))? else { break };
        match empty(shared, object).await {
            Err(TierError::Store(error)) if concerns_one_object(&error) => damage = Some(error),
            Err(TierError::NoSpace) => {
                // What counts as free may still be retired.
                shared.update(cleaner::hasten);
                return Err(TierError::NoSpace);
            }
            emptied => emptied?,
        }
        next = object.name.id.0.checked_add(1).map(ObjectId);
    }

    let is_left = look(&shared.engine(), |tier| tier.first_in_use(ObjectId(0)))?.is_some();
    if !is_left {
        shared.sync().await;
        steps::tell(shared, TierEvent::Fetched(order.revision)).await?;
    }
    damage.filter(|_| is_left).map_or(Ok(linger(0)), |error| Err(error.into()))
}

/// Brings back all that can be read of an object.
async fn empty(shared: &Shared, object: Object) -> TierResult {
    let (mut offset, mut result) = (0, Ok(()));
    loop {
        let extents =
            look(&shared.engine(), |tier| tier.extents_in(object.name.id, offset, EXTENTS_MAX))?;
        let Some(last) = extents.last() else { return result };
        offset = last.in_object().end;

        let cold = extents.iter().filter(|extent| !extent.is_cached);
        let cold = Vec::from_iter(cold.map(|&extent| StoredExtent { extent, object }));
        if !cold.is_empty() {
            steps::ensure_background_room(&shared.engine())?;
        }
        let data = shared.update_quietly(|it| it.tier.downloads.begin(&cold, Urgency::Background));
        for (StoredExtent { extent, .. }, data) in cold.into_iter().zip(data.await) {
            match data {
                Ok(data) => steps::cache(shared, extent, &data).await?,
                Err(error) => result = Err(error.into()),
            }
        }
        steps::drop_cached(shared, extents).await?;
    }
}
