//! What the leader does unasked: takes tasks from silent workers, runs schedules, and has stores
//! tidied.
//!
//! Called by [`crate::ops::tick_and_store_cleanup`]. All of it follows from rows, so the next
//! leader goes on where this one stops.

use super::Tasks;
use crate::clock::Retained;
use crate::ops::soft_state::store_query::Question;
use spline_metadata::MetaState;
use spline_metadata::command::tasks::{Ending, TaskCommand};
use spline_metadata::record::Volume;
use spline_metadata::record::tasks::{Cleanup, RowId, Stage};
use spline_metadata::refusal::Refusal;
use spline_metadata::task_table::TaskTable;
use spline_types::ordered::set_of;
use std::time::{Duration, Instant};

/// Something that may have to wait, and must not hold up the rest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::ops) enum Job {
    /// The cleanups and expired backups of a store.
    Tidy(String),
    /// A schedule.
    Run(RowId),
    /// The comparison of the volumes' last backups with the stores.
    LastBackups,
}

/// The schedules whose expired backups are still to be deleted, with their stores.
fn unpruned(task_table: &TaskTable) -> impl Iterator<Item = (RowId, &String)> {
    task_table
        .schedules
        .iter()
        .filter_map(|(id, row)| row.unpruned.and(Some((*id, row.store.as_ref()?))))
}

fn has_failed(task_table: &TaskTable, backup: &str) -> bool {
    let mut failed = task_table.ended.values().filter(|task| task.stage == Stage::Failed);
    failed.any(|task| task.work.backup().is_some_and(|made| made.address.id == backup))
}

/// The tiers of deleted file systems, with their times.
pub(in crate::ops) fn retained_tiers(state: &MetaState) -> Vec<Retained> {
    Vec::from_iter(state.task_table().abandoned_tiers().map(|(id, row, task)| Retained {
        key: [id.0, 0],
        time: Duration::from_secs(row.settings.keep_seconds),
        ends_ms: match (task, row.due_ms) {
            // The date has passed, and the row has that of the next attempt.
            (Some(_), _) => 0,
            (None, 0) => u64::MAX,
            (None, due_ms) => due_ms,
        },
    }))
}

impl Tasks {
    /// Does what only needs the log, and returns the jobs.
    pub(in crate::ops) async fn tick(&self) -> Result<Vec<Job>, Refusal> {
        let (context, now) = (&self.context, Instant::now());
        let workers = context.worker_registry().living(now).count();
        let now_ms = context.clock.read().earliest_ms;
        context.meta_log.peek(|state| context.metrics.tasks.set(state, workers, now_ms));
        if !self.may_act().await {
            return Ok(Vec::new());
        }
        for attempt in context
            .meta_log
            .peek(|state| context.worker_registry().silent(state.task_table().attempts(), now))
        {
            let progress = context.worker_registry().progress(attempt);
            self.finish(attempt, progress, Ending::Silent).await?;
        }
        self.keep_up().await?;
        if let Err(refusal) = self.follow_groups_in_time(now).await {
            tracing::warn!(%refusal, "could not give volumes the schedules of their groups");
        }
        if let Err(refusal) = self.give_way().await {
            tracing::warn!(%refusal, "could not make a task give way to guests");
        }
        Ok(context.meta_log.peek(|state| {
            let task_table = state.task_table();
            let stores = task_table.cleanups.values().map(|cleanup| &cleanup.backup.store);
            let stores = set_of(
                stores
                    .chain(unpruned(task_table).map(|(_, store)| store))
                    .filter(|store| workers > 0 && !task_table.is_read_only(store)),
            );
            // A run after a jump of the clock would expire a snapshot or backup before its time.
            let clock = context.clock.read();
            let mut due = task_table.due(clock.earliest_ms);
            if clock.doubted_for.is_some() {
                let by_latest = set_of(task_table.due(clock.latest_ms));
                due.retain(|id| by_latest.contains(id));
            }
            let has_exports = |volume: &Volume| {
                let named = state.move_of(volume.id);
                named.is_some_and(|named| context.gateways().has_exports(named, now))
            };
            // After a loss or a part of an overwrite, new copies would replace the good ones.
            // Before the encryption for a tenant, they would keep its plain text.
            let is_paused = |it: &Volume| {
                it.trashed.is_some()
                    || it.unaccepted_loss().is_some()
                    || it.overwrite.is_some()
                    || (state.is_closed_until_encrypted(it) && !has_exports(it))
            };
            due.retain(|id| !state.owner(task_table.schedules[id].volume).is_some_and(is_paused));
            stores
                .into_iter()
                .cloned()
                .map(Job::Tidy)
                .chain(self.last_backups.is_due(state, workers).then_some(Job::LastBackups))
                .chain(due.into_iter().map(Job::Run))
                .collect()
        }))
    }

    /// The deletions of tiers that wait although their date has passed: the clock may be wrong.
    pub(super) fn early_deletions(&self, state: &MetaState) -> Vec<RowId> {
        let retentions = self.context.clock.tier_retentions.lock();
        let all = state.task_table().abandoned_tiers();
        all.filter_map(|(id, _, task)| task.filter(|_| !retentions.is_over([id.0, 0]))).collect()
    }

    pub(super) async fn keep_up(&self) -> Result<(), Refusal> {
        let clock = self.context.clock.read();
        let is_due = |state: &MetaState| {
            [clock.earliest_ms, clock.latest_ms]
                .into_iter()
                .all(|now_ms| state.needs_upkeep(now_ms))
        };
        if self.context.meta_log.peek(is_due) {
            self.log(TaskCommand::Upkeep).await?;
        }
        Ok(())
    }

    /// Tries everything, because a failure may concern only one volume. Returns the first failure.
    pub(in crate::ops) async fn tidy(&self, store: &str) -> Result<(), Refusal> {
        let mut needs_sweep = false;
        let mut result = self.run_cleanups(store, &mut needs_sweep).await;
        if needs_sweep {
            self.sweep_soon(store, false).await;
        }

        let schedules: Vec<_> = self.context.meta_log.peek(|state| {
            unpruned(state.task_table()).filter(|(_, of)| *of == store).map(|(id, _)| id).collect()
        });
        for schedule in schedules {
            result = result.and(self.prune(schedule).await);
        }
        result
    }

    /// Sets `needs_sweep` if it has deleted the parts of a failed backup, or anything in a full
    /// store.
    pub(super) async fn run_cleanups(
        &self,
        store: &str,
        needs_sweep: &mut bool,
    ) -> Result<(), Refusal> {
        let mut cleanups = self.context.meta_log.peek(|state| state.task_table().cleanups.clone());
        cleanups.retain(|_, cleanup| cleanup.backup.store == store);
        let mut result = Ok(());
        for (id, Cleanup { backup, pin }) in cleanups {
            let has_failed = pin.is_none()
                && self.context.meta_log.peek(|state| has_failed(state.task_table(), &backup.id));
            let question = match pin {
                Some(user) => Question::Unpin(backup, user),
                None => Question::Delete(backup),
            };
            match self.ask(store, question).await {
                Ok(reply) => {
                    self.log(TaskCommand::Cleared(id)).await?;
                    *needs_sweep |= has_failed || reply.is_full;
                }
                Err(refusal) => result = result.and(Err(refusal)),
            }
        }
        result
    }
}
