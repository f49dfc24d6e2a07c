//! Keeps the last backup of each volume true: the newest one that exists and is sound.
//!
//! The end of a backup raises it. Only the stores know of deletions and damage, so they are listed
//! after each deletion, sweep and verification.

use super::Tasks;
use crate::ops::soft_state::store_query::{Question, StoredBackup};
use futures_util::future::join_all;
use spline_metadata::MetaState;
use spline_metadata::command::tasks::{LastBackupChange, TaskCommand};
use spline_metadata::record::tasks::Work;
use spline_metadata::record::{LastBackup, Volume};
use spline_metadata::refusal::Refusal;
use spline_types::ordered::map_of;
use spline_types::{Era, Level, VolumeId};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// Most volumes that one command changes.
const CHANGES_MAX: usize = 512;
/// How long a deletion waits for the stores to name the backup before the deleted one.
const DELETION_WAIT: Duration = Duration::from_secs(5);
/// A store knows the time of a cut only in seconds.
const SECOND_MS: u64 = 1000;

/// Whether the stores are to be listed.
#[derive(Default)]
pub(super) struct Comparison {
    is_requested: AtomicBool,
    has_run: AtomicBool,
}

impl Comparison {
    pub(super) fn request(&self) {
        self.is_requested.store(true, Relaxed);
    }

    pub(super) fn is_due(&self, state: &MetaState, workers: usize) -> bool {
        let tasks = state.task_table();
        // The leader before this one may have died between a sweep and the comparison.
        let is_inherited =
            !self.has_run.load(Relaxed) && tasks.ended.values().any(|it| finds_damage(&it.work));
        state.level() >= Level::STORE_SCRUBS
            && (workers > 0 || tasks.stores().next().is_none())
            && (is_inherited || self.is_requested.load(Relaxed))
    }
}

/// Whether this work may mark backups as damaged, or as sound again.
pub(super) const fn finds_damage(work: &Work) -> bool {
    matches!(work, Work::Sweep { .. } | Work::Verify { .. })
}

impl Tasks {
    /// Follows the deletion of a backup, even while other stores do not answer.
    pub(super) async fn forget_last_backup(&self, deleted: &StoredBackup) -> Result<(), Refusal> {
        if self.context.meta_log.peek(MetaState::level) < Level::STORE_SCRUBS
            || deleted.address.cluster != self.cluster()
        {
            return Ok(());
        }

        let changes = self.context.meta_log.peek(|state| {
            let volumes = state.owners().filter(|volume| is_last_of(volume, deleted));
            let forget =
                |it: &Volume| LastBackupChange { volume: it.id, from: it.last_backup, to: None };
            Vec::from_iter(volumes.map(forget))
        });
        let corrected = async {
            if !changes.is_empty() {
                self.log(TaskCommand::LastBackups(changes)).await?;
                if let Ok(compared) =
                    tokio::time::timeout(DELETION_WAIT, self.compare_last_backups()).await
                {
                    compared?;
                }
            }
            Ok::<_, Refusal>(())
        };
        let corrected = corrected.await;

        // A comparison that ran beside the deletion may still have seen the backup.
        self.last_backups.request();
        corrected
    }

    /// Lists all stores, and corrects the last backups.
    pub(in crate::ops) async fn compare_last_backups(&self) -> Result<(), Refusal> {
        self.last_backups.has_run.store(true, Relaxed);
        self.last_backups.is_requested.store(false, Relaxed);
        let meta_log = &self.context.meta_log;
        let before =
            meta_log.read(|state| map_of(state.owners().map(|it| (it.id, it.last_backup)))).await?;
        let stores = meta_log.peek(|state| {
            Vec::from_iter(state.task_table().stores().map(|it| it.location.clone()))
        });

        let mut listing = Listing {
            families: BTreeMap::new(),
            is_complete: !stores.iter().any(|store| store.has_had_several_disks()),
        };
        let cluster = self.cluster();
        for answer in
            join_all(stores.iter().map(|it| self.listed(&it.name, Question::ListAll))).await
        {
            listing.is_complete &= answer.is_ok();
            for backup in answer.into_iter().flatten().filter(|it| it.address.cluster == cluster) {
                listing.families.entry(backup.address.volume).or_default().push(backup);
            }
        }

        let changes = meta_log.peek(|state| {
            let unchanged = state.owners().filter(|it| before.get(&it.id) == Some(&it.last_backup));
            Vec::from_iter(unchanged.filter_map(|volume| listing.correction(volume)))
        });
        for batch in changes.chunks(CHANGES_MAX) {
            self.log(TaskCommand::LastBackups(batch.to_vec())).await?;
        }
        Ok(())
    }
}

/// The backups of this cluster, by their volumes.
struct Listing {
    families: BTreeMap<VolumeId, Vec<StoredBackup>>,
    /// No store has failed to answer, and none has disks that are not mounted.
    is_complete: bool,
}

impl Listing {
    fn correction(&self, volume: &Volume) -> Option<LastBackupChange> {
        let own = self.families.get(&volume.id).into_iter().flatten();
        let mut backups = Vec::from_iter(own);
        // A move gives a volume a new id, and its earlier backups have the ids before that.
        if volume.identity() < volume.id {
            let earlier = self.families.range(volume.identity()..volume.id);
            backups.extend(earlier.flat_map(|(_, all)| all).filter(|backup| {
                backup.address.volume == volume.identity() || is_last_of(volume, backup)
            }));
        }

        let is_good = |backup: &StoredBackup| !backup.deleted && backup.is_sound();
        let last = Vec::from_iter(backups.iter().filter(|backup| is_last_of(volume, backup)));
        let sound = backups.iter().filter(|backup| is_good(backup) && !backup.unreadable);
        let mut to = sound.map(|backup| as_last_of(volume, backup)).max();
        let may_be_elsewhere = last.is_empty() && !self.is_complete;
        if may_be_elsewhere || last.iter().any(|backup| is_good(backup)) {
            to = to.max(volume.last_backup);
        }

        let from = volume.last_backup;
        (to != from).then_some(LastBackupChange { volume: volume.id, from, to })
    }
}

/// What a volume's row says of one of its backups. The eras begin anew with each move.
fn as_last_of(volume: &Volume, backup: &StoredBackup) -> LastBackup {
    let era = if backup.address.volume == volume.id { backup.era } else { Era::default() };
    LastBackup { era, cut_ms: backup.created_ms }
}

/// Whether a backup has the state that the volume's row names.
fn is_last_of(volume: &Volume, backup: &StoredBackup) -> bool {
    let is_of_volume = [volume.id, volume.identity()].contains(&backup.address.volume)
        || backup.volume == volume.name.as_str();
    let found = as_last_of(volume, backup);
    is_of_volume
        && volume.last_backup.is_some_and(|last| {
            last.era == found.era && last.cut_ms / SECOND_MS == found.cut_ms / SECOND_MS
        })
}
