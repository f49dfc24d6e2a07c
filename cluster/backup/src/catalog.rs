//! Lists, finds and pins backups.

use crate::family_folder::FamilyFolder;
use crate::format::{Label, Manifest};
use crate::object_keys::{Key, Object, ROOT, ensure_name};
use crate::store::each;
use crate::{BackupId, BackupRef, Error, Family, Result, Store};
use spline_types::limits::EIGHTH_BYTES;
use spline_types::{Era, Geometry, SegmentIndex, VolumeId};
use std::collections::BTreeSet;

/// What a backup says about itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Info {
    /// The snapshot's size and block size.
    pub geometry: Geometry,
    /// The snapshot's era.
    pub era: Era,
    /// What it tells people.
    pub label: Label,
    /// Bytes in the store of all data that it names.
    pub stored_bytes: u64,
    /// The most bytes that this data takes in a volume, without cold data.
    pub data_bytes: u64,
    /// The segments of the volume that have data, in order.
    pub segments: Vec<SegmentIndex>,
}

impl Info {
    pub(crate) fn of(manifest: &Manifest) -> Self {
        Self {
            geometry: manifest.geometry,
            era: manifest.era,
            label: manifest.label.clone(),
            stored_bytes: manifest.segments.values().map(|segment| segment.stored_bytes).sum(),
            data_bytes: (manifest.volume_segments())
                .map(|(_, segment)| segment.stored.count() * u64::from(EIGHTH_BYTES))
                .sum(),
            segments: manifest.volume_segments().map(|(index, _)| *index).collect(),
        }
    }
}

/// A backup that counts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListedBackup {
    /// Where it lies.
    pub backup: BackupRef,
    /// `None` if its manifest is damaged or archived.
    pub info: Option<Info>,
    /// It was deleted, and only its pins keep it.
    pub deleted: bool,
    /// Who reads it.
    pub pins: Vec<String>,
    /// Objects that it needs, and that are known to be missing or damaged.
    pub damaged_objects: u64,
    /// It is known to need objects in an archive class.
    pub archived: bool,
}

impl Store {
    /// The volumes of all clusters that have anything in the store, in order.
    pub async fn families(&self) -> Result<Vec<Family>> {
        let mut families = Vec::new();
        for cluster in self.folders(&format!("{ROOT}/")).await? {
            if ensure_name("a cluster", &cluster).is_ok() {
                let names = self.folders(&format!("{ROOT}/{cluster}/")).await?;
                let volumes = names.iter().filter_map(|name| name.parse().ok()).map(VolumeId::new);
                families.extend(volumes.map(|volume| Family { cluster: cluster.clone(), volume }));
            }
        }
        families.sort();
        families.dedup();
        Ok(families)
    }

    /// The backups of a volume, oldest first.
    pub async fn list(&self, family: &Family) -> Result<Vec<ListedBackup>> {
        self.list_with(family, &BTreeSet::new()).await
    }

    /// Counts these objects as damaged too, marked or not.
    pub(crate) async fn list_with(
        &self,
        family: &Family,
        damaged: &BTreeSet<Object>,
    ) -> Result<Vec<ListedBackup>> {
        let folder = &FamilyFolder::new(self, family)?;
        let mut family_index = folder.survey_of(&["x/", "p/", "b/", "a/"]).await?;
        family_index.damaged.extend(damaged);

        let family_index = &family_index;
        let mut listed = each(family_index.counted(), |key| async move {
            let id = key.writer().id;
            let (info, damaged_objects, is_archived) = match folder.manifest(key).await {
                Ok(manifest) => (
                    Some(Info::of(&manifest)),
                    count_damage(folder, &manifest, &family_index.damaged).await?,
                    false,
                ),
                Err(Error::Damaged(_)) => (None, 1, false),
                Err(Error::Archived(_)) => (None, 0, true),
                Err(error) => return Err(error),
            };
            let deleted = family_index.deleted.contains(&id);
            let pins = family_index.users(id).cloned().collect();
            Ok(ListedBackup {
                backup: BackupRef { family: family.clone(), id },
                info,
                deleted,
                pins,
                damaged_objects,
                archived: is_archived || family_index.archived.contains(&id),
            })
        })
        .await?;
        if listed.iter().any(|listed| listed.damaged_objects > 0) {
            // What was deleted and swept meanwhile is not damaged.
            let later = folder.family_index().await?;
            listed.retain(|listed| !later.is_dead(listed.backup.id));
        }
        listed.sort_by_key(|listed| (listed.info.as_ref().map(|info| info.era), listed.backup.id));
        Ok(listed)
    }

