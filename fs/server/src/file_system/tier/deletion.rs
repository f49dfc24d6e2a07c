//! Deletes the objects that nothing needs (`space_comes_back`), and no other.
//!
//! An object may be needed by the snapshots from the era in its name up to the era of its death,
//! and by backups for `keep_seconds` after that. A death counts only in the history in which it was
//! recorded: after a rollback, later snapshots may have had the object again.

use super::steps::{self, linger, look, request, step};
use crate::file_system::downloads::{key_of, name_of};
use crate::file_system::shared::Shared;
use crate::file_system::tiering::TierResult;
use crate::tier_link::{SnapshotEras, TierEvent, TierOrder};
use spline_backup::{SHARDS, TierFolder};
use spline_tree::{Death, History, Object, ObjectClass, ObjectId};
use spline_types::Fault;
use std::time::Duration;

/// Objects in one step.
pub(super) const STEP_OBJECTS: usize = 256;

/// The volume as the metadata server has just described it.
pub(super) struct Present {
    history: History,
    eras: SnapshotEras,
    keep_seconds: u64,
}

impl Present {
    pub(super) async fn ask(shared: &Shared, order: &TierOrder) -> TierResult<Self> {
        let place = order.settings.place.clone();
        let eras = request(shared, |link, _| async move { link.snapshots(place).await }).await?;

        // This server is deposed, and what its rows call dead may live again.
        let history = shared.engine().tier.link.history();
        if eras.generation > history.generation {
            return Err(Fault::Fenced.into());
        }
        Ok(Self { history, eras, keep_seconds: order.settings.keep_seconds })
    }

    /// For objects that were durably unused before the question.
    fn death(&self) -> Death {
        Death { history: self.history, era: self.eras.next, seconds: self.eras.latest_seconds }
    }

    /// Whether a snapshot may need a dead object.
    pub(super) fn is_in_snapshot(&self, Object { name, death, .. }: &Object) -> bool {
        // The eras of another volume say nothing about this one's snapshots.
        let first_era = if name.owner == self.history.owner { name.era } else { 0 };
        let snapshots = &self.eras.snapshots;
        let next = snapshots.get(snapshots.partition_point(|era| *era < first_era));
        next.is_some_and(|era| death.is_none_or(|death| *era < death.era))
    }

    fn has_expired(&self, object: &Object) -> bool {
        let is_old = |death: Death| {
            death.history == self.history
                && death.seconds.saturating_add(self.keep_seconds) <= self.eras.earliest_seconds
        };
        object.death.is_some_and(is_old) && !self.is_in_snapshot(object)
    }
}

pub(super) async fn record_deaths(shared: &Shared, order: &TierOrder) -> TierResult<Duration> {
    let unused = look(&shared.engine(), |tier| {
        tier.objects(ObjectClass::Unused, ObjectId(0), STEP_OBJECTS)
    })?;
    shared.sync().await;

    let death = Present::ask(shared, order).await?.death();
    step(shared, |tier| unused.iter().try_for_each(|it| tier.set_death(it.name.id, death))).await?;
    Ok(if unused.len() == STEP_OBJECTS { Duration::ZERO } else { linger(0) })
}

pub(super) async fn delete_expired(shared: &Shared, order: &TierOrder) -> TierResult<Duration> {
    let present = Present::ask(shared, order).await?;
    let mut next = Some(ObjectId(0));
    while let Some(from) = next {
        let dead =
            look(&shared.engine(), |tier| tier.objects(ObjectClass::Dead, from, STEP_OBJECTS))?;
        next = dead.last().and_then(|last| last.name.id.0.checked_add(1)).map(ObjectId);

        let is_older =
            |it: &&Object| it.death.is_some_and(|death| death.history != present.history);
        let mut older = dead.iter().filter(is_older);
        step(shared, |tier| older.try_for_each(|it| tier.set_death(it.name.id, present.death())))
            .await?;

        let is_read = |it: &Object| shared.engine().tier.downloads.is_running(it.name.id);
        let expired = dead.into_iter().filter(|it| present.has_expired(it) && !is_read(it));
        delete(shared, expired.collect()).await?;
    }
    Ok(linger(order.settings.keep_seconds))
}

async fn delete(shared: &Shared, objects: Vec<Object>) -> TierResult {
    if objects.is_empty() {
        return Ok(());
    }
    let folder = steps::own_folder(shared).await?;
    let keys = Vec::from_iter(objects.iter().map(|object| key_of(object.name)));
    request(shared, |_, _| async move { folder.remove(keys).await }).await?;

    shared.engine().opening.metrics.tier_deleted_objects.inc_by(objects.len() as u64);
    step(shared, |tier| objects.iter().try_for_each(|object| tier.remove(object.name.id))).await
}

/// The lengths of the objects in a folder.
pub(super) struct Listing {
    /// Each is sorted.
    shards: Vec<Vec<ListedObject>>,
}

struct ListedObject {
    id: ObjectId,
    length: u64,
}

impl Listing {
    /// 0 for an object that is missing.
    pub(super) fn length_of(&self, id: ObjectId) -> u64 {
        let shard = &self.shards[(id.0 % SHARDS) as usize];
        shard.binary_search_by_key(&id, |it| it.id).map_or(0, |at| shard[at].length)
    }
}

/// Records the objects that the rows lack as unused, such as the late uploads of a deposed server.
pub(super) async fn list_folder(shared: &Shared, folder: &TierFolder) -> TierResult<Listing> {
    let mut shards = Vec::new();
    for shard in 0..SHARDS {
        let folder = folder.clone();
        let listed = request(shared, |_, _| async move {
            let mut listed = folder.list(shard).await?;
            listed.sort_unstable();
            Ok(listed)
        });
        let listed = listed.await?;

        for objects in listed.chunks(STEP_OBJECTS) {
            let unknown = step(shared, |tier| {
                objects.iter().try_fold(0, |count, (key, length)| {
                    Ok(count + u64::from(tier.add_listed(name_of(*key), *length)?))
                })
            });
            let unknown = unknown.await?;
            shared.engine().opening.metrics.tier_unknown_objects.inc_by(unknown);
        }
        let lengths =
            listed.iter().map(|&(key, length)| ListedObject { id: ObjectId(key.id), length });
        shards.push(Vec::from_iter(lengths));
    }
    Ok(Listing { shards })
}

/// Ends a tier that is off, once its folder is empty or not its own.
pub(super) async fn end(shared: &Shared, order: &TierOrder) -> TierResult<Duration> {
    if !order.is_foreign {
        let folder = steps::own_folder(shared).await?;
        list_folder(shared, &folder).await?;
        if steps::state(&shared.engine())?.totals.objects > 0 {
            return Ok(Duration::ZERO);
        }
        request(shared, |_, _| async move { folder.release().await }).await?;
    }

    steps::tell(shared, TierEvent::Emptied(order.revision)).await?;
    // The metadata server keeps a foreign tier for as long as snapshots may need it.
    Ok(linger(order.settings.keep_seconds))
}
