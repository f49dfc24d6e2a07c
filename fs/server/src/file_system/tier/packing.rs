//! Moves the oldest hot data to the store, in rounds of a few objects: what has become cold, and
//! more while the volume is nearly full.

use super::losses;
use super::steps::{self, linger, look, step};
use crate::file_system::cleaner;
use crate::file_system::engine::Engine;
use crate::file_system::shared::Shared;
use crate::file_system::tiering::{TierError, TierResult, now_seconds};
use crate::tier_link::TierOrder;
use bytes::Bytes;
use futures_util::future::join_all;
use spline_backup::Error;
use spline_files::limits::BLOCK_BYTES;
use spline_tree::{FileRange, OBJECT_BYTES_MAX, ObjectName, ReadPart, ReadPlan, Region, Tier};
use std::time::Duration;

/// The data of a round is in memory twice.
const ROUND_OBJECTS: usize = 4;
const ROUND_BYTES: u64 = ROUND_OBJECTS as u64 * OBJECT_BYTES_MAX;
const ROUND_REGIONS_MAX: usize = 32_768;
/// A step ends at either of these. Its data is read at once.
const STEP_PARTS: usize = 32;
const STEP_BYTES: u32 = 4 << 20;
/// Data leaves early while less than this share of the volume is free: at 80 %.
const FREE_SHARE: u64 = 5;
/// After a round that has taken all there was.
const PAUSE: Duration = Duration::from_secs(1);
/// Data that can not be read is tried again after so long, or when there is no other.
const PUT_OFF_SECONDS: u64 = 3600;

/// Whether data must leave whatever its age is.
fn is_pressed(engine: &Engine) -> TierResult<bool> {
    let (usage, retired_bytes) = (engine.tree().usage()?, engine.tree().retired_bytes()?);
    let is_awaited = engine.mounts.all.values().any(|mount| mount.waits_for_uploads());
    Ok(usage.free_bytes < usage.total_bytes / FREE_SHARE
        || (is_awaited && retired_bytes < ROUND_BYTES))
}

/// The time until the next round. It waits for more data to become cold, so that objects are large.
pub(super) fn wait(engine: &Engine, order: &TierOrder) -> TierResult<Option<Duration>> {
    let Some(oldest) = look(engine, |tier| tier.oldest(Region::default()))? else {
        return Ok(None);
    };
    if is_pressed(engine)? {
        return Ok(Some(Duration::ZERO));
    }

    let after = order.settings.after_seconds;
    let due = oldest.seconds.saturating_add(after).saturating_add(linger(after).as_secs());
    Ok(Some(Duration::from_secs(due.saturating_sub(now_seconds()))))
}

/// Goes through the queue of regions, once.
struct Selection {
    /// The last time that counts as cold.
    horizon_seconds: u64,
    /// Those that it has begun.
    regions: Vec<Region>,
    /// Where the last of them goes on.
    rest: Option<u64>,
    /// The blocks that it has passed.
    bytes: u64,
    has_ended: bool,
}

impl Selection {
    fn is_full(&self) -> bool {
        self.bytes >= ROUND_BYTES || self.regions.len() >= ROUND_REGIONS_MAX
    }

    /// One step of adding data to an object that has `length` bytes.
    fn pack(
        &mut self,
        tier: &mut Tier,
        name: ObjectName,
        length: u64,
    ) -> Result<ReadPlan, spline_tree::Error> {
        let mut plan = ReadPlan::default();
        for _ in 0..STEP_PARTS {
            let length = length + u64::from(plan.length);
            if plan.parts.len() >= STEP_PARTS
                || plan.length >= STEP_BYTES
                || !has_room(length)
                || self.is_full()
                || tier.has_full_step()
            {
                break;
            }
            let Some(data) = self.next(tier)? else { break };

            let packed = tier.pack(data, name.id, length)?;
            let parts = packed.plan.parts.into_iter();
            plan.parts.extend(parts.map(|part| ReadPart { at: plan.length + part.at, ..part }));
            plan.length += packed.plan.length;
            self.bytes += packed.passed_bytes;
            self.rest = packed.rest;
        }
        Ok(plan)
    }

    /// Takes further regions without their data.
    fn skip_ahead(&mut self, tier: &mut Tier) -> Result<(), spline_tree::Error> {
        self.rest = None;
        while self.regions.len() < ROUND_REGIONS_MAX && self.next(tier)?.is_some() {}
        Ok(())
    }

    fn next(&mut self, tier: &mut Tier) -> Result<Option<FileRange>, spline_tree::Error> {
        let last = self.regions.last().copied();
        if let (Some(region), Some(rest)) = (last, self.rest) {
            return Ok(Some(FileRange { ino: region.ino, range: rest..region.range().end }));
        }

        let region = tier.oldest(last.map(Region::successor).unwrap_or_default())?;
        let region = region.filter(|region| region.seconds <= self.horizon_seconds);
        self.has_ended = region.is_none();
        self.regions.extend(region);
        Ok(region.map(|region| FileRange { ino: region.ino, range: region.range() }))
    }
}

