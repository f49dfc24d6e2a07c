//! Overwrites in bulk: a restore in place, and the load of a diff (`mixture_is_marked`).
//!
//! The volume is marked before the first write. The mark ends with the last write, or with a
//! rollback. Until then `access` lets nobody else use the content, and the backup is kept. Must
//! never know: what is written.

use crate::MetaState;
use crate::access::Operation;
use crate::command::overwrites::OverwriteCommand;
use crate::command::{Answer, Outcome};
use crate::record::overwrites::{MarkedRestore, Overwrite};
use crate::record::snapshots::{Snapshot, SnapshotId};
use crate::record::tasks::{Address, Attempt, InPlaceRestore, Pin, RowId, Stage, Work};
use crate::record::{Gateway, Volume};
use crate::refusal::Refusal;
use spline_types::limits::VOLUME_SNAPSHOTS_MAX;
use spline_types::{Epoch, Level, VolumeId};

/// How the name of the snapshot with the former content begins.
const SNAPSHOT_WORD: &str = "before-restore";
/// How it begins instead if the volume had a mark in doubt.
const DOUBTFUL_WORD: &str = "possibly-incomplete";
/// The label by which the snapshot with the former content names the backup.
const BACKUP_LABEL: &str = "restored-backup";
/// Restores may take a volume so far beyond its limit of snapshots.
const RESERVED_SNAPSHOTS: usize = 16;
/// The gateway id of a restoring worker begins so.
const RESTORER: &str = "restore:";

impl Attempt {
    /// The gateway id with which an attempt at a restore opens its volume.
    pub fn holder(self) -> String {
        format!("{RESTORER}{}.{}", self.task, self.number)
    }
}

impl Volume {
    /// The restore in place that has marked it.
    pub fn marked_restore(&self) -> Option<&MarkedRestore> {
        self.overwrite.as_ref()?.restore.as_ref()
    }
}

impl MetaState {
    /// The marked volumes, also those in the trash.
    pub fn overwritten(&self) -> impl Iterator<Item = &Volume> {
        self.snapshots.overwritten.iter().filter_map(|id| self.owner(*id))
    }

    /// The marked volume that needs a pin.
    pub(crate) fn overwritten_from(&self, pin: &Pin) -> Option<&Volume> {
        let has_pin = |it: &MarkedRestore| self.task_table.pins.get(&it.pin) == Some(pin);
        self.overwritten().find(|volume| volume.marked_restore().is_some_and(has_pin))
    }

    /// Refuses to delete a backup that an unfinished restore needs.
    pub fn ensure_not_restoring(&self, backup: &Address) -> Result<(), Refusal> {
        let is_user = |it: &&Volume| it.marked_restore().is_some_and(|it| it.backup == *backup);
        self.overwritten().find(is_user).map_or(Ok(()), |volume| {
            Err(Refusal::in_use(format!(
                "the backup is kept until its restore in place has ended, or the volume is rolled \
                 back or purged: backup={} volume={}",
                backup.id, volume.name
            )))
        })
    }

    /// Whether schedules must keep a backup. After a restore in place they do until its user is
    /// content, and deletes the snapshot with the former content.
    pub fn is_kept_for_restore(&self, backup: &Address) -> bool {
        let mut snapshots = self.snapshots.listed_of(backup.volume);
        self.ensure_not_restoring(backup).is_err()
            || snapshots.any(|(_, row)| row.labels.get(BACKUP_LABEL) == Some(&backup.id))
    }

    /// Whether a mark is from before a restore of the metadata. The overwrite may have ended since,
    /// and guests may have written.
    pub fn is_overwrite_in_doubt(&self, volume: &Volume) -> bool {
        volume.overwrite.as_ref().is_some_and(|mark| mark.history != self.history())
    }

    /// The open task that restores a volume in place.
    pub fn restore_task(&self, volume: &Volume) -> Option<RowId> {
        let task = volume.marked_restore()?.task;
        self.task_table.open.contains_key(&task).then_some(task)
    }

    /// The name of the snapshot with the former content of a marked volume, if that is listed.
    pub fn former_content(&self, volume: &Volume) -> Option<String> {
        let id = SnapshotId { volume: volume.id, era: volume.overwrite.as_ref()?.before };
        self.snapshots.listed(id).ok().map(|_| self.title(id))
    }

    /// Why a volume is marked, and how that ends; `None` if it is not.
    pub fn overwrite_advice(&self, volume: &Volume) -> Option<String> {
        let (mark, name) = (volume.overwrite.as_ref()?, &volume.name);
        if let Some(task) = self.restore_task(volume) {
            return Some(format!(
                "a backup is being restored into it, see spline task wait {task}"
            ));
        }

        let again = match &mark.restore {
            Some(it) => format!("run spline backup restore {} {name} --in-place", it.backup.id),
            None => "load the diff again".to_owned(),
        };
        let back = match self.former_content(volume) {
            Some(snapshot) => format!("run spline snapshot rollback {snapshot}"),
            None => "roll it back to one of its snapshots".to_owned(),
        };
        Some(if self.is_overwrite_in_doubt(volume) {
            // A load does not undo what may be guests' writes.
            let redo = if mark.restore.is_some() { format!("{again}, or {back}") } else { back };
            format!(
                "the restored metadata is from while it was overwritten; if that had ended, keep \
                 its content with spline volume accept-loss {name}; only otherwise {redo}"
            )
        } else if mark.restore.is_some() {
            format!("it may have only a part of a backup; {again}, or {back}")
        } else {
            format!("it may have only a part of a diff; unless that load runs, {again}, or {back}")
        })
    }

