//! The folder of one family: reads and writes its objects and marks, and checks what it reads.

use crate::format::{self, Entry, List, Manifest, Unreadable};
use crate::live_backups::FamilyIndex;
use crate::object_keys::{Key, Object, ROOT, ensure_name};
use crate::store::{aside, each};
use crate::{BackupId, Error, Family, Result, Store};
use bytes::Bytes;
use std::fmt::Display;

/// An object counts as damaged after so many wrong answers in a row. Fewer may be the fault of the
/// way, or of one of the store's replicas.
const READS_MAX: usize = 4;
/// A file counts as damaged after so many reads have failed, each with its retries.
const FAILED_READS_MAX: usize = 2;
/// The content of marks. Some servers take empty objects for folders.
const MARK: &[u8] = b"\n";

impl Store {
    /// Writes an object that says everything by its key. Returns whether the store was full: an
    /// empty file takes no block, so it often still fits.
    pub(crate) async fn mark(&self, key: &str) -> Result<bool> {
        match self.put(key, &Bytes::from_static(MARK)).await {
            Err(full @ Error::Full(_)) => {
                self.put(key, &Bytes::new()).await.map(|()| true).map_err(|_| full)
            }
            other => other.map(|()| false),
        }
    }
}

/// Which disk a store was on, if it is on one that can be swapped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Medium(Option<u64>);

#[derive(Clone)]
pub(crate) struct FamilyFolder {
    pub(crate) store: Store,
    prefix: String,
}

impl FamilyFolder {
    pub(crate) fn new(store: &Store, family: &Family) -> Result<Self> {
        ensure_name("a cluster", &family.cluster)?;
        Ok(Self {
            store: store.clone(),
            prefix: format!("{ROOT}/{}/{}/", family.cluster, family.volume),
        })
    }

    pub(crate) fn path(&self, key: impl Display) -> String {
        format!("{}{key}", self.prefix)
    }

    pub(crate) async fn mark(&self, key: Key) -> Result<()> {
        self.store.mark(&self.path(key)).await.map(drop)
    }

    /// Returns false if the store is full or read-only.
    pub(crate) async fn try_mark(&self, key: Key) -> Result<bool> {
        match self.mark(key).await {
            Err(Error::Full(_) | Error::ReadOnly(_)) => Ok(false),
            other => other.map(|()| true),
        }
    }

    /// Returns those marks that a full or read-only store has not taken.
    pub(crate) async fn try_marks(&self, keys: Vec<Key>) -> Result<Vec<Key>> {
        let left =
            each(
                keys,
                |key| async move { Ok((!self.try_mark(key.clone()).await?).then_some(key)) },
            );
        Ok(left.await?.into_iter().flatten().collect())
    }

    pub(crate) async fn medium(&self) -> Result<Medium> {
        self.store.repeat("list", || self.store.backend.medium()).await.map(Medium)
    }

    /// Fails if the disk was swapped: what was read from one, or written to it, says nothing about
    /// the other.
    pub(crate) async fn ensure_same_medium(&self, before: Medium) -> Result<()> {
        if before.0.is_none() || self.medium().await? == before {
            return Ok(());
        }
        Err(Error::Unavailable(format!(
            "the store's disk was swapped meanwhile, try again: store={}",
            self.store.name
        )))
    }

    /// Fails if a backup that somebody reads has left no trace on a disk that can be swapped. That
    /// is no damage: it is on another disk.
    pub(crate) async fn ensure_disk_has(
        &self,
        family_index: &FamilyIndex,
        id: BackupId,
    ) -> Result<()> {
        if !family_index.is_unfinished(id) || self.medium().await?.0.is_none() {
            return Ok(());
        }
        Err(Error::Unavailable(format!(
            "the backup is not on this disk, mount the one that has it: store={} backup={id}",
            self.store.name
        )))
    }

    pub(crate) async fn remove(&self, key: Key) -> Result<()> {
        self.store.remove(&self.path(key)).await
    }

    /// Lists deletions, then pins, then manifests. `backup_restores` depends on this order. A
    /// reader pins and then looks for the deletion: so who sees a deletion that the reader missed,
    /// sees the pin. A backup writes its manifest and then unpins its base: so who misses the pin,
    /// sees the manifest.
    pub(crate) async fn family_index(&self) -> Result<FamilyIndex> {
        self.survey_of(&["x/", "p/", "b/"]).await
    }

