//! The folders of file systems that are gone. Each waits until no backup can need it, and then a
//! task deletes it (`space_comes_back`).

use super::{Row, TaskTable, ids_where};
use crate::MetaState;
use crate::record::Volume;
use crate::record::tasks::{RowId, Work};
use crate::record::tiers::{AbandonedTier, Tier, TierSettings};
use spline_types::VolumeId;

/// A deletion that has failed, or was cancelled, is ordered again after so long.
const RETRY_MS: u64 = 24 * 3600 * 1000;
/// Time for the last attempt of a copy to hear that it must stop.
const COPY_KEEP_SECONDS: u64 = 600;
const FORMER_OWNERS_MAX: usize = 16;

impl AbandonedTier {
    /// All whose mark the folder may have, the last first.
    pub fn owners(&self) -> Vec<u64> {
        [&[self.volume.get()], &self.former_owners[..]].concat()
    }

    fn work(&self) -> Work {
        let TierSettings { store, folder, .. } = self.settings.clone();
        Work::DeleteTier { store, folder, volume: self.volume }
    }
}

impl TaskTable {
    /// The abandoned tiers, each with the open task that deletes it.
    pub fn abandoned_tiers(&self) -> impl Iterator<Item = (RowId, &AbandonedTier, Option<RowId>)> {
        self.abandoned_tiers.iter().map(|(id, row)| {
            let work = row.work();
            (*id, row, self.open.iter().find(|(_, task)| task.work == work).map(|(id, _)| *id))
        })
    }

    /// The abandoned tier with this folder.
    pub fn abandoned(&self, folder: &str) -> Option<&AbandonedTier> {
        self.abandoned_tiers.values().find(|row| row.settings.folder == folder)
    }

    pub(super) fn forget_abandoned(&mut self, is_meant: impl Fn(&TierSettings) -> bool) {
        let ids = ids_where(&self.abandoned_tiers, |row| is_meant(&row.settings));
        ids.into_iter().for_each(|id| self.remove(id));
    }
}

impl MetaState {
    /// For a volume that is erased.
    pub(crate) fn abandon_tier(&mut self, volume: &Volume) {
        if let Some(tier) = volume.tier().filter(|tier| !tier.is_foreign) {
            let Tier { settings, former_owners, .. } = tier.clone();
            let row = AbandonedTier { settings, volume: volume.id, former_owners, due_ms: 0 };
            self.add_task_row(Row::AbandonedTier(row));
        }
    }

    /// For a folder to which a task has copied objects in vain.
    pub(super) fn abandon_copy(&mut self, volume: VolumeId, store: &str, folder: &str) {
        let (store, folder) = (store.to_owned(), folder.to_owned());
        let settings =
            TierSettings { store, folder, after_seconds: 0, keep_seconds: COPY_KEEP_SECONDS };
        let row = AbandonedTier { settings, volume, former_owners: Vec::new(), due_ms: 0 };
        self.add_task_row(Row::AbandonedTier(row));
    }

    /// For a folder that gets an owner again. Later backups of the former owner stay valid.
    pub(crate) fn reclaim_folder(&mut self, Tier { settings, former_owners, .. }: &mut Tier) {
        let Some(row) = self.task_table.abandoned(&settings.folder) else { return };
        settings.keep_seconds = settings.keep_seconds.max(row.settings.keep_seconds);
        *former_owners = row.owners().into_iter().take(FORMER_OWNERS_MAX).collect();
        self.task_table.forget_abandoned(|other| other.folder == settings.folder);
    }

    /// Whether a folder has no owner, and no copy reads it.
    pub(super) fn may_delete_folder(&self, folder: &str) -> bool {
        self.task_table.abandoned(folder).is_some_and(|row| !self.is_folder_read(&row.settings))
    }

    /// Sets the time of a new row, or orders the deletion.
    pub(super) fn advance_abandoned(&mut self, id: RowId, row: AbandonedTier, now_ms: u64) {
        let wait_ms = if row.due_ms == 0 {
            row.settings.keep_seconds.saturating_mul(1000)
        } else {
            let is_ordered = self.task_table.open.values().any(|task| task.work == row.work());
            if !is_ordered && self.may_delete_folder(&row.settings.folder) {
                self.add_task(row.work(), now_ms);
            }
            RETRY_MS
        };
        let due_ms = now_ms.saturating_add(wait_ms);
        self.task_table.put(id, Row::AbandonedTier(AbandonedTier { due_ms, ..row }));
    }
}