    /// Lets only the newest attempt at its restore open a marked volume.
    pub fn ensure_overwrite_admits(
        &self,
        volume: &Volume,
        gateway: &Gateway,
    ) -> Result<(), Refusal> {
        let task = self.restore_task(volume);
        let is_newest = |it: Attempt| Some(it.task) == task && it.holder() == gateway.id;
        if task.is_some() && self.task_table.attempts().any(is_newest) {
            return Ok(());
        }
        self.ensure_whole(volume, Operation::Open)
    }

    /// Refuses a restore in place of a backup of this size, as far as the rows can tell.
    pub fn may_restore_in_place(&self, volume: &Volume, size: u64) -> Result<(), Refusal> {
        self.permit(volume, Operation::RestoreInPlace)?;
        if let Some(task) = self.restore_task(volume) {
            return Err(Refusal::in_use(format!(
                "another restore overwrites the volume; wait for it, or run spline task cancel \
                 {task}: name={}",
                volume.name
            )));
        }

        let limit = VOLUME_SNAPSHOTS_MAX + RESERVED_SNAPSHOTS;
        if self.snapshots.of_volume(volume.id).count() >= limit {
            return Err(Refusal::no_space(format!(
                "the volume has too many snapshots, delete those of earlier restores: name={} \
                 limit={limit}",
                volume.name
            )));
        }
        if size > volume.size {
            self.may_promise(&volume.name, size, Some(volume))?;
        }
        Ok(())
    }

    pub(crate) fn change_overwrite(&mut self, command: &OverwriteCommand, now_ms: u64) -> Outcome {
        self.require_level(Level::OVERWRITES, "overwriting a volume")?;
        match *command {
            OverwriteCommand::OrderRestore { volume, epoch, pin, size } => {
                return self.order_restore(volume, epoch, pin, size, now_ms).map(Answer::Row);
            }
            OverwriteCommand::BeginRestore { attempt, needed_bytes } => {
                self.begin_restore(attempt, needed_bytes, now_ms)?;
            }
            OverwriteCommand::BeginLoad { base, epoch } => self.begin_load(base, epoch)?,
            OverwriteCommand::EndOverwrite { volume, epoch } => {
                self.end_overwrite(volume, epoch)?
            }
        }
        Ok(Answer::Done)
    }

    fn order_restore(
        &mut self,
        id: VolumeId,
        epoch: Epoch,
        pin: RowId,
        size: u64,
        now_ms: u64,
    ) -> Result<RowId, Refusal> {
        let volume = self.at_epoch(id, epoch)?;
        self.may_restore_in_place(volume, size)?;
        let Some(backup) = self.task_table.pins.get(&pin).map(|pin| pin.backup.clone()) else {
            return Err(Refusal::conflict(format!(
                "the restore took too long, try again: name={}",
                volume.name
            )));
        };
        let is_in_doubt = self.is_overwrite_in_doubt(volume);
        let earlier = volume.overwrite.clone();

        let era = self.cut_closed(id, now_ms);
        let work = Work::Restore(InPlaceRestore { volume: id, era, backup: backup.clone(), size });
        let task = self.add_task(work, now_ms);
        // The present content may be whole, and newer than any snapshot, so it is kept. It may also
        // be a mixture, so no advice names it.
        if is_in_doubt {
            self.list_as(SnapshotId { volume: id, era }, DOUBTFUL_WORD, now_ms);
        }

        let restore = Some(MarkedRestore { backup, pin, task, needed_bytes: None });
        let mark = match earlier {
            Some(earlier) => Overwrite { restore, ..*earlier },
            None => {
                let history = self.history();
                Overwrite { before: era, epoch, history, is_written: false, restore }
            }
        };
        self.set_overwrite(id, Some(mark));
        Ok(task)
    }

    /// The volume that an attempt restores, with its work.
    ///
    /// # Errors
    /// `Fenced` unless the attempt may still end its task.
    pub fn restored_by(&self, attempt: Attempt) -> Result<(&Volume, &InPlaceRestore), Refusal> {
        if let Some(Work::Restore(restore)) = self.task_table.attempted(attempt).map(|it| &it.work)
            && self.why_restore_is_moot(attempt.task, restore.volume).is_none()
        {
            return Ok((self.existing(restore.volume)?, restore));
        }
        Err(Refusal::fenced(format!("this attempt at a restore is over: task={}", attempt.task)))
    }

