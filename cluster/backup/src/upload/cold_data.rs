//! The part of a backup that copies the objects of a tier.

use super::{Source, Upload};
use crate::cold_reader::{ReadPiece, read_table};
use crate::cold_table::{self, OBJECTS_MAX, TABLE_SEGMENT, TABLE_START, Table};
use crate::error::if_readable;
use crate::format::{ColdLabel, Hash, List, Manifest, Segment};
use crate::incremental_plan::{self, Step};
use crate::object_keys::Object;
use crate::store::each;
use crate::{BackupId, Cache, ColdObject, Error, NeededObject, ObjectFolder, Reader, Result};
use bytes::Bytes;
use futures_util::FutureExt;
use spline_types::{ByteRange, SegmentIndex};
use std::collections::{BTreeMap, BTreeSet};

/// What the snapshot of a file system has in its tier.
pub struct ColdData {
    /// What the manifest is to say about it.
    pub label: ColdLabel,
    /// Its objects.
    pub objects: Vec<NeededObject>,
    /// Where they lie. An error matters only if the base lacks one.
    pub folder: Result<ObjectFolder>,
}

/// The table of this backup.
#[derive(Default)]
pub(super) struct ColdPlan {
    table: Table,
    /// Empty if there is no object.
    bytes: Bytes,
}

impl ColdPlan {
    /// Where the table or the object ends whose chunk has an offset.
    pub(super) fn end_at(&self, offset: u64) -> u64 {
        match self.table.object_at(offset) {
            Some((start, object)) => start + object.stored_bytes(),
            None => TABLE_START + self.bytes.len() as u64,
        }
    }
}

impl<S: Source> Upload<'_, S> {
    /// Gives each object its chunk, and returns the steps for their segments.
    pub(super) async fn plan_cold_data(
        &mut self,
        base: Option<(BackupId, &Manifest)>,
    ) -> Result<Vec<Step>> {
        let Some(cold_data) = self.source.cold_data() else { return Ok(Vec::new()) };
        if cold_data.objects.len() > OBJECTS_MAX {
            return Err(Error::Refused(format!(
                "the tier has too many objects for a backup, move files to another file system: \
                 objects={} limit={OBJECTS_MAX}",
                cold_data.objects.len()
            )));
        }

        let before = match base {
            Some((id, manifest)) => self.table_of(id, manifest).await?,
            None => Table::default(),
        };
        let table = before.next(self.present_objects(cold_data, &before).await?);
        let steps = incremental_plan::cold_steps(&table, &before, base.map(|(_, base)| base));
        let bytes = if steps.is_empty() { Bytes::new() } else { table.encode() };
        self.cold_plan = ColdPlan { table, bytes };
        Ok(steps)
    }

    /// Empty if it is damaged or archived, so that all objects are copied.
    async fn table_of(&self, id: BackupId, manifest: &Manifest) -> Result<Table> {
        let reader = Reader::new(self.folder.clone(), id, manifest.clone(), Cache::new(0));
        let read: ReadPiece = Box::new(move |range| {
            let reader = reader.clone();
            async move { reader.read(range).await }.boxed()
        });
        Ok(if_readable(read_table(&read).await)?.unwrap_or_default())
    }

    /// Leaves out those that are dispensable, and that neither the base nor the tier has.
    async fn present_objects(
        &self,
        cold_data: &ColdData,
        before: &Table,
    ) -> Result<BTreeSet<ColdObject>> {
        let held = BTreeSet::from_iter(before.objects().map(|(_, object)| object));
        let (mut present, mut doubtful) = (BTreeSet::new(), Vec::new());
        for &NeededObject { object, is_dispensable } in &cold_data.objects {
            if is_dispensable && !held.contains(&object) {
                doubtful.push(object);
            } else {
                present.insert(object);
            }
        }

        let found = each(doubtful, |object| async move {
            Ok(cold_data.folder.clone()?.has(object).await?.then_some(object))
        });
        let found = found.await.map_err(|error| self.tier_failed(error))?;
        present.extend(found.into_iter().flatten());
        Ok(present)
    }

    /// Writes the table, and removes the lists of attempts with another one from `earlier`: they
    /// had another base, so their chunks may hold other objects.
    pub(super) async fn send_table(
        &self,
        earlier: &mut BTreeMap<SegmentIndex, Object>,
    ) -> Result<Option<(SegmentIndex, Segment, u64)>> {
        let length = self.cold_plan.bytes.len() as u64;
        if length == 0 {
            return Ok(None);
        }
        self.progress.add_total(length);
        let written = self.segment(incremental_plan::table_step(length), None).await?;

        let own = hashes(&self.folder.list(Object::List(self.writer, TABLE_SEGMENT)).await?);
        let writers = BTreeSet::from_iter(earlier.values().map(|list| list.writer()));
        for writer in writers {
            let list = if_readable(self.folder.list(Object::List(writer, TABLE_SEGMENT)).await)?;
            if list.is_none_or(|list| hashes(&list) != own) {
                earlier.retain(|at, list| !cold_table::is_cold(*at) || list.writer() != writer);
            }
        }
        Ok(written)
    }

    /// Reads an eighth of the table or of an object.
    pub(super) async fn read_cold(&self, range: ByteRange) -> Result<Bytes> {
        let ColdPlan { table, bytes } = &self.cold_plan;
        let from = |start: u64| range.offset() - start..range.end() - start;
        let found = table.object_at(range.offset());
        let (Some(cold_data), Some((start, object))) = (self.source.cold_data(), found) else {
            let inside = from(TABLE_START);
            return Ok(bytes.slice(inside.start as usize..inside.end as usize));
        };

        self.source.pace(range.length()).await;
        let folder = cold_data.folder.clone().map_err(|error| self.tier_failed(error))?;
        folder.read(object, from(start)).await.map_err(|error| self.tier_failed(error))
    }

    /// The tier's errors must not be taken for those of the backup's store.
    fn tier_failed(&self, error: Error) -> Error {
        let message = match &error {
            Error::Damaged(_) => format!(
                "cold data of the snapshot is lost; put the object back, or replace the files \
                 that `spline fs check {} --data` names and back up again: {error}",
                self.job.label.volume_name
            ),
            _ => format!("the tier with the cold data can not be read: {error}"),
        };
        Error::Tier { message, is_transient: error.is_transient() }
    }
}

fn hashes(list: &List) -> Vec<(u16, Hash)> {
    list.iter().map(|(eighth, entry)| (*eighth, entry.hash)).collect()
}
