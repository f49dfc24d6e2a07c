//! Notices the objects that the store has lost (`last_copy_stays`). What the volume has of them is
//! then hot data like any other, and is uploaded again when it turns cold.
//!
//! A listing finds objects that are missing or short. An eviction trusts no listing: it first reads
//! what it is about to drop.

use super::deletion::{Listing, Present, STEP_OBJECTS, list_folder};
use super::steps::{self, look, request, step};
use crate::file_system::downloads::concerns_one_object;
use crate::file_system::shared::Shared;
use crate::file_system::tiering::{TierError, TierResult, now_seconds};
use crate::tier_link::TierOrder;
use spline_backup::{Error, FRAME_BYTES};
use spline_tree::{FileRange, Object, ObjectClass, ObjectId, Region};
use std::time::Duration;
use tokio::task::yield_now;
use tokio::time::Instant;

/// Bounds of [`list_period`].
const LIST_PERIOD_MIN: Duration = Duration::from_mins(1);
const LIST_PERIOD_MAX: Duration = Duration::from_hours(24);
/// A listing that is due sooner waits for so many times what the last one took, and for some time.
const LIST_PAUSE_FACTOR: u32 = 100;
const LIST_PAUSE_MIN: Duration = Duration::from_secs(5);
/// A listing is believed once so many reads have agreed with it.
const CONFIRMATIONS_MAX: u32 = 16;
/// Extents that are looked at in one turn.
const EXTENTS_MAX: usize = 1024;

/// Time between two listings, while nothing is lost.
pub(super) fn list_period(order: &TierOrder) -> Duration {
    Duration::from_secs(order.settings.keep_seconds).clamp(LIST_PERIOD_MIN, LIST_PERIOD_MAX)
}

/// Lists the folder, and compares it with the rows in both directions.
pub(super) async fn list(shared: &Shared, order: &TierOrder) -> TierResult<Duration> {
    let (began, folder) = (Instant::now(), steps::own_folder(shared).await?);
    let listing = list_folder(shared, &folder).await?;
    let mut search =
        Search { shared, listing, confirmations: 0, last_error: None, lost: 0, example: None };
    search.check_used().await?;
    search.check_dead(order).await?;
    let loss = search.example.map(|example| TierError::Lost { objects: search.lost, example });

    // So the next listing stays due, and another server warns too.
    let listed_seconds = if loss.is_some() { 0 } else { now_seconds() };
    let history = shared.engine().tier.link.history();
    step(shared, |tier| tier.set_history(history, listed_seconds)).await?;
    shared.update_quietly(|engine| engine.tier.note_listing(loss));
    Ok((began.elapsed() * LIST_PAUSE_FACTOR).clamp(LIST_PAUSE_MIN, list_period(order)))
}

/// Looks for the objects that a listing lacks.
struct Search<'a> {
    shared: &'a Shared,
    listing: Listing,
    /// The reads that have failed, and how the last one has.
    confirmations: u32,
    last_error: Option<Error>,
    /// The objects whose data the volume lacks too.
    lost: u64,
    example: Option<Error>,
}

impl Search<'_> {
    async fn check_used(&mut self) -> TierResult {
        let (shared, mut next) = (self.shared, Some(ObjectId(0)));
        while let Some(from) = next {
            let object = look(&shared.engine(), |tier| tier.first_in_use(from))?;
            let Some(object) = object else { break };
            let id = object.name.id;
            next = id.0.checked_add(1).map(ObjectId);

            let intact_bytes = self.listing.length_of(id) / FRAME_BYTES * FRAME_BYTES;
            if self.is_lost(object).await? && keep_cached(shared, id).await? > intact_bytes {
                self.count_loss();
            }
            yield_now().await;
        }
        Ok(())
    }

    /// For the sake of snapshots.
    async fn check_dead(&mut self, order: &TierOrder) -> TierResult {
        let shared = self.shared;
        let history = shared.engine().tier.link.history();
        // A rollback or a restore brings back the rows of objects that were deleted.
        let mut next = (history.generation == 0).then_some(ObjectId(0));
        while let Some(from) = next {
            let mut dead =
                look(&shared.engine(), |tier| tier.objects(ObjectClass::Dead, from, STEP_OBJECTS))?;
            next = dead.last().and_then(|last| last.name.id.0.checked_add(1)).map(ObjectId);
            dead.retain(|it| it.name.owner == history.owner && !self.is_listed(it));
            if dead.is_empty() {
                yield_now().await;
                continue;
            }

            let present = Present::ask(shared, order).await?;
            for object in dead {
                if present.is_in_snapshot(&object) && self.is_lost(object).await? {
                    self.count_loss();
                }
            }
        }
        Ok(())
    }

    fn is_listed(&self, object: &Object) -> bool {
        self.listing.length_of(object.name.id) >= object.length
    }

    /// The object may be newer than the listing, or the store's disk may have been unmounted.
    async fn is_lost(&mut self, object: Object) -> TierResult<bool> {
        if self.is_listed(&object) {
            return Ok(false);
        }
        if self.confirmations >= CONFIRMATIONS_MAX {
            return Ok(true);
        }

        let read = request(self.shared, |_, folder| async move { folder.verify_end(object).await });
        match read.await {
            Err(TierError::Store(error)) if concerns_one_object(&error) => {
                self.confirmations += 1;
                self.last_error = Some(error);
                Ok(true)
            }
            read => read.map(|()| false),
        }
    }

    fn count_loss(&mut self) {
        self.lost += 1;
        if self.example.is_none() {
            self.example.clone_from(&self.last_error);
        }
    }
}

/// Makes sure that the store has the cached data of regions, which are about to be evicted. The
/// objects that were just `uploaded` have been checked by their uploads.
pub(super) async fn verify_cached(
    shared: &Shared,
    regions: &[Region],
    uploaded: &[ObjectId],
) -> TierResult {
    let mut extents = Vec::new();
    for region in regions {
        let data = FileRange { ino: region.ino, range: region.range() };
        extents.extend(look(&shared.engine(), |tier| tier.stored(data))?);
    }
    extents.retain(|it| it.extent.is_cached && !uploaded.contains(&it.object.name.id));
    if extents.is_empty() {
        return Ok(());
    }

    let bytes: u64 = extents.iter().map(|it| it.extent.length()).sum();
    let lost = request(shared, |_, folder| async move { folder.verify(extents).await }).await?;
    shared.engine().opening.metrics.tier_verified_bytes.inc_by(bytes);
    for id in lost {
        keep_cached(shared, id).await?;
    }
    Ok(())
}

/// Lets the volume alone keep what it has of a lost object. Returns where the last data ends, in
/// the object, that the volume lacks; 0 if there is none.
pub(super) async fn keep_cached(shared: &Shared, id: ObjectId) -> TierResult<u64> {
    let (mut offset, mut cold_end) = (0, 0);
    loop {
        let extents = look(&shared.engine(), |tier| tier.extents_in(id, offset, EXTENTS_MAX))?;
        let Some(last) = extents.last() else { return Ok(cold_end) };
        offset = last.in_object().end;

        let (cached, cold): (Vec<_>, Vec<_>) = extents.into_iter().partition(|it| it.is_cached);
        cold_end = cold.last().map_or(cold_end, |it| it.in_object().end);
        let bytes: u64 = cached.iter().map(|it| it.length()).sum();
        steps::drop_cached(shared, cached).await?;
        shared.engine().opening.metrics.tier_kept_bytes.inc_by(bytes);
        yield_now().await;
    }
}
