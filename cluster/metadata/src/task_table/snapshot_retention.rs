//! The end of a run of a schedule: finds the snapshots that its rule no longer keeps, and marks
//! them deleted. Backups expire in `ops::tasks::schedules`, because that needs their store.
//!
//! A row from before a restore of the metadata is **stale**: its rule may have been changed or
//! turned off after the copy was made. So it deletes nothing from before the restore, until it is
//! set again.

use super::schedules::RETRY_MS;
use crate::command::tasks::{RunResult, TaskCommand};
use crate::record::snapshots::SnapshotId;
use crate::record::tasks::{RowId, Schedule};
use crate::{MetaState, RESTORE_GAP};
use spline_types::{Era, Level};

impl MetaState {
    /// Whether a schedule is from before the last restore of the metadata.
    pub fn is_stale_schedule(&self, id: RowId) -> bool {
        id <= self.task_floor()
    }

    /// The first era of which a schedule may delete snapshots and backups. Eras tell what is from
    /// before a restore even if a clock is wrong: each restore continues them at a new multiple of
    /// the gap.
    pub fn deletable_from(&self, id: RowId) -> Era {
        let schedule = self.task_table.schedules.get(&id).filter(|_| self.is_stale_schedule(id));
        let era = schedule
            .and_then(|row| self.owner(row.volume))
            .map_or(0, |volume| volume.lineage.era.get());
        let joined = self.task_table.schedules.get(&id).and_then(|row| row.membership.as_ref());
        Era::new(era - era % RESTORE_GAP).max(joined.map_or(Era::new(0), |it| it.since))
    }

    /// The command that notes a run, unless the schedule is gone.
    pub fn run_command(
        &self,
        id: RowId,
        error: Option<String>,
        now_ms: u64,
    ) -> Option<TaskCommand> {
        let schedule = self.task_table.schedules.get(&id)?;
        if self.format_level() >= Level::WORKERS {
            return Some(TaskCommand::Decided(
                id,
                self.judge_run(id, self.deletable_from(id), error, now_ms)?,
            ));
        }
        // With this command, older servers spare snapshots only after a failure.
        let spares = schedule.store.is_none() && self.is_stale_schedule(id);
        Some(TaskCommand::Ran(id, error.or_else(|| spares.then(String::new))))
    }

    fn judge_run(
        &self,
        id: RowId,
        from: Era,
        error: Option<String>,
        now_ms: u64,
    ) -> Option<RunResult> {
        let schedule = self.task_table.schedules.get(&id)?;
        let Schedule { volume, store, rule, .. } = schedule;
        let presumed = self.presumed_maker(*volume, None);
        let made = (self.snapshots.listed_of(*volume))
            .filter(|(id, row)| {
                store.is_none() && error.is_none() && row.scheduled && id.era >= from
            })
            .filter(|(_, row)| row.maker.or(presumed) == schedule.maker())
            .map(|(id, row)| (row.created_ms, id.era));
        let expired = rule.expired(made.collect());

        let retry_ms = if error.is_some() { now_ms + RETRY_MS } else { u64::MAX };
        Some(RunResult {
            rule: rule.clone(),
            next_ms: rule.next_after(now_ms).min(retry_ms),
            expired,
            error,
        })
    }

    /// Judges a run as servers before level 4 do. They have only rules in UTC.
    pub(super) fn schedule_ran(&mut self, id: RowId, error: Option<String>, now_ms: u64) {
        if self
            .task_table
            .schedules
            .get(&id)
            .is_some_and(|row| row.rule.level() <= Level::SNAPSHOTS)
            && let Some(result) = self.judge_run(id, Era::new(0), error, now_ms)
        {
            self.end_run(id, result, now_ms);
        }
    }

    pub(super) fn end_run(&mut self, id: RowId, result: RunResult, now_ms: u64) {
        // The rule may have changed, or a snapshot been renamed, since the leader has decided.
        let schedule = self.task_table.schedules.get(&id).filter(|row| row.rule == result.rule);
        let Some(volume) = schedule.map(|row| row.volume) else { return };
        for snapshot in result.expired.into_iter().map(|era| SnapshotId { volume, era }) {
            if self.snapshots.get(snapshot).is_some_and(|row| row.scheduled)
                && !self.may_be_lost_layer(snapshot)
            {
                self.snapshots.mark_deleted(snapshot);
            }
        }

        self.task_table.change_schedule(id, |schedule| {
            (schedule.last_ms, schedule.next_ms) = (now_ms, result.next_ms);
            match result.error {
                Some(error) => schedule.error = error,
                None if schedule.store.is_none() => schedule.error.clear(),
                // The end of its task tells.
                None => {}
            }
        });
    }
}
