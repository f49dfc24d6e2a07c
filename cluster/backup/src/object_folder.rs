//! The objects of a tier as they are stored, for workers: they copy and verify them, and have no
//! key. Must never know which objects are needed.

use crate::family_folder::compute;
use crate::object_keys::ROOT;
use crate::store::each;
use crate::tier_format::{Frames, data_bytes, frames_around, stored_range};
use crate::{ColdObject, Error, Progress, Result, Store, TIER_VERSION, TierFolder, TierObject};
use bytes::Bytes;
use rand::seq::SliceRandom;
use spline_types::limits::EIGHTH_BYTES;
use std::collections::BTreeSet;
use std::ops::Range;

/// An object counts as lost after so many reads. Fewer may be the fault of the way.
const READS_MAX: usize = 4;

/// An object that a snapshot names.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NeededObject {
    /// Its name and length.
    pub object: ColdObject,
    /// The snapshot may do without it, as when its volume has the same data.
    pub is_dispensable: bool,
}

/// What verifications have found in the folders of tiers.
#[derive(Debug, Default)]
pub struct ColdFindings {
    /// All that were looked at, so that each is read once.
    seen: BTreeSet<TierObject>,
    /// Objects that were read.
    pub objects: u64,
    /// Objects that are missing or damaged.
    pub damaged: BTreeSet<TierObject>,
    /// Objects in an archive class.
    pub archived_objects: u64,
}

/// The folder of a tier. Clones share the store.
#[derive(Clone)]
pub struct ObjectFolder {
    store: Store,
    /// Ends with a slash.
    path: String,
    is_encrypted: bool,
}

impl ObjectFolder {
    /// As [`TierFolder::new`]. Of encrypted objects it can check only the lengths.
    pub fn new(store: Store, folder: &str, is_encrypted: bool) -> Result<Self> {
        TierFolder::new(store.clone(), folder, None)?;
        Ok(Self { store, path: format!("{ROOT}/{folder}/"), is_encrypted })
    }

    fn key(&self, object: ColdObject) -> String {
        format!("{}{}", self.path, object.name)
    }

    fn lost(&self, object: ColdObject) -> Error {
        Error::Damaged(format!(
            "an object is missing or damaged: store={} key={}",
            self.store.name,
            self.key(object)
        ))
    }

    /// All objects. `None` if the folder has not even an owner mark.
    pub async fn list(&self) -> Result<Option<Vec<ColdObject>>> {
        let items = self.store.items(&self.path).await?;
        let objects = items.iter().filter_map(|item| {
            ColdObject::new(TierObject::parse(&item.name)?, data_bytes(item.length))
        });
        Ok((!items.is_empty()).then_some(objects.collect()))
    }

    /// Whether an object is there with its length.
    pub(crate) async fn has(&self, object: ColdObject) -> Result<bool> {
        let key = self.key(object);
        let length = self.store.repeat("get", || self.store.backend.length(&key)).await?;
        Ok(length == Some(object.stored_bytes()))
    }

    /// Copies an object that `target` lacks. Returns the bytes that were sent.
    pub async fn copy_to(&self, target: &Self, object: ColdObject) -> Result<u64> {
        if target.has(object).await? {
            return Ok(0);
        }
        let bytes = self.store.get(&self.key(object)).await?.ok_or_else(|| self.lost(object))?;
        target.store.put(&target.key(object), &bytes).await.map(|()| bytes.len() as u64)
    }

    /// Reads a range of an object's stored bytes, and checks the frames that it touches.
    ///
    /// # Errors
    /// [`Error::Damaged`] if the object is missing, or is not what was written.
    pub(crate) async fn read(&self, object: ColdObject, range: Range<u64>) -> Result<Bytes> {
        let (name, key) = (object.name, self.key(object));
        if name.version != TIER_VERSION {
            return Err(Error::Refused(format!(
                "an object has an unknown version, upgrade the worker: key={key} \
                 known={TIER_VERSION}"
            )));
        }
        let frames = frames_around(&range, object.data_bytes.into());
        let stored = stored_range(&frames);
        let start = stored.start.min(range.start);
        let length = (stored.end - start) as usize;

        let mut before = None;
        for _ in 0..READS_MAX {
            let download = self.store.get_range(&key, start..stored.end);
            let answer = self.store.in_turn(length, download).await?;
            let Some(bytes) = answer.filter(|bytes| bytes.len() == length) else {
                self.store.metrics.wrong_answers.inc();
                continue;
            };

            let is_intact = if self.is_encrypted {
                // Only a second read shows what was altered on its way.
                !self.store.backend.may_alter()
                    || before.replace(bytes.clone()).as_ref() == Some(&bytes)
            } else {
                let frames = frames.clone();
                compute(bytes.slice((stored.start - start) as usize..), move |stored| {
                    Frames::of(name, None).and_then(|it| it.open(&frames, stored)).is_some()
                })
                .await?
            };
            if is_intact {
                let wanted = (range.start - start) as usize..(range.end - start) as usize;
                return Ok(bytes.slice(wanted));
            }
        }
        Err(self.lost(object))
    }

    /// Reads a random `percent` of the objects that `findings` lacks, and adds them there.
    pub async fn verify(
        &self,
        needed: &[NeededObject],
        percent: u32,
        findings: &mut ColdFindings,
        progress: &Progress,
    ) -> Result<()> {
        let mut chosen = needed.to_vec();
        chosen.retain(|it| !it.is_dispensable && findings.seen.insert(it.object.name));
        chosen.shuffle(&mut rand::rng());
        chosen.truncate((chosen.len() * percent as usize).div_ceil(100));
        progress.add_total(chosen.iter().map(|it| it.object.stored_bytes()).sum());

        let reads = each(chosen, |NeededObject { object, .. }| async move {
            let failure = match self.read_whole(object, progress).await {
                Err(error @ (Error::Damaged(_) | Error::Archived(_))) => Some(error),
                read => read.map(|()| None)?,
            };
            progress.add_done(object.stored_bytes());
            Ok((object.name, failure))
        });
        for (name, failure) in reads.await? {
            match failure {
                None => findings.objects += 1,
                Some(Error::Archived(_)) => findings.archived_objects += 1,
                Some(error) => {
                    tracing::error!(%error, "cold data that a backup needs is lost");
                    findings.objects += 1;
                    findings.damaged.insert(name);
                }
            }
        }
        Ok(())
    }

    async fn read_whole(&self, object: ColdObject, progress: &Progress) -> Result<()> {
        let length = object.stored_bytes();
        for start in (0..length).step_by(EIGHTH_BYTES as usize) {
            let part = self.read(object, start..length.min(start + u64::from(EIGHTH_BYTES)));
            progress.add_read(part.await?.len() as u64);
        }
        Ok(())
    }
}
