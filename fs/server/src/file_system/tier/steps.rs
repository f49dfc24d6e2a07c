//! The steps that the jobs of a tier have in common.

use crate::file_system::downloads::{Folder, key_of};
use crate::file_system::engine::Engine;
use crate::file_system::shared::Shared;
use crate::file_system::tiering::{TierError, TierResult, now_seconds};
use crate::tier_link::{TierEvent, TierLink};
use bytes::Bytes;
use spline_backup::{Error, Ownership, TIER_VERSION, TierFolder, TierOwner};
use spline_files::codec::Malformed;
use spline_tree::{ColdExtent, FileRange, ObjectId, ObjectName, Tier, TierState};
use std::sync::Arc;
use std::time::Duration;

/// Data of fetches after which a commit is awaited, so that those of mounts stay short.
const UNCOMMITTED_BYTES_MAX: usize = 4 << 20;
/// Bounds of [`linger`].
const LINGER_MIN: Duration = Duration::from_secs(2);
const LINGER_MAX: Duration = Duration::from_hours(1);

/// How long work may wait for more of its kind, if it has become due after `seconds`.
pub(super) fn linger(seconds: u64) -> Duration {
    Duration::from_secs(seconds / 10).clamp(LINGER_MIN, LINGER_MAX)
}

/// Reads rows.
pub(super) fn look<T>(
    engine: &Engine,
    look: impl FnOnce(&mut Tier) -> Result<T, spline_tree::Error>,
) -> TierResult<T> {
    Ok(look(&mut engine.tree().tier())?)
}

pub(super) fn state(engine: &Engine) -> TierResult<TierState> {
    look(engine, |tier| Ok(tier.state()?.ok_or(Malformed("tier"))?))
}

/// Makes one change of the rows, and lets the requests of mounts have their turn.
pub(super) async fn step<T>(
    shared: &Shared,
    change: impl FnOnce(&mut Tier) -> Result<T, spline_tree::Error>,
) -> TierResult<T> {
    step_with(shared, |engine| Ok(engine.change_tier(change)?)).await
}

pub(super) async fn step_with<T>(
    shared: &Shared,
    change: impl FnOnce(&mut Engine) -> TierResult<T>,
) -> TierResult<T> {
    let value = shared.update_when(Engine::may_maintain, change).await?;

    let is_crowded = {
        let store = &shared.engine().store;
        !store.has_room_for_requests() || store.uncommitted_data_bytes() >= UNCOMMITTED_BYTES_MAX
    };
    if is_crowded {
        shared.sync().await
    } else {
        tokio::task::yield_now().await
    }
    Ok(value)
}

/// Runs a request on the shared runtime, until the returned future is dropped.
pub(super) async fn request<T: Send + 'static, F>(
    shared: &Shared,
    request: impl FnOnce(Arc<dyn TierLink>, Arc<Folder>) -> F,
) -> TierResult<T>
where
    F: Future<Output = Result<T, Error>> + Send + 'static,
{
    let running = {
        let Engine { store, tier, .. } = &*shared.engine();
        store.io().run(request(Arc::clone(&tier.link), Arc::clone(&tier.downloads.folder)))
    };
    Ok(running.await??)
}

pub(super) async fn tell(shared: &Shared, event: TierEvent) -> TierResult {
    request(shared, |link, _| async move { link.tell(event).await }).await
}

/// The folder, once it is certain that this volume may add and delete objects there.
pub(super) async fn own_folder(shared: &Shared) -> TierResult<TierFolder> {
    let (history, claimed) =
        (shared.engine().tier.link.history(), state(&shared.engine())?.history);
    let (owner, is_new_owner) = (TierOwner(history.owner), claimed.owner != history.owner);

    let folder = request(shared, |_, folder| async move {
        if !is_new_owner {
            let known = folder.get().await?;
            match known.ownership(&[owner]).await {
                // A new owner would have written a new mark, which is not archived at once.
                Ok(Ownership::Own) | Err(Error::Archived(_)) => return Ok(Some(known)),
                Ok(Ownership::Other) => return Ok(None),
                missing => missing?,
            };
        }
        // The mark may be missing because the store's place has another disk now.
        let checked = folder.open().await?;
        checked.claim(owner).await.map(|()| Some(checked))
    });
    let folder = folder.await?.ok_or(TierError::TakenOver)?;

    if claimed != history {
        step(shared, |tier| tier.set_history(history, 0)).await?;
    }
    Ok(folder)
}

/// Records a new object.
pub(super) async fn begin_object(shared: &Shared) -> TierResult<ObjectName> {
    let link = Arc::clone(&shared.engine().tier.link);
    let (owner, id) = (link.history().owner, ObjectId(rand::random()));
    let name = ObjectName { version: TIER_VERSION, owner, era: link.era(), id };
    step(shared, |tier| tier.begin(name)).await.map(|()| name)
}

/// Uploads an object that is begun.
pub(super) async fn upload(
    shared: &Shared,
    folder: &TierFolder,
    name: ObjectName,
    data: Vec<Bytes>,
) -> TierResult {
    // `space_comes_back`: the next server must know of the object.
    shared.sync().await;

    let (length, folder) = (data.iter().map(|part| part.len() as u64).sum(), folder.clone());
    let stored = request(shared, |_, _| async move {
        folder.put(key_of(name), data).await?;
        folder.confirm_disk(key_of(name)).await
    });
    stored.await?;

    let metrics = Arc::clone(&shared.engine().opening.metrics);
    metrics.tier_uploads.inc();
    metrics.tier_uploaded_bytes.inc_by(length);
    step(shared, |tier| tier.mark_uploaded(name.id, length)).await
}

pub(super) async fn complete(shared: &Shared, id: ObjectId) -> TierResult {
    while step(shared, |tier| tier.complete(id)).await? {}
    Ok(())
}

/// Bringing data back is work in the background (`background_never_fills`).
pub(super) fn ensure_background_room(engine: &Engine) -> TierResult {
    if engine.store.pool.room().background == 0 { Err(TierError::PoolNearlyFull) } else { Ok(()) }
}

/// Copies the data that an extent has had into the volume.
pub(super) async fn cache(shared: &Shared, whole: ColdExtent, data: &Bytes) -> TierResult {
    let mut at = whole.start;
    while let Some(extent) = whole.within(at..FileRange::around(whole.ino, at).range.end) {
        let part = data.slice((at - whole.start) as usize..(extent.end - whole.start) as usize);
        shared.until(|engine| engine.may_maintain() && engine.store.pool.may_take_data()).await;
        ensure_background_room(&shared.engine())?;
        let rest = step(shared, |tier| tier.cache(extent, &part, now_seconds())).await?;
        at = rest.map_or(extent.end, |rest| rest.start);
    }
    shared.engine().opening.metrics.tier_fetched_bytes.inc_by(whole.length());
    Ok(())
}

/// Lets the volume alone keep what it has of extents.
pub(super) async fn drop_cached(shared: &Shared, mut left: Vec<ColdExtent>) -> TierResult {
    while !left.is_empty() {
        step(shared, |tier| {
            while !tier.has_full_step()
                && let Some(extent) = left.pop()
            {
                left.extend(tier.drop_cached(extent)?);
            }
            Ok(())
        })
        .await?;
    }
    Ok(())
}
