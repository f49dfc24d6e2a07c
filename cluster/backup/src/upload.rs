//! One attempt to make a backup: pins a base, writes data, then lists, then the manifest.
//!
//! It names only objects of its pinned base, and objects of its own id. Sweeps take neither
//! (`backup_restores`).

mod cold_data;

pub use cold_data::ColdData;

use crate::archived_objects;
use crate::catalog::count_damage;
use crate::cold_table;
use crate::error::if_readable;
use crate::family_folder::{FamilyFolder, Medium, compute};
use crate::format::{self, Eighths, Entry, Label, List, Manifest, Segment};
use crate::incremental_plan::{self, Step};
use crate::live_backups::FamilyIndex;
use crate::object_keys::{Key, Object, Writer};
use crate::referenced_objects::mark_damage;
use crate::store::{PARALLEL, each};
use crate::{BackupId, BackupRef, Error, Info, Progress, Result, Store};
use bytes::Bytes;
use cold_data::ColdPlan;
use futures_util::TryStreamExt;
use futures_util::stream::FuturesUnordered;
use spline_types::limits::VOLUME_BACKUPS_MAX;
use spline_types::{ByteRange, ChunkChanges, Era, Fault, Geometry, SegmentIndex};
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::{Mutex, Semaphore};

/// A snapshot.
pub trait Source: Sync {
    /// Its size and block size.
    fn geometry(&self) -> Geometry;
    /// All chunks that may have data, each with what changed after the snapshot of era `since`.
    fn changes(
        &self,
        since: Option<Era>,
    ) -> impl Future<Output = Result<Vec<ChunkChanges>, Fault>> + Send;
    /// Reads at most an eighth.
    fn read(&self, range: ByteRange) -> impl Future<Output = Result<Bytes, Fault>> + Send;
    /// What it has in a tier, if the backup is to hold that too.
    fn cold_data(&self) -> Option<&ColdData> {
        None
    }
    /// Waits until so many bytes of cold data may be read.
    fn pace(&self, _bytes: u64) -> impl Future<Output = ()> + Send {
        async {}
    }
}

/// A backup to make. Its attempts differ only in their number.
#[derive(Clone, Debug)]
pub struct Job {
    /// Where it goes.
    pub backup: BackupRef,
    /// Later attempts have higher numbers.
    pub attempt: u32,
    /// The snapshot's era.
    pub era: Era,
    /// What it is to tell people. Its `own_bytes` and `cold_data` are set anew.
    pub label: Label,
    /// Build on no other backup.
    pub full: bool,
    /// Build on no backup of an older era. After a salvage, copysets may call data unchanged that
    /// such a backup has otherwise.
    pub oldest_base: Era,
}

/// What an attempt did.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The backup.
    pub info: Info,
    /// The backup that it built on.
    pub base: Option<BackupId>,
    /// Bytes read from the snapshot.
    pub read_bytes: u64,
    /// Bytes written to the store.
    pub sent_bytes: u64,
    /// An eighth that was called unchanged differs from the base (`unchanged_is_equal`). This
    /// backup is a full one; earlier ones are suspect.
    pub mismatch: bool,
}

impl Store {
    /// Backs a snapshot up, and goes on from what earlier attempts left. They may still run. A
    /// backup that is given up must be deleted.
    ///
    /// # Errors
    /// [`Error::NotFound`] if it was deleted meanwhile, [`Error::Refused`] if the volume has too
    /// many.
    pub async fn back_up(
        &self,
        job: &Job,
        source: &impl Source,
        progress: &Progress,
    ) -> Result<Outcome> {
        let folder = FamilyFolder::new(self, &job.backup.family)?;
        let id = job.backup.id;
        let (read_before, sent_before) = (progress.read_bytes(), progress.sent_bytes());

        let medium = folder.medium().await?;
        let family_index = folder.family_index().await?;
        if family_index.deleted.contains(&id) {
            return Err(self.no_such(id));
        }

        let writer = Writer::new(id, job.attempt);
        let (shunned, shunned_segments, suspects) = Default::default();
        let permits = Semaphore::new(PARALLEL);
        let mut upload = Upload {
            folder,
            medium,
            family_index,
            shunned,
            shunned_segments,
            suspects,
            cold_plan: ColdPlan::default(),
            writer,
            job,
            source,
            progress,
            permits,
        };

        let (manifest, base, mismatch) = match upload.finished().await? {
            Some(manifest) => (manifest, None, false),
            None => upload.make().await?,
        };

        // Also after another attempt has finished: this ends the pins of all attempts in between.
        let key = Object::Manifest(writer, job.era);
        upload.send_index(key, &format::encode_manifest(key, &manifest)).await?;
        upload.folder.open(id).await?;
        if let Some(base) = base {
            upload.unpin(base).await;
        }

        Ok(Outcome {
            info: Info::of(&manifest),
            base: base.filter(|_| !mismatch),
            read_bytes: progress.read_bytes() - read_before,
            sent_bytes: progress.sent_bytes() - sent_before,
            mismatch,
        })
    }
}