    fn begin_restore(
        &mut self,
        attempt: Attempt,
        needed_bytes: u64,
        now_ms: u64,
    ) -> Result<(), Refusal> {
        let (volume, restore) = self.restored_by(attempt)?;
        self.permit(volume, Operation::RestoreInPlace)?;
        let (id, size) = (volume.id, restore.size);
        let Some(mut mark) = volume.overwrite.as_deref().cloned() else { return Ok(()) };

        if size > volume.size {
            self.may_grow(id, size)?;
            self.grow(id, size)?;
        }

        mark.is_written = true;
        mark.history = self.history();
        if let Some(restore) = &mut mark.restore {
            restore.needed_bytes = Some(needed_bytes);
        }
        self.list_former_content(id, &mark, now_ms);
        self.set_overwrite(id, Some(mark));
        Ok(())
    }

    /// Lists the snapshot that a restore has cut, and has it name the backup.
    fn list_former_content(&mut self, volume: VolumeId, mark: &Overwrite, now_ms: u64) {
        let id = SnapshotId { volume, era: mark.before };
        let (Some(row), Some(restore)) = (self.snapshots.get(id), &mark.restore) else { return };
        // The first snapshot of a diff is its user's.
        if row.name.is_none() || row.labels.contains_key(BACKUP_LABEL) {
            let mut labels = row.labels.clone();
            labels.insert(BACKUP_LABEL.to_owned(), restore.backup.id.clone());
            let row = Snapshot { labels, ..row.clone() };
            self.snapshots.put(id, row);
        }
        self.list_as(id, SNAPSHOT_WORD, now_ms);
    }

    /// How and why a restore ends that no worker should go on with.
    pub(crate) fn why_restore_is_moot(
        &self,
        task: RowId,
        volume: VolumeId,
    ) -> Option<(Stage, &'static str)> {
        match self.volume(volume) {
            None => Some((Stage::Cancelled, "the volume was deleted")),
            Some(volume) if volume.marked_restore().is_none_or(|it| it.task != task) => {
                Some((Stage::Cancelled, "the volume was rolled back, or is in use again"))
            }
            // It may have ended, and must not overwrite what guests have written since.
            Some(_) => self
                .predates_history(task)
                .then_some((Stage::Cancelled, "the metadata was restored, see spline status")),
        }
    }

    /// Called when the task of a restore ends. The mark stays unless the volume is whole. Returns
    /// the name of the snapshot with the former content, or nothing.
    pub(crate) fn end_restore(
        &mut self,
        task: RowId,
        id: VolumeId,
        stage: Stage,
        now_ms: u64,
    ) -> String {
        let is_own = |it: &&Volume| it.marked_restore().is_some_and(|it| it.task == task);
        let Some(volume) = self.owner(id).filter(is_own) else { return String::new() };
        let Some(mark) = volume.overwrite.as_deref().cloned() else { return String::new() };
        let is_untouched = !mark.is_written && !self.is_overwrite_in_doubt(volume);
        let former_content = self.former_content(volume).unwrap_or_default();

        // The next session or a rollback fences what the worker still has under way.
        self.change_volume(id, |volume| {
            let session = volume.session.take_if(|it| it.gateway.id.starts_with(RESTORER));
            volume.lineage.taken |= session.is_some();
        });
        if stage == Stage::Done || is_untouched {
            self.set_overwrite(id, None);
        } else {
            self.list_former_content(id, &mark, now_ms);
        }
        former_content
    }

    fn begin_load(&mut self, base: SnapshotId, epoch: Epoch) -> Result<(), Refusal> {
        let volume = self.existing(base.volume)?;
        volume.require_session(epoch)?;
        self.permit(volume, Operation::LoadDiff)?;
        self.snapshots.listed(base)?;

        let history = self.history();
        let mark = Overwrite { before: base.era, epoch, history, is_written: true, restore: None };
        if volume.overwrite.as_deref() != Some(&mark) {
            self.ensure_whole(volume, Operation::Open)?;
        }
        self.set_overwrite(base.volume, Some(mark));
        Ok(())
    }

    fn end_overwrite(&mut self, id: VolumeId, epoch: Option<Epoch>) -> Result<(), Refusal> {
        let volume = self.existing(id)?;
        let may_end = match epoch {
            Some(epoch) => {
                volume.require_session(epoch)?;
                volume.marked_restore().is_none()
            }
            None => self.is_overwrite_in_doubt(volume) && self.restore_task(volume).is_none(),
        };
        if !may_end {
            self.ensure_whole(volume, Operation::Open)?;
        }
        self.set_overwrite(id, None);
        Ok(())
    }

    /// Replaces the mark of a volume, and releases the pin that it needs no more.
    pub(crate) fn set_overwrite(&mut self, id: VolumeId, mark: Option<Overwrite>) {
        let Some(volume) = self.owner(id).filter(|it| it.overwrite.as_deref() != mark.as_ref())
        else {
            return;
        };
        let pin = volume.marked_restore().map(|it| it.pin);

        self.change_volume(id, |volume| volume.overwrite = mark.map(Box::new));
        if let Some(pin) = pin {
            self.release_pin(pin);
        }
    }
}

#[cfg(test)]
mod tests;
