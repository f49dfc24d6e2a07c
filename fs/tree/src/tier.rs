//! All that the file server can do with the rows of a tier.

use crate::error::{Result, ensure};
use crate::keys::RowId;
use crate::packing::{self, Packed};
use crate::regions::{self, Region};
use crate::tier_values::{
    ColdExtent, Death, FilePosition, History, Object, ObjectClass, ObjectId, ObjectName,
    ObjectStage, StoredExtent, TierSettings, TierState, TierTotals,
};
use crate::transaction::{STEP_ITEMS_MAX, Transaction};
use crate::values::Inode;
use crate::walk::{self, FileRange};
use crate::{cold_extents, fetching, grants, objects};
use bytes::Bytes;
use spline_files::limits::BLOCK_BYTES;
use spline_files::{DirectoryPath, Errno, TierUsage, WalkLevel, WalkStep};

/// A volume that holds everything also needs room for the extents of the data, and for writes.
const SPARE_SHARE: u64 = 16;

/// The calls of a [`Tree`](crate::Tree) that concern its tier. No mount can see their effects. One
/// that returns a rest, or whether there is more, has made one bounded step.
pub struct Tier<'t, 'a>(pub(crate) &'t mut Transaction<'a>);

impl Tier<'_, '_> {
    /// `None` if the file system has no tier.
    pub fn state(&mut self) -> Result<Option<TierState>> {
        self.0.get(RowId::Tier)
    }

    /// Whether the transaction has changed so many rows that it should end.
    pub fn has_full_step(&self) -> bool {
        self.0.changed_rows() >= STEP_ITEMS_MAX
    }

    /// `None` if the file system has no tier.
    pub fn usage(&mut self) -> Result<Option<TierUsage>> {
        let Some(TierState { totals, .. }) = self.state()? else { return Ok(None) };
        let volume = grants::usage(self.0)?;
        let used_bytes = volume.total_bytes.saturating_sub(volume.free_bytes);
        let all_bytes = used_bytes.saturating_add(totals.cold_bytes);

        Ok(Some(TierUsage {
            hot_bytes: used_bytes.saturating_sub(volume.metadata_bytes),
            cold_bytes: totals.cold_bytes,
            stored_bytes: totals.stored_bytes,
            dead_bytes: totals.stored_bytes.saturating_sub(totals.live_bytes),
            objects: totals.objects,
            needed_bytes: all_bytes.saturating_add(totals.cold_bytes / SPARE_SHARE),
        }))
    }

    /// Begins a tier, or changes its settings. `Exists` if it has another place.
    pub fn configure(&mut self, settings: TierSettings) -> Result<()> {
        let state = self.state()?.unwrap_or_else(|| TierState {
            settings: settings.clone(),
            history: History::default(),
            listed_seconds: 0,
            unqueued: Some(FilePosition::default()),
            totals: TierTotals::default(),
        });
        ensure(state.settings.place == settings.place, Errno::Exists)?;
        self.0.put(RowId::Tier, &TierState { settings, ..state })
    }

    /// Notes that the folder belongs to this history, and when it was last listed there.
    pub fn set_history(&mut self, history: History, listed_seconds: u64) -> Result<()> {
        objects::change_state(self.0, |state| {
            (state.history, state.listed_seconds) = (history, listed_seconds);
            Ok(())
        })
    }

    /// Removes the rows of a tier whose objects no file needs. They stay in the store. Returns
    /// whether there is more.
    pub fn forget(&mut self) -> Result<bool> {
        for class in [ObjectClass::Unused, ObjectClass::Dead] {
            let unused = self.objects(class, ObjectId(0), STEP_ITEMS_MAX)?;
            if !unused.is_empty() {
                return unused.iter().try_for_each(|it| self.remove(it.name.id)).map(|()| true);
            }
        }

        objects::change_state(self.0, |state| {
            state.unqueued = Some(FilePosition::default());
            ensure(state.totals.objects == 0, Errno::NotEmpty)
        })?;
        for _ in 0..STEP_ITEMS_MAX {
            match self.oldest(Region::default())? {
                Some(region) => regions::remove(self.0, region)?,
                None => return self.0.remove(RowId::Tier).map(|()| false),
            }
        }
        Ok(true)
    }

    /// Queues the data from before the tier. Returns whether there is more.
    pub fn queue_older_data(&mut self, now_seconds: u64) -> Result<bool> {
        packing::queue_older_data(self.0, now_seconds)
    }

    /// The first region of the queue, at `from` or behind it.
    pub fn oldest(&mut self, from: Region) -> Result<Option<Region>> {
        regions::first(self.0, from)
    }

    /// Whether the queue has a region, or may still get one from before the tier.
    pub fn has_hot_data(&mut self) -> Result<bool> {
        let is_queueing = self.state()?.is_none_or(|state| state.unqueued.is_some());
        Ok(is_queueing || self.oldest(Region::default())?.is_some())
    }

    /// Moves data to the end of the queue.
    pub fn touch(&mut self, FileRange { ino, range }: FileRange, now_seconds: u64) -> Result<()> {
        regions::touch(self.0, ino, range, now_seconds)
    }

    /// Records an object, which must be durable before its upload begins (`space_comes_back`).
    pub fn begin(&mut self, name: ObjectName) -> Result<()> {
        let stage = ObjectStage::Uploading;
        objects::add(self.0, Object { name, stage, length: 0, live_bytes: 0, death: None })
    }

    /// Adds the data that no object has yet to one that is begun, and has `length` bytes so far.
    pub fn pack(&mut self, data: FileRange, object: ObjectId, length: u64) -> Result<Packed> {
        packing::pack(self.0, data.ino, data.range, object, length)
    }