    /// The backups of all volumes of all clusters, by volume, and then oldest first.
    #[cfg(test)]
    pub(crate) async fn list_all(&self) -> Result<Vec<ListedBackup>> {
        let mut listed =
            each(self.families().await?, |family| async move { self.list(&family).await })
                .await?
                .concat();
        listed.sort_by(|a, b| a.backup.family.cmp(&b.backup.family));
        Ok(listed)
    }

    /// Looks for a backup in all families. It finds a deleted one until that is swept.
    ///
    /// # Errors
    /// [`Error::NotFound`] if there is none.
    pub async fn find(&self, id: BackupId) -> Result<BackupRef> {
        let found = each(self.families().await?, |family| async move {
            let family_index = FamilyFolder::new(self, &family)?.survey_of(&["b/"]).await?;
            Ok(family_index.manifest(id).map(|_| BackupRef { family, id }))
        });
        found.await?.into_iter().flatten().min().ok_or_else(|| self.no_such(id))
    }

    /// Checks a backup as [`Self::pin`] does, for a store that takes no pin. Nothing then keeps a
    /// sweep from removing it once it is deleted.
    pub async fn info(&self, backup: &BackupRef) -> Result<Info> {
        Ok(Info::of(&FamilyFolder::new(self, &backup.family)?.open(backup.id).await?))
    }

    /// Keeps a backup readable until [`Self::unpin`], which must follow also if this call fails.
    /// After that, the name `user` must not be used again: the store may execute the removal once
    /// more.
    ///
    /// # Errors
    /// [`Error::NotFound`] if the backup is not finished, or deleted.
    pub async fn pin(&self, backup: &BackupRef, user: &str) -> Result<Info> {
        ensure_name("a pin", user)?;
        let folder = FamilyFolder::new(self, &backup.family)?;
        // Only spares a pin that would hold what is known to be deleted.
        folder.usable(backup.id).await?;
        Ok(Info::of(&folder.pin(backup.id, user).await?))
    }

    /// Removes a pin, if it exists.
    pub async fn unpin(&self, backup: &BackupRef, user: &str) -> Result<()> {
        ensure_name("a pin", user)?;
        let folder = FamilyFolder::new(self, &backup.family)?;
        match folder.remove(Key::Pin(backup.id, user.into())).await {
            Err(refusal @ Error::ReadOnly(_)) => {
                let family_index = folder.survey_of(&["p/"]).await?;
                let is_pinned = family_index.users(backup.id).any(|other| other == user);
                if is_pinned { Err(refusal) } else { Ok(()) }
            }
            other => other,
        }
    }

    pub(crate) fn no_such(&self, id: BackupId) -> Error {
        Error::NotFound(format!(
            "the backup does not exist or was deleted, see `spline backup ls`: backup={id} \
             store={}",
            self.name
        ))
    }
}

/// How many of these objects a backup needs. Reads only the lists of their segments.
pub(crate) async fn count_damage(
    folder: &FamilyFolder,
    manifest: &Manifest,
    damaged: &BTreeSet<Object>,
) -> Result<u64> {
    let indexes: BTreeSet<_> = damaged.iter().filter_map(|object| object.segment()).collect();
    let mut count = 0;
    for index in indexes {
        let Some(segment) = manifest.segments.get(&index) else { continue };
        count += match folder.list(Object::List(segment.writer, index)).await {
            Ok(list) => {
                let data = list.iter().map(|(eighth, it)| Object::Data(it.writer, index, *eighth));
                data.filter(|object| damaged.contains(object)).count()
            }
            Err(Error::Damaged(_)) => 1,
            Err(Error::Archived(_)) => 0,
            Err(error) => return Err(error),
        };
    }
    Ok(count as u64)
}