    /// An index of the family that knows only these folders.
    pub(crate) async fn survey_of(&self, folders: &[&str]) -> Result<FamilyIndex> {
        let mut family_index = FamilyIndex::default();
        for prefix in folders {
            for name in self.store.names(&self.path(prefix)).await? {
                family_index.add(format!("{prefix}{name}"));
            }
        }
        Ok(family_index)
    }

    /// Pins a backup, and returns its manifest if it was not deleted before. The pin stays in any
    /// case.
    pub(crate) async fn pin(&self, id: BackupId, user: &str) -> Result<Manifest> {
        self.mark(Key::Pin(id, user.into())).await?;
        self.open(id).await
    }

    /// The manifest, if the backup is finished and not deleted.
    pub(crate) async fn open(&self, id: BackupId) -> Result<Manifest> {
        match self.manifest(self.usable(id).await?).await {
            // Unless it was deleted and swept meanwhile.
            Err(damage @ Error::Damaged(_)) => self.usable(id).await.and(Err(damage)),
            other => other,
        }
    }

    /// The manifest's key, if the backup is finished and not deleted.
    pub(crate) async fn usable(&self, id: BackupId) -> Result<Object> {
        let family_index = self.survey_of(&["x/", "b/"]).await?;
        family_index
            .manifest(id)
            .filter(|_| !family_index.deleted.contains(&id))
            .ok_or_else(|| self.store.no_such(id))
    }

    pub(crate) async fn manifest(&self, key: Object) -> Result<Manifest> {
        self.read(key, move |bytes| format::decode_manifest(key, bytes)).await
    }

    pub(crate) async fn list(&self, key: Object) -> Result<List> {
        self.read(key, move |bytes| format::decode_list(key, bytes)).await
    }

    /// The trimmed content of an eighth.
    pub(crate) async fn data(&self, key: Object, entry: Entry) -> Result<Bytes> {
        self.read(key, move |bytes| format::unpack(bytes, &entry)).await
    }

    /// Like [`Self::data`], for tasks, which take turns on a slow line. A file that keeps failing
    /// while its folder can be listed has a bad sector, and counts as damaged.
    pub(crate) async fn data_in_turn(&self, key: Object, entry: Entry) -> Result<Bytes> {
        let read = || self.store.in_turn(entry.length as usize, self.data(key, entry));
        for _ in 0..FAILED_READS_MAX {
            match read().await {
                Err(Error::Unavailable(_)) if self.store.is_directory => {
                    self.survey_of(&["b/"]).await?;
                }
                other => return other,
            }
        }
        Err(Error::Damaged(format!(
            "an object cannot be read, check the store's disk: store={} key={}",
            self.store.name,
            self.path(key)
        )))
    }

    async fn read<T: Send + 'static>(
        &self,
        key: Object,
        decode: impl Fn(&[u8]) -> Result<T, Unreadable> + Copy + Send + 'static,
    ) -> Result<T> {
        let store = &self.store.name;
        let key = self.path(key);
        let mut state = "missing";
        for _ in 0..READS_MAX {
            if let Some(bytes) = self.store.get(&key).await? {
                match compute(bytes, decode).await? {
                    Ok(value) => return Ok(value),
                    Err(Unreadable::Damaged) => state = "damaged",
                    Err(Unreadable::Newer(version)) => {
                        return Err(Error::Refused(format!(
                            "a newer build wrote this backup, install it on the workers: \
                             store={store} key={key} version={version}"
                        )));
                    }
                }
            }
            self.store.metrics.wrong_answers.inc();
        }
        Err(Error::Damaged(format!(
            "an object is {state}, `spline backup verify` finds the backups that need it: \
             store={store} key={key}"
        )))
    }
}

/// Hashes, packs or decodes bytes: on another thread, unless they are too few to be worth the way
/// there.
pub(crate) async fn compute<T: Send + 'static>(
    bytes: Bytes,
    work: impl FnOnce(&[u8]) -> T + Send + 'static,
) -> Result<T> {
    const FEW_BYTES: usize = 1024;
    if bytes.len() <= FEW_BYTES { Ok(work(&bytes)) } else { aside(move || work(&bytes)).await }
}