    /// Notes that the store has an object.
    pub fn mark_uploaded(&mut self, id: ObjectId, length: u64) -> Result<()> {
        objects::change(self.0, id, |object| {
            ensure(!object.is_uploaded(), Errno::Invalid)?;
            (object.stage, object.length) = (ObjectStage::Filling, length);
            Ok(())
        })
    }

    /// Completes an object. One that is not uploaded loses its extents, whose data stays hot.
    /// Returns whether there is more.
    pub fn complete(&mut self, id: ObjectId) -> Result<bool> {
        if !objects::load(self.0, id)?.is_uploaded() {
            let extents = self.extents_in(id, 0, STEP_ITEMS_MAX)?;
            if !extents.is_empty() {
                return extents
                    .into_iter()
                    .try_for_each(|it| self.drop_cached(it).map(drop))
                    .map(|()| true);
            }
        }

        objects::change(self.0, id, |object| {
            object.stage = ObjectStage::Complete;
            Ok(())
        })?;
        Ok(false)
    }

    /// Retires the blocks of a region from `offset` on, as far as the store has their bytes.
    pub fn evict(&mut self, region: Region, offset: u64) -> Result<Option<u64>> {
        packing::evict(self.0, region, offset)
    }

    /// What the store has of a file's bytes.
    pub fn stored(&mut self, FileRange { ino, range }: FileRange) -> Result<Vec<StoredExtent>> {
        let Some(file) = self.0.find_inode(ino)? else { return Ok(Vec::new()) };
        cold_extents::stored(self.0, &file, range.start.min(file.size)..range.end.min(file.size))
    }

    /// Copies the data that an extent has had into the volume. It may give `NoSpace`.
    pub fn cache(
        &mut self,
        extent: ColdExtent,
        data: &Bytes,
        now_seconds: u64,
    ) -> Result<Option<ColdExtent>> {
        fetching::cache(self.0, extent, data, now_seconds)
    }

    /// Lets the volume alone keep what it has of an extent.
    pub fn drop_cached(&mut self, extent: ColdExtent) -> Result<Option<ColdExtent>> {
        fetching::drop_cached(self.0, extent)
    }

    /// Points an extent to a copy of its data, in an object that is uploaded and not complete.
    pub fn relocate(
        &mut self,
        extent: ColdExtent,
        object: ObjectId,
        offset: u64,
    ) -> Result<Option<ColdExtent>> {
        fetching::relocate(self.0, extent, object, offset)
    }

    /// The objects of a class, by their ids.
    pub fn objects(
        &mut self,
        class: ObjectClass,
        from: ObjectId,
        limit: usize,
    ) -> Result<Vec<Object>> {
        objects::list(self.0, class, from, limit)
    }

    /// The first object from `from` on that has extents.
    pub fn first_in_use(&mut self, from: ObjectId) -> Result<Option<Object>> {
        let first = RowId::ColdByObject { object: from, end: 0 };
        let row = first.scan_outer(self.0.rows()).next().transpose()?;
        let id = row.map(|row| RowId::first_number(&row.key)).transpose()?;
        id.map(|id| objects::load(self.0, ObjectId(id))).transpose()
    }

    /// The extents in an object, from `offset` of its data on.
    pub fn extents_in(
        &mut self,
        id: ObjectId,
        offset: u64,
        limit: usize,
    ) -> Result<Vec<ColdExtent>> {
        cold_extents::of_object(self.0, id, offset, limit)
    }

    /// Records an object that a listing shows as unused, unless it is known. Returns whether it was
    /// new.
    pub fn add_listed(&mut self, name: ObjectName, length: u64) -> Result<bool> {
        if objects::find(self.0, name.id)?.is_some() {
            return Ok(false);
        }
        let stage = ObjectStage::Complete;
        objects::add(
            self.0,
            Object { name, stage, length, live_bytes: 0, death: None }.checked(name.id)?,
        )?;
        Ok(true)
    }

    /// Records the death of an object that is complete and unused.
    pub fn set_death(&mut self, id: ObjectId, death: Death) -> Result<()> {
        objects::change(self.0, id, |object| {
            object.death = Some(death);
            ensure(object.class() == Some(ObjectClass::Dead), Errno::Invalid)
        })
    }

    /// Removes the row of an unused object.
    pub fn remove(&mut self, id: ObjectId) -> Result<()> {
        objects::remove(self.0, id)
    }

    /// The cursor of a walk through a directory or a file.
    pub fn begin_walk(&mut self, path: &DirectoryPath) -> Result<Vec<WalkLevel>> {
        walk::begin(self.0, path)
    }

    /// Moves a walk on by one name, and counts that if it is a file.
    pub fn measure_next(&mut self, step: &mut WalkStep) -> Result<()> {
        if let Some(file @ Inode { size, extras, .. }) = walk::file_at(self.0, &mut step.cursor)? {
            step.cursor.pop();
            step.files += 1;
            step.bytes += (file.attributes().blocks * BLOCK_BYTES).min(size);
            step.cold_bytes += extras.cold_bytes.min(size);
        }
        Ok(())
    }

    /// Moves a walk on by one name, or behind the next MiB with data, which it returns.
    pub fn next_range(&mut self, cursor: &mut Vec<WalkLevel>) -> Result<Option<FileRange>> {
        walk::next_range(self.0, cursor)
    }

    /// The path of the file at which a walk stands.
    pub fn path_of(&mut self, start: &DirectoryPath, cursor: &[WalkLevel]) -> Result<String> {
        walk::path_of(self.0, start, cursor)
    }
}
