//! Reads backups and compares their hashes.

use crate::archived_objects;
use crate::family_folder::FamilyFolder;
use crate::live_backups::FamilyIndex;
use crate::object_keys::{Key, Object};
use crate::referenced_objects::{DependentBackup, Inventory, mark_damage};
use crate::store::each;
use crate::{BackupId, Error, Family, Progress, Result, Store};
use rand::seq::SliceRandom;

/// What a verification found.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct VerifyReport {
    /// Backups that it looked at. If a whole store has none, nothing was verified.
    pub backups: u64,
    /// Data objects that it read.
    pub objects: u64,
    /// Their bytes in the store.
    pub read_bytes: u64,
    /// Objects that are missing or damaged.
    pub damaged_objects: u64,
    /// Those of them that a full or read-only store did not let it mark. New backups may name
    /// these.
    pub unmarked_objects: u64,
    /// Objects that it could not read, because they are in an archive class.
    pub archived_objects: u64,
    /// If any are damaged: all damaged backups of the volume.
    pub hurt: Vec<BackupId>,
    /// Those that also need objects of a tier, which it has not read.
    pub dependent: Vec<DependentBackup>,
}

impl Store {
    /// Verifies the backups of a volume, or `only` one: all manifests and lists, a random `percent`
    /// of the data, and whatever is marked as damaged. It marks what is damaged or archived, so
    /// that the next backup uploads it anew, and unmarks what is intact again.
    ///
    /// # Errors
    /// [`Error::NotFound`] if `only` names no backup that counts. Damage is no error.
    pub async fn verify(
        &self,
        family: &Family,
        only: Option<BackupId>,
        percent: u32,
        progress: &Progress,
    ) -> Result<VerifyReport> {
        if percent > 100 {
            return Err(Error::Invalid(format!("not a part, use 0% to 100%: value={percent}%")));
        }
        let folder = &FamilyFolder::new(self, family)?;
        let medium = folder.medium().await?;
        let family_index = folder.family_index().await?;
        let mut manifests = family_index.counted();
        if let Some(id) = only {
            let manifest = family_index.manifest(id).filter(|_| !family_index.is_dead(id));
            manifests = vec![manifest.ok_or_else(|| self.no_such(id))?];
        }
        let inventory = Inventory::take(folder, manifests).await?;
        let data = inventory.data.iter().map(|(key, entry)| (*key, *entry));
        let (marked, mut chosen): (Vec<_>, Vec<_>) =
            data.partition(|(key, _)| family_index.damaged.contains(key));
        chosen.shuffle(&mut rand::rng());
        chosen.truncate((chosen.len() * percent as usize).div_ceil(100));
        chosen.extend(marked);
        progress.add_total(chosen.iter().map(|(_, entry)| u64::from(entry.length)).sum());

        let reads = each(chosen, |(key, entry)| async move {
            let read = match folder.data_in_turn(key, entry).await {
                Ok(_) => Read::Intact,
                Err(Error::Damaged(_)) => Read::Damaged,
                Err(Error::Archived(_)) => Read::Archived,
                Err(error) => return Err(error),
            };
            let length = u64::from(entry.length);
            progress.add_read(if read == Read::Archived { 0 } else { length });
            progress.add_done(length);
            Ok((key, length, read))
        });
        let mut bad = inventory.unreadable.clone();
        let mut archived = inventory.archived.clone();
        let mut verified =
            VerifyReport { backups: inventory.manifests.len() as u64, ..VerifyReport::default() };
        for (key, length, read) in reads.await? {
            if read == Read::Archived {
                archived.insert(key);
                continue;
            }
            bad.extend((read == Read::Damaged).then_some(key));
            verified.objects += 1;
            verified.read_bytes += length;
        }
        folder.ensure_same_medium(medium).await?;

        let is_intact = |key: &&Object| inventory.names(key) && !archived.contains(key);
        let repaired = family_index.damaged.difference(&bad).filter(is_intact).copied().collect();
        match each(repaired, |key| folder.remove(Key::Damaged(key))).await {
            Ok(_) | Err(Error::ReadOnly(_)) => (),
            Err(error) => return Err(error),
        }

        let needy = archived_objects::backups(folder, family_index.counted(), &archived).await?;
        folder.try_marks(needy.into_iter().map(Key::Archived).collect()).await?;

        let damage = mark_damage(folder, bad, FamilyIndex::counted).await?;
        if !damage.objects.is_empty() {
            let listed = self.list_with(family, &damage.objects).await?;
            let hurt = listed.iter().filter(|listed| listed.damaged_objects > 0);
            verified.hurt = hurt.map(|listed| listed.backup.id).collect();
        }
        Ok(VerifyReport {
            damaged_objects: damage.objects.len() as u64,
            unmarked_objects: damage.unwritten.len() as u64,
            archived_objects: archived.len() as u64,
            dependent: inventory.dependent.clone(),
            ..verified
        })
    }
}

#[derive(PartialEq, Eq)]
enum Read {
    Intact,
    Damaged,
    Archived,
}
