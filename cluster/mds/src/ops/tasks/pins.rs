//! Keeps this cluster from deleting the data of a restored volume whose store took no pin, because
//! it was read-only or full.

use super::Tasks;
use crate::ops::soft_state::store_query::{Question, Reply};
use spline_metadata::MetaState;
use spline_metadata::record::tasks::{Address, Location};
use spline_metadata::refusal::Refusal;
use std::sync::{Arc, MutexGuard, Weak};

impl Tasks {
    /// Deletes a backup, after it has all the pins that this cluster needs.
    pub(super) async fn delete_pinned(
        &self,
        store: Location,
        backup: &Address,
    ) -> Result<Reply, Refusal> {
        // Before the rows are read: a restore adds its row and then looks here, so one of the two
        // sees the other.
        let deletion = Arc::new(backup.clone());
        self.deletions().push(Arc::downgrade(&deletion));

        self.context.meta_log.read(|state| state.ensure_not_restoring(backup)).await??;

        let users = |state: &MetaState| {
            let pins = state.task_table().pins.values().filter(|pin| pin.backup == *backup);
            Vec::from_iter(pins.map(|pin| pin.user.clone()))
        };
        let mut missing = self.context.meta_log.read(users).await?;
        if !missing.is_empty() {
            let listed = self
                .ask_at(store.clone(), Question::ListVolume(backup.cluster.clone(), backup.volume))
                .await?;
            let listed = listed
                .backups
                .iter()
                .find(|listed| listed.address.id == backup.id && !listed.deleted);
            missing.retain(|user| listed.is_some_and(|listed| !listed.pins.contains(user)));
        }

        for user in missing {
            let pinned =
                self.ask_at(store.clone(), Question::Pin(backup.clone(), user.clone())).await;
            pinned.map_err(|why| {
                Refusal::in_use(format!(
                    "a restored volume reads this backup, and it can not be pinned; flatten or \
                     delete that volume first: backup={} cause={why}",
                    backup.id
                ))
            })?;
            // Its removal may have overtaken it.
            if !self.context.meta_log.read(users).await?.contains(&user) {
                self.ask_at(store.clone(), Question::Unpin(backup.clone(), user)).await?;
            }
        }
        self.ask_at(store, Question::Delete(backup.clone())).await
    }

    pub(super) fn is_being_deleted(&self, backup: &Address) -> bool {
        self.deletions().iter().filter_map(Weak::upgrade).any(|other| *other == *backup)
    }

    /// Those that are under way.
    fn deletions(&self) -> MutexGuard<'_, Vec<Weak<Address>>> {
        let mut all = self.deleting.lock();
        all.retain(|deletion| deletion.strong_count() > 0);
        all
    }
}
