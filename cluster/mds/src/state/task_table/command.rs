//! The commands of the task table. None is written before version 6.

use super::{Address, Attempt, Backup, Findings, Location, Progress, RowId, RunResult, Work};
use crate::state::MetaState;
use crate::state::command::{Answer, Outcome};
use crate::state::json::{id, text};
use crate::state::schedule_rule::Rule;
use crate::state::snapshots::NewClone;
use serde::{Deserialize, Serialize};
use spline_types::VolumeId;

/// A change of the task table. Returns `Done` unless it says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskCommand {
    /// Orders a task, unless an open one will do the same. Returns `Row`.
    Start(Work),
    /// Orders a backup, unless another call has ordered the same meanwhile. Returns `Row`.
    BackUp {
        /// The backup.
        backup: Backup,
        /// The caller has named the snapshot.
        by_era: bool,
        /// The caller has named the backup.
        by_name: bool,
        /// The newest row before the store was searched.
        seen: RowId,
    },
    /// The worker at this address begins an attempt. A `Conflict` unless it is the next one of a
    /// task that waits.
    Take(Attempt, String),
    /// Ends an attempt. Returns `Row` if it was the newest and still ran; otherwise nothing
    /// changes.
    End(Attempt, Progress, Ending),
    /// Cancels a task, or ends its alarm.
    Cancel(RowId),
    /// Adds a store that was tested. From format 7 on, a known one takes the new `read_only`, and
    /// its tasks pause no longer.
    AddStore(Location),
    /// Forgets a store and its chores.
    RemoveStore(String),
    /// A restore is about to pin a backup under this name. Returns `Row`.
    Pin(Address, String),
    /// Makes a clone over a pinned backup.
    Restore {
        /// The pin.
        pin: RowId,
        /// The clone. Its layer gets an id here.
        clone: NewClone,
        /// It is not flattened.
        lazy: bool,
    },
    /// Has a pin removed, unless a volume needs it.
    Release(RowId),
    /// A chore is done.
    Cleared(RowId),
    /// Sets a volume's schedule for a store, or without one for snapshots.
    Schedule(#[serde(with = "id")] VolumeId, Option<String>, #[serde(with = "text")] Rule),
    /// The same for a rule whose times only the leader computes. Not before version 7.
    ScheduleFrom {
        /// The volume.
        #[serde(with = "id")]
        volume: VolumeId,
        /// `None`: it makes snapshots.
        store: Option<String>,
        /// The rule.
        #[serde(with = "text")]
        rule: Rule,
        /// Its first run.
        next_ms: u64,
    },
    /// A schedule has run, and this follows. From version 7 on, in place of `Ran`.
    Decided(RowId, RunResult),
    /// Removes schedules. What they have made stays.
    Unschedule(Vec<RowId>),
    /// A schedule has run, so its expired snapshots go; or it has failed for this reason.
    Ran(RowId, Option<String>),
    /// A schedule has deleted the backups that expired by this task, or failed for this reason.
    Pruned(RowId, Result<RowId, String>),
    /// Does what [`MetaState::needs_upkeep`] looks for.
    Upkeep,
}

/// How an attempt ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ending {
    /// The task is done.
    Done(Findings),
    /// Another attempt may succeed.
    Hindered(String),
    /// Another attempt would fail too.
    Failed(String),
    /// Its worker does not report.
    Silent,
    /// Its worker was stopped. That is no failure.
    Left,
}

impl Ending {
    /// The name for logs and metric labels.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Done(_) => "done",
            Self::Hindered(_) => "hindered",
            Self::Failed(_) => "failed",
            Self::Silent => "silent",
            Self::Left => "left",
        }
    }
}

impl TaskCommand {
    /// A short name for logs and metric labels.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Start(_) | Self::BackUp { .. } => "start_task",
            Self::Take(..) => "take_task",
            Self::End(..) => "end_attempt",
            Self::Cancel(_) => "cancel_task",
            Self::AddStore(_) | Self::RemoveStore(_) => "backup_store",
            Self::Pin(..) | Self::Restore { .. } | Self::Release(_) => "restore_volume",
            Self::Schedule(..) | Self::Unschedule(_) | Self::Ran(..) | Self::Pruned(..) => {
                "schedule"
            }
            Self::ScheduleFrom { .. } | Self::Decided(..) => "schedule",
            Self::Cleared(_) | Self::Upkeep => "upkeep",
        }
    }
}

impl MetaState {
    pub(in crate::state) fn change_task_table(
        &mut self,
        command: &TaskCommand,
        now_ms: u64,
    ) -> Outcome {
        self.require_snapshots("this change")?;
        match command.clone() {
            TaskCommand::Start(work) => return self.start_task(work, now_ms).map(Answer::Row),
            TaskCommand::BackUp { backup, by_era, by_name, seen } => {
                let same =
                    self.task_table.fulfilling(&super::Wish::of(&backup, by_era, by_name), seen)?;
                return same
                    .map_or_else(|| self.start_task(Work::Backup(backup), now_ms), Ok)
                    .map(Answer::Row);
            }
            TaskCommand::Take(attempt, worker) => self.take_task(attempt, worker)?,
            TaskCommand::End(attempt, progress, ending) => {
                return Ok(self
                    .end_attempt(attempt, progress, ending, now_ms)
                    .map_or(Answer::Done, Answer::Row));
            }
            TaskCommand::Cancel(id) => self.cancel_task(id, now_ms)?,
            TaskCommand::AddStore(location) => self.add_store(location, now_ms)?,
            TaskCommand::RemoveStore(name) => self.remove_store(&name)?,
            TaskCommand::Pin(backup, user) => {
                return self.add_pin(backup, user, now_ms).map(Answer::Row);
            }
            TaskCommand::Restore { pin, clone, lazy } => self.restore_volume(pin, clone, lazy)?,
            TaskCommand::Release(pin) => self.release_pin(pin),
            TaskCommand::Cleared(chore) => self.remove_task_row(chore),
            TaskCommand::Schedule(volume, store, rule) => {
                let next_ms = rule.next_after(now_ms);
                self.set_schedule(volume, store, rule, next_ms)?;
            }
            TaskCommand::ScheduleFrom { volume, store, rule, next_ms } => {
                self.set_schedule(volume, store, rule, next_ms)?;
            }
            TaskCommand::Decided(id, result) => self.end_run(id, result, now_ms),
            TaskCommand::Unschedule(ids) => ids.into_iter().for_each(|id| self.remove_task_row(id)),
            TaskCommand::Ran(id, error) => self.schedule_ran(id, error, now_ms),
            TaskCommand::Pruned(id, result) => self.schedule_pruned(id, result),
            TaskCommand::Upkeep => self.keep_up(now_ms),
        }
        Ok(Answer::Done)
    }
}
