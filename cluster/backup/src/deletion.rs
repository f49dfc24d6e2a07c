//! Deletes a backup: by a mark, or by removals alone if the store has no room for one.

use crate::family_folder::FamilyFolder;
use crate::object_keys::Key;
use crate::referenced_objects::Inventory;
use crate::sweep::Sweep;
use crate::{BackupId, BackupRef, Error, Result, Store};
use futures_util::FutureExt;

/// What a deletion met.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DeletionReport {
    /// The store had no room for a single byte, so a sweep should follow at once.
    pub was_full: bool,
}

impl Store {
    /// Deletes a backup, finished or not. Who has pinned it reads on. A sweep frees the space.
    ///
    /// On a store that takes not even an empty object, the call goes on when it is dropped:
    /// stopping would leave objects without an owner.
    ///
    /// # Errors
    /// [`Error::Full`] on such a store if the backup is pinned, or if it is not finished and
    /// removing its parts has not made room.
    pub async fn delete(&self, backup: &BackupRef) -> Result<DeletionReport> {
        let folder = FamilyFolder::new(self, &backup.family)?;
        let id = backup.id;
        match self.mark(&folder.path(Key::Deleted(id))).await {
            Ok(was_full) => Ok(DeletionReport { was_full }),
            Err(Error::Full(_)) => {
                let ended_early =
                    |error| Error::Unavailable(format!("a deletion ended early: {error}"));
                tokio::spawn(delete_unmarked(folder, id).boxed()).await.map_err(ended_early)??;
                Ok(DeletionReport { was_full: true })
            }
            Err(error) => Err(error),
        }
    }
}

async fn delete_unmarked(folder: FamilyFolder, id: BackupId) -> Result<()> {
    let folder = &folder;
    let family_index = folder.family_index().await?;
    if family_index.deleted.contains(&id) {
        return Ok(());
    }

    let manifests = family_index.manifests.get(&id).into_iter().flatten().copied().collect();
    let named = Inventory::take(folder, manifests).await?;
    // Without manifest and mark, nothing would tell a later sweep what to free. A backup that
    // hinders sweeps itself must go all the same.
    if named.unreadable.is_empty()
        && named.archived.is_empty()
        && Sweep::plan(folder, &[], None).await?.swept.is_blocked
    {
        return Err(Error::Full(format!(
            "the store is full, and nothing can be freed while another backup of this volume is \
             archived; make that one readable with the provider's tools, or make room in the \
             store: store={} backup={id}",
            folder.store.name
        )));
    }
    if let Err(error) = remove_manifests(folder, id, &named).await {
        // Whoever has written a pin meanwhile has found room.
        return if folder.try_mark(Key::Deleted(id)).await? { Ok(()) } else { Err(error) };
    }

    // Only `named` still knows what this backup took from others that were deleted in this way.
    let has_orphans = named.writers().any(|writer| family_index.is_unfinished(writer));
    let mut is_marked = folder.try_mark(Key::Deleted(id)).await?;
    if is_marked && !has_orphans {
        return Ok(());
    }

    let sweep = Sweep::plan(folder, &[], Some((id, &named))).await?;
    for batch in sweep.batches() {
        sweep.remove(folder, batch).await?;
        is_marked = is_marked || folder.try_mark(Key::Deleted(id)).await?;
    }
    if is_marked || !named.manifests.is_empty() {
        Ok(())
    } else {
        // Only the mark keeps an attempt that still runs from finishing the backup.
        folder.mark(Key::Deleted(id)).await
    }
}

/// The missing manifest stands for the mark. A reader pins and then reads the manifest: either that
/// fails, or the pin is seen here.
async fn remove_manifests(folder: &FamilyFolder, id: BackupId, named: &Inventory) -> Result<()> {
    let mut copies = Vec::new();
    for key in &named.manifests {
        let key = folder.path(key);
        let copy = match folder.store.get(&key).await {
            // Nobody can open it.
            Err(Error::Archived(_)) => None,
            other => other?,
        };
        copies.push((key, copy));
    }
    ensure_unpinned(folder, id).await?;

    let remove = async {
        // The latest goes last, so that no earlier one is read in its place.
        for (key, _) in &copies {
            folder.store.remove(key).await?;
        }
        ensure_unpinned(folder, id).await
    };
    let result = remove.await;
    if result.is_err() {
        for (key, copy) in copies.iter().rev() {
            if let Some(copy) = copy {
                folder.store.put(key, copy).await?;
            }
        }
    }
    result
}

async fn ensure_unpinned(folder: &FamilyFolder, id: BackupId) -> Result<()> {
    let family_index = folder.family_index().await?;
    let Some(user) = family_index.users(id).next() else { return Ok(()) };
    Err(Error::Full(format!(
        "the store is full and the backup is in use, delete another one first: store={} \
         backup={id} pin={user:?}",
        folder.store.name
    )))
}