fn has_room(length: u64) -> bool {
    length + BLOCK_BYTES <= OBJECT_BYTES_MAX
}

/// One round.
pub(super) async fn run(shared: &Shared, order: &TierOrder) -> TierResult<Duration> {
    // First, so that a store that is away takes no data from the volume, and costs no rows.
    let folder = steps::own_folder(shared).await?;
    let is_pressed = is_pressed(&shared.engine())?;
    let cold_seconds = now_seconds().saturating_sub(order.settings.after_seconds);
    let oldest = look(&shared.engine(), |tier| tier.oldest(Region::default()))?.unwrap_or_default();
    let any_seconds = oldest.seconds.max(now_seconds() + PUT_OFF_SECONDS / 2);
    let horizon_seconds = if is_pressed { any_seconds } else { cold_seconds };

    let mut selection =
        Selection { horizon_seconds, regions: Vec::new(), rest: None, bytes: 0, has_ended: false };
    let mut objects = Vec::new();
    while objects.len() < ROUND_OBJECTS && !selection.has_ended && !selection.is_full() {
        let name = steps::begin_object(shared).await?;
        objects.push((name, fill(shared, &mut selection, name).await?));
    }

    let (folder, ids) = (&folder, Vec::from_iter(objects.iter().map(|(name, _)| name.id)));
    let uploads = join_all(objects.into_iter().map(|(name, data)| async move {
        if data.is_empty() {
            return step(shared, |tier| tier.remove(name.id)).await;
        }
        steps::upload(shared, folder, name, data).await?;
        steps::complete(shared, name.id).await
    }));
    let uploaded = uploads.await.into_iter().collect::<TierResult>();
    match uploaded {
        // It can still be read, so copies of cold data can make room.
        Err(TierError::Store(Error::Full(_))) if is_pressed => {
            step(shared, |tier| selection.skip_ahead(tier)).await?;
        }
        Err(error) => return Err(error),
        Ok(()) => {}
    }

    for regions in selection.regions.chunks(STEP_PARTS) {
        if uploaded.is_ok() || self::is_pressed(&shared.engine())? {
            losses::verify_cached(shared, regions, &ids).await?;
            evict(shared, regions, is_pressed).await?;
        }
    }
    shared.update(cleaner::hasten_for_tier);
    uploaded.map(|()| if selection.has_ended { PAUSE } else { Duration::ZERO })
}

/// Returns the data of the object.
async fn fill(
    shared: &Shared,
    selection: &mut Selection,
    name: ObjectName,
) -> TierResult<Vec<Bytes>> {
    let (mut data, mut length) = (Vec::new(), 0);
    while has_room(length) && !selection.has_ended && !selection.is_full() {
        let first = selection.regions.len().saturating_sub(selection.rest.is_some().into());
        let read = steps::step_with(shared, |engine| {
            let plan = engine.change_tier(|tier| selection.pack(tier, name, length))?;
            // At once: later the blocks may belong to another file.
            Ok(engine.store.read(plan))
        });

        let part = match read.await?.await.map_err(TierError::from) {
            Err(error @ TierError::Volume(_)) => {
                return put_off(shared, &selection.regions[first..]).await.and(Err(error));
            }
            part => part?,
        };
        length += part.len() as u64;
        data.extend((!part.is_empty()).then_some(part));
    }
    Ok(data)
}

/// So damaged data does not keep all other data in the volume.
async fn put_off(shared: &Shared, regions: &[Region]) -> TierResult {
    let touch = |tier: &mut Tier, region: &Region| {
        let range = FileRange { ino: region.ino, range: region.range() };
        tier.touch(range, now_seconds() + PUT_OFF_SECONDS)
    };
    step(shared, |tier| regions.iter().try_for_each(|region| touch(tier, region))).await
}

/// A region that was written or fetched meanwhile stays, unless its space is needed.
async fn evict(shared: &Shared, regions: &[Region], is_pressed: bool) -> TierResult {
    let mut left =
        Vec::from_iter(regions.iter().rev().map(|region| (*region, region.range().start)));
    while !left.is_empty() {
        step(shared, |tier| {
            while let Some((region, offset)) = left.pop() {
                if (is_pressed || tier.oldest(region)? == Some(region))
                    && let Some(rest) = tier.evict(region, offset)?
                {
                    left.push((region, rest));
                    break;
                }
                if tier.has_full_step() {
                    break;
                }
            }
            Ok(())
        })
        .await?;
    }
    Ok(())
}
