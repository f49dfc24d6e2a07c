//! Reads backups and compares their hashes.

use crate::error::if_intact;
use crate::inventory::{Inventory, mark_damage};
use crate::key::Key;
use crate::shelf::Shelf;
use crate::store::each;
use crate::survey::Survey;
use crate::{BackupId, Error, Family, Progress, Result, Store};
use rand::seq::SliceRandom;
use std::collections::BTreeSet;

/// What a verification found.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Verified {
    /// Data objects that it read.
    pub objects: u64,
    /// Their bytes in the store.
    pub read_bytes: u64,
    /// Objects that are missing or damaged.
    pub damaged_objects: u64,
    /// If there are any: all damaged backups of the volume.
    pub hurt: Vec<BackupId>,
}

impl Store {
    /// Verifies the backups of a volume, or `only` one: all manifests and lists, a random `percent` of the data, and whatever is marked as
    /// damaged. It marks what is damaged, so that the next backup uploads it anew, and unmarks what is intact again.
    ///
    /// # Errors
    /// [`Error::NotFound`] if `only` names no backup that counts. Damage is no error.
    pub async fn verify(
        &self,
        family: &Family,
        only: Option<BackupId>,
        percent: u32,
        progress: &Progress,
    ) -> Result<Verified> {
        if percent > 100 {
            return Err(Error::Invalid(format!("not a part, use 0% to 100%: value={percent}%")));
        }
        let shelf = &Shelf::new(self, family)?;
        let survey = shelf.survey().await?;
        let mut manifests = survey.counted();
        if let Some(id) = only {
            manifests =
                vec![survey.manifest(id).filter(|_| !survey.is_dead(id)).ok_or_else(|| self.no_such(id))?];
        }
        let inventory = Inventory::take(shelf, manifests).await?;
        let data = inventory.data.iter().map(|(key, entry)| (*key, *entry));
        let (marked, mut chosen): (Vec<_>, Vec<_>) = data.partition(|(key, _)| survey.damaged.contains(key));
        chosen.shuffle(&mut rand::rng());
        chosen.truncate((chosen.len() * percent as usize).div_ceil(100));
        chosen.extend(marked);
        let (objects, read_bytes) =
            (chosen.len() as u64, chosen.iter().map(|(_, entry)| u64::from(entry.length)).sum());
        progress.add_total(read_bytes);
        let bad = each(chosen, |(key, entry)| async move {
            let data = if_intact(shelf.data(key, entry).await)?;
            progress.add_read(entry.length.into());
            progress.add_done(entry.length.into());
            Ok(data.is_none().then_some(key))
        });
        let bad: BTreeSet<_> = bad.await?.into_iter().flatten().chain(inventory.unreadable.clone()).collect();
        let mended = survey.damaged.difference(&bad).filter(|key| inventory.names(key)).copied().collect();
        each(mended, |key| shelf.remove(Key::Damaged(key))).await?;
        let damaged_objects = mark_damage(shelf, bad, Survey::counted).await?.len() as u64;
        let listed = if damaged_objects > 0 { self.list(family).await? } else { Vec::new() };
        let hurt = listed
            .iter()
            .filter(|listed| listed.damaged_objects > 0)
            .map(|listed| listed.backup.id)
            .collect();
        Ok(Verified { objects, read_bytes, damaged_objects, hurt })
    }
}