struct Upload<'a, S> {
    folder: FamilyFolder,
    medium: Medium,
    /// Taken at the start.
    family_index: FamilyIndex,
    /// Objects that the backup must not name: they are damaged or archived.
    shunned: BTreeSet<Object>,
    shunned_segments: BTreeSet<SegmentIndex>,
    /// Lists of the base that it has found damaged.
    suspects: Mutex<BTreeSet<Object>>,
    cold_plan: ColdPlan,
    writer: Writer,
    job: &'a Job,
    source: &'a S,
    progress: &'a Progress,
    /// Limits the eighths in memory. It is fair, so segments end one after the other, and an
    /// attempt that dies loses little.
    permits: Semaphore,
}

impl<S: Source> Upload<'_, S> {
    /// The manifest of another attempt, unless that names something damaged.
    async fn finished(&self) -> Result<Option<Manifest>> {
        match self.family_index.manifest(self.writer.id) {
            Some(key) if key == Object::Manifest(key.writer(), self.job.era) => {
                let Some(manifest) = if_readable(self.folder.manifest(key).await)? else {
                    return Ok(None);
                };
                let damaged =
                    count_damage(&self.folder, &manifest, &self.family_index.damaged).await?;
                Ok((damaged == 0).then_some(manifest))
            }
            Some(key) => Err(Error::Invalid(format!(
                "the id belongs to another snapshot's backup, start a new backup: key={key}"
            ))),
            None => Ok(None),
        }
    }

    /// Writes data and lists. Returns the manifest, the pinned base, and whether that failed the
    /// comparison.
    async fn make(&mut self) -> Result<(Manifest, Option<BackupId>, bool)> {
        let job = self.job;
        let geometry = self.source.geometry();
        if self.family_index.counted().len() >= VOLUME_BACKUPS_MAX {
            return Err(Error::Refused(format!(
                "the volume has too many backups, delete some with `spline backup rm`: volume={} \
                 limit={VOLUME_BACKUPS_MAX}",
                job.label.volume_name
            )));
        }
        let (base_id, base) = self.pin_base().await?.unzip();
        self.shunned = self.archived(base_id).await?;
        self.shunned.extend(&self.family_index.damaged);
        self.shunned_segments = self.shunned.iter().filter_map(|object| object.segment()).collect();

        let changes =
            self.source.changes(base.as_ref().map(|base| base.era)).await.map_err(Error::Source)?;
        let mut steps = incremental_plan::steps(geometry.size, &changes, base.as_ref());
        let samples = incremental_plan::samples(&steps, self.writer.id.get());
        let mismatch =
            each(samples, |(step, eighth)| self.differs(step, eighth)).await?.contains(&true);
        if mismatch {
            steps = incremental_plan::steps(geometry.size, &changes, None);
        }
        let cold_base = base_id.zip(base.as_ref()).filter(|_| !mismatch);
        steps.extend(self.plan_cold_data(cold_base).await?);
        self.progress
            .add_total(steps.iter().map(|step| self.bytes_of(step.index, step.changed)).sum());

        let mut earlier = self.earlier_lists().await?;
        let table = self.send_table(&mut earlier).await?;
        let mut written =
            each(steps, |step| self.segment(step, earlier.get(&step.index).copied())).await?;
        written.push(table);

        let own_bytes = written.iter().flatten().map(|(_, _, own_bytes)| own_bytes).sum();
        let cold_data = self.source.cold_data().map(|cold_data| cold_data.label.clone());
        let label = Label { own_bytes, cold_data, ..job.label.clone() };
        let segments =
            written.into_iter().flatten().map(|(index, segment, _)| (index, segment)).collect();
        let manifest = Manifest { geometry, era: job.era, label, segments };

        self.ensure_no_new_damage(&manifest).await?;
        let suspects = std::mem::take(self.suspects.get_mut());
        if let Err(error) = mark_damage(&self.folder, suspects, FamilyIndex::counted).await {
            tracing::warn!(%error, "damage can not be marked, run spline backup verify");
        }
        Ok((manifest, base_id, mismatch))
    }

    /// The archived objects of the volume, if a sweep has found that the base needs some.
    async fn archived(&self, base: Option<BackupId>) -> Result<BTreeSet<Object>> {
        match base {
            Some(base) if self.folder.survey_of(&["a/"]).await?.archived.contains(&base) => {
                let items = self.folder.store.items(&self.folder.path("")).await?;
                archived_objects::objects(&self.folder, &items).await
            }
            _ => Ok(BTreeSet::new()),
        }
    }

    /// Fails if the manifest names what others have marked since the start. The next attempt knows
    /// the marks, and keeps the rest.
    async fn ensure_no_new_damage(&self, manifest: &Manifest) -> Result<()> {
        let marked = &self.folder.survey_of(&["x/"]).await?.damaged - &self.family_index.damaged;
        match count_damage(&self.folder, manifest, &marked).await? {
            0 => Ok(()),
            objects => Err(Error::Unavailable(format!(
                "data that this backup builds on was found damaged meanwhile, try again: store={} \
                 objects={objects}",
                self.folder.store.name
            ))),
        }
    }

    async fn pin_base(&self) -> Result<Option<(BackupId, Manifest)>> {
        if self.job.full {
            return Ok(None);
        }
        // A pin on itself would keep this backup for ever.
        for id in
            self.family_index.bases(self.job.era).into_iter().filter(|id| *id != self.writer.id)
        {
            match self.folder.pin(id, &self.writer.user()).await {
                Ok(base)
                    if base.geometry.size <= self.source.geometry().size
                        && base.era >= self.job.oldest_base =>
                {
                    return Ok(Some((id, base)));
                }
                Ok(_) | Err(Error::NotFound(_) | Error::Damaged(_) | Error::Archived(_)) => {
                    self.unpin(id).await
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    async fn unpin(&self, base: BackupId) {
        if let Err(error) = self.folder.remove(Key::Pin(base, self.writer.user())).await {
            tracing::warn!(%base, %error, "a pin is left for the next sweep");
        }
    }

    /// The latest list that other attempts have written for each segment.
    async fn earlier_lists(&self) -> Result<BTreeMap<SegmentIndex, Object>> {
        let lists = format!("s/{}/", self.writer.id);
        let items = self.folder.store.items(&self.folder.path(&lists)).await?;
        let keys: BTreeSet<_> =
            items.iter().filter_map(|item| Key::parse(&format!("{lists}{}", item.name))).collect();
        let list =
            |key| if let Key::Object(list) = key { list.segment().zip(Some(list)) } else { None };
        Ok(keys.into_iter().filter_map(list).collect())
    }

    /// The base's list; `None` if it is damaged or archived.
    async fn base_list(&self, step: &Step) -> Result<Option<List>> {
        let Some(base) = step.base else { return Ok(Some(List::new())) };
        let key = Object::List(base.writer, step.index);
        let list = self.folder.list(key).await;
        if matches!(list, Err(Error::Damaged(_))) {
            self.suspects.lock().await.insert(key);
        }
        if_readable(list)
    }

    /// Whether an eighth that is called unchanged differs from the base.
    async fn differs(&self, step: Step, eighth: u16) -> Result<bool> {
        let Some(list) = self.base_list(&step).await? else { return Ok(false) };
        let hash = compute(self.read(step.index, eighth).await?, |data| {
            (!data.is_empty()).then(|| format::sha256(&[data]))
        })
        .await?;
        let differs = hash != list.get(&eighth).map(|entry| entry.hash);
        if differs {
            let volume = &self.job.label.volume_name;
            let offset = self.range_of(step.index, eighth).offset();
            tracing::error!(
                volume,
                offset,
                "data that is called unchanged differs from the last backup, making a full one"
            );
        }
        Ok(differs)
    }

    /// Backs a segment up. Returns its line of the manifest, and the bytes of data that are this
    /// backup's own; `None` if it has only zeros.
    async fn segment(
        &self,
        step: Step,
        earlier: Option<Object>,
    ) -> Result<Option<(SegmentIndex, Segment, u64)>> {
        let index = step.index;
        // Also if nothing has changed: a damaged list would cost this backup a whole segment.
        let base = self.base_list(&step).await?;
        if base.is_some() && step.is_as_base() && !self.shunned_segments.contains(&index) {
            return Ok(step.base.map(|segment| (index, segment, 0)));
        }

        let (mut list, missing) = self.inherit(&step, base, earlier).await?;
        self.progress.add_total(self.bytes_of(index, missing.without(step.changed)));
        self.progress.add_done(self.bytes_of(index, step.changed.without(missing)));

        let mut uploads: FuturesUnordered<_> =
            missing.iter().map(|eighth| self.eighth(index, eighth)).collect();
        while let Some(entry) = uploads.try_next().await? {
            list.extend(entry);
        }
        if list.is_empty() {
            return Ok(None);
        }

        let key = Object::List(self.writer, index);
        self.send_index(key, &format::encode_list(key, &list)).await?;

        let mut stored = Eighths::NONE;
        list.keys().for_each(|eighth| stored.add(*eighth));
        let length = |entry: &Entry| u64::from(entry.length);
        let own_bytes =
            list.values().filter(|entry| entry.writer.id == self.writer.id).map(length).sum();
        let stored_bytes = list.values().map(length).sum();
        Ok(Some((index, Segment { writer: self.writer, stored_bytes, stored }, own_bytes)))
    }

    /// What the store has of a segment already, and the eighths that are left to read.
    async fn inherit(
        &self,
        step: &Step,
        base: Option<List>,
        earlier: Option<Object>,
    ) -> Result<(List, Eighths)> {
        let (mut list, mut missing) = match base {
            Some(list) => (list, step.changed),
            None => (List::new(), step.filled),
        };
        let unchanged = step.unchanged();
        list.retain(|eighth, _| unchanged.has(*eighth));
        if let Some(key) = earlier {
            // The other entries are from that attempt's base, which this one may not have pinned.
            let entries = if_readable(self.folder.list(key).await)?.into_iter().flatten();
            list.extend(entries.filter(|(_, entry)| entry.writer.id == self.writer.id));
        }
        let mut present = Eighths::NONE;
        for (eighth, entry) in &list {
            if self.shunned.contains(&Object::Data(entry.writer, step.index, *eighth)) {
                missing.add(*eighth);
            } else {
                present.add(*eighth);
            }
        }
        list.retain(|eighth, _| present.has(*eighth));
        Ok((list, missing.without(present)))
    }

    async fn eighth(&self, index: SegmentIndex, eighth: u16) -> Result<Option<(u16, Entry)>> {
        let _permit = self.permits.acquire().await;
        let data = self.read(index, eighth).await?;
        let mut entry = None;
        if !data.is_empty() {
            let (hash, packed) =
                compute(data, |data| (format::sha256(&[data]), format::pack(data))).await?;
            self.send(Object::Data(self.writer, index, eighth), &packed).await?;
            entry =
                Some((eighth, Entry { writer: self.writer, length: packed.len() as u32, hash }));
        }
        self.progress.add_done(self.range_of(index, eighth).length());
        Ok(entry)
    }

    /// The trimmed content of an eighth of the snapshot.
    async fn read(&self, index: SegmentIndex, eighth: u16) -> Result<Bytes> {
        let range = self.range_of(index, eighth);
        let data = if cold_table::is_cold(index) {
            Box::pin(self.read_cold(range)).await?
        } else {
            self.source.read(range).await.map_err(Error::Source)?
        };
        if data.len() as u64 != range.length() {
            return Err(Error::Invalid(format!(
                "a read of the snapshot has the wrong length: range={range:?} bytes={}",
                data.len()
            )));
        }
        self.progress.add_read(range.length());
        Ok(format::trim(data))
    }

    /// Sends a list or the manifest, to the disk that has what it names.
    async fn send_index(&self, key: Object, bytes: &Bytes) -> Result<()> {
        self.folder.ensure_same_medium(self.medium).await?;
        self.send(key, bytes).await
    }

    async fn send(&self, key: Object, bytes: &Bytes) -> Result<()> {
        self.folder.store.put(&self.folder.path(key), bytes).await?;
        self.progress.add_sent(bytes.len() as u64);
        Ok(())
    }

    fn range_of(&self, index: SegmentIndex, eighth: u16) -> ByteRange {
        let end = if cold_table::is_cold(index) {
            self.cold_plan.end_at(incremental_plan::range_of(u64::MAX, index, eighth).offset())
        } else {
            self.source.geometry().size
        };
        incremental_plan::range_of(end, index, eighth)
    }

    fn bytes_of(&self, index: SegmentIndex, eighths: Eighths) -> u64 {
        eighths.iter().map(|eighth| self.range_of(index, eighth).length()).sum()
    }
}
