//! Copies what files still have of mostly dead objects into a new one. The old ones are then dead.

use super::losses;
use super::steps::{self, linger, look, step};
use crate::file_system::downloads::concerns_one_object;
use crate::file_system::shared::Shared;
use crate::file_system::tiering::TierResult;
use crate::tier_link::TierOrder;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use spline_backup::Urgency;
use spline_tree::{ColdExtent, OBJECT_BYTES_MAX, Object, ObjectClass, ObjectId, StoredExtent};
use std::collections::VecDeque;
use std::time::Duration;

/// Most objects and extents that go into one new object.
const OBJECTS_MAX: usize = 256;
const EXTENTS_MAX: usize = 32_768;
/// Objects that are downloaded at once.
const PARALLEL: usize = 4;

/// Makes one object.
pub(super) async fn run(shared: &Shared, order: &TierOrder) -> TierResult<Duration> {
    let folder = steps::own_folder(shared).await?;
    let sparse = choose(shared)?;
    let Some(last) = sparse.last() else {
        // The next pass waits, because data that has begun to die often goes on to.
        shared.update_quietly(|engine| engine.tier.compact_from = ObjectId(0));
        return Ok(linger(order.settings.keep_seconds));
    };
    let next = ObjectId(last.name.id.0.saturating_add(1));

    let mut extents = Vec::new();
    let mut downloads =
        stream::iter(sparse).map(|object| download(shared, object)).buffered(PARALLEL);
    while extents.len() < EXTENTS_MAX
        && let Some(downloaded) = downloads.next().await
    {
        extents.extend(downloaded?);
    }
    drop(downloads);

    if !extents.is_empty() {
        // Neighbours in a file become one extent again.
        extents.sort_by_key(|(extent, _)| (extent.ino, extent.start));
        let (extents, data): (Vec<_>, Vec<_>) = extents.into_iter().unzip();
        let name = steps::begin_object(shared).await?;
        steps::upload(shared, &folder, name, data).await?;
        relocate(shared, extents, name.id).await?;
        steps::complete(shared, name.id).await?;
        shared.engine().opening.metrics.tier_compactions.inc();
    }
    shared.update_quietly(|engine| engine.tier.compact_from = next);
    Ok(Duration::ZERO)
}

/// The next sparse objects whose live bytes fit into one.
fn choose(shared: &Shared) -> TierResult<Vec<Object>> {
    let engine = shared.engine();
    let from = engine.tier.compact_from;
    let mut sparse = look(&engine, |tier| tier.objects(ObjectClass::Sparse, from, OBJECTS_MAX))?;

    let mut live_bytes = 0;
    sparse.retain(|object| {
        live_bytes += object.live_bytes;
        live_bytes <= OBJECT_BYTES_MAX
    });
    Ok(sparse)
}

/// The extents in an object, with their data. One that is damaged or archived stays where it is,
/// and the status tells of it. What the volume has of it is packed again.
async fn download(shared: &Shared, object: Object) -> TierResult<Vec<(ColdExtent, Bytes)>> {
    let extents = look(&shared.engine(), |tier| tier.extents_in(object.name.id, 0, EXTENTS_MAX))?;
    let stored = Vec::from_iter(extents.iter().map(|&extent| StoredExtent { extent, object }));
    let data =
        shared.update_quietly(|engine| engine.tier.downloads.begin(&stored, Urgency::Background));

    let mut downloaded = Vec::new();
    for (extent, data) in extents.into_iter().zip(data.await) {
        match data {
            // A copy, because a part would keep its whole download in memory.
            Ok(data) => downloaded.push((extent, Bytes::copy_from_slice(&data))),
            Err(error) if concerns_one_object(&error) => {
                return losses::keep_cached(shared, object.name.id).await.map(|_| Vec::new());
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(downloaded)
}

/// The new object has the data of `extents`, in their order.
async fn relocate(shared: &Shared, extents: Vec<ColdExtent>, object: ObjectId) -> TierResult {
    let (mut left, mut offset) = (VecDeque::from(extents), 0);
    while !left.is_empty() {
        step(shared, |tier| {
            while !tier.has_full_step()
                && let Some(extent) = left.pop_front()
            {
                let rest = tier.relocate(extent, object, offset)?;
                offset += rest.map_or(extent.end, |rest| rest.start) - extent.start;
                rest.into_iter().for_each(|rest| left.push_front(rest));
            }
            Ok(())
        })
        .await?;
    }
    Ok(())
}
