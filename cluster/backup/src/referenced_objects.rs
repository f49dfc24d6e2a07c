//! Everything that some manifests name, for sweeps and verifications.

use crate::error::is_damaged;
use crate::family_folder::FamilyFolder;
use crate::format::{Entry, Label, Manifest};
use crate::live_backups::FamilyIndex;
use crate::object_keys::{Key, Object};
use crate::store::{PARALLEL, each};
use crate::{BackupId, Error, Result};
use futures_util::{StreamExt, stream};
use spline_types::Era;
use std::collections::{BTreeMap, BTreeSet};

/// A backup that lacks its cold data, and so depends on the folder of its tier.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DependentBackup {
    /// Its id.
    pub id: BackupId,
    /// That of its snapshot.
    pub era: Era,
    /// It names the tier.
    pub label: Label,
}

#[derive(Default)]
pub(crate) struct Inventory {
    pub(crate) manifests: BTreeSet<Object>,
    pub(crate) lists: BTreeSet<Object>,
    pub(crate) data: BTreeMap<Object, Entry>,
    /// Manifests and lists that are missing or damaged. What they name is not known.
    pub(crate) unreadable: BTreeSet<Object>,
    /// Nor is it known of these, which are in an archive class.
    pub(crate) archived: BTreeSet<Object>,
    pub(crate) dependent: Vec<DependentBackup>,
}

impl Inventory {
    /// Reads the manifests, and each of their lists once.
    pub(crate) async fn take(folder: &FamilyFolder, manifests: Vec<Object>) -> Result<Self> {
        let mut all = Self { manifests: manifests.iter().copied().collect(), ..Self::default() };
        let mut lists = BTreeSet::new();
        let mut reads = stream::iter(manifests)
            .map(|key| async move { (key, folder.manifest(key).await) })
            .buffer_unordered(PARALLEL);
        while let Some((key, manifest)) = reads.next().await {
            let Some(Manifest { era, label, segments, .. }) = all.note(key, manifest)? else {
                continue;
            };
            for (index, segment) in segments {
                lists.insert((index, Object::List(segment.writer, index)));
            }
            if label.tier.is_some() && label.cold_data.is_none() {
                all.dependent.push(DependentBackup { id: key.writer().id, era, label });
            }
        }
        let mut reads = stream::iter(lists)
            .map(|(index, key)| async move { (index, key, folder.list(key).await) })
            .buffer_unordered(PARALLEL);
        while let Some((index, key, list)) = reads.next().await {
            all.lists.insert(key);
            let entries = all.note(key, list)?.into_iter().flatten();
            all.data.extend(
                entries.map(|(eighth, entry)| (Object::Data(entry.writer, index, eighth), entry)),
            );
        }
        Ok(all)
    }

    /// Notes a manifest or list that could not be read.
    fn note<T>(&mut self, key: Object, read: Result<T>) -> Result<Option<T>> {
        match read {
            Err(Error::Damaged(_)) => self.unreadable.insert(key),
            Err(Error::Archived(_)) => self.archived.insert(key),
            other => return other.map(Some),
        };
        Ok(None)
    }

    /// The backup that wrote each list and each data object.
    pub(crate) fn writers(&self) -> impl Iterator<Item = BackupId> {
        self.lists.iter().chain(self.data.keys()).map(|object| object.writer().id)
    }

    pub(crate) fn names(&self, object: &Object) -> bool {
        self.data.contains_key(object)
            || self.lists.contains(object)
            || self.manifests.contains(object)
    }
}

/// Objects that a backup needs, and that are missing or damaged.
#[derive(Default)]
pub(crate) struct Damage {
    pub(crate) objects: BTreeSet<Object>,
    /// The marks that a full or read-only store has not taken.
    pub(crate) unwritten: Vec<Key>,
}

/// Marks those of the unreadable objects that one of `backups` still needs, and that fail once more
/// after the store has answered listings. The others were deleted and swept meanwhile, or a proxy
/// answered for a store that was away.
pub(crate) async fn mark_damage(
    folder: &FamilyFolder,
    suspects: BTreeSet<Object>,
    backups: fn(&FamilyIndex) -> Vec<Object>,
) -> Result<Damage> {
    if suspects.is_empty() {
        return Ok(Damage::default());
    }

    let family_index = folder.family_index().await?;
    let needed = &Inventory::take(folder, backups(&family_index)).await?;
    let confirmed = each(suspects.into_iter().collect(), |key| async move {
        let is_confirmed = match needed.data.get(&key) {
            Some(entry) => is_damaged(folder.data_in_turn(key, *entry).await)?,
            None => needed.unreadable.contains(&key),
        };
        Ok(is_confirmed.then_some(key))
    });
    let objects: BTreeSet<_> = confirmed.await?.into_iter().flatten().collect();

    let mut marks = Vec::new();
    for object in objects.difference(&family_index.damaged) {
        tracing::error!(
            store = %folder.store.name,
            key = folder.path(object),
            "an object of a backup is missing or damaged"
        );
        folder.store.metrics.damaged_objects.inc();
        marks.push(Key::Damaged(*object));
    }
    Ok(Damage { unwritten: folder.try_marks(marks).await?, objects })
}
