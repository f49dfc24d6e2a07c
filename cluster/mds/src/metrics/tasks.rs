//! The metrics of tasks, workers and schedules. Registered by [`crate::metrics`].

use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};
use prometheus_client::registry::Registry;
use spline_metadata::MetaState;
use spline_metadata::record::tasks::Stage;
use spline_process::metrics::declare_metrics;

type Labels = [(&'static str, &'static str); 2];

declare_metrics! {
    /// The metrics. Clones share them.
    #[derive(Clone, Debug)]
    pub(crate) struct TaskMetrics {
        workers: Gauge => "workers", "Workers that report";
        tasks: Family<Labels, Gauge> => "tasks", "Unfinished tasks, by kind and state";
        attempts: Family<Labels, Counter>
            => "task_attempts", "Attempts that have ended, by kind and outcome";
        runs: Family<Labels, Counter> => "schedule_runs", "Cuts by schedules, by kind and outcome";
        delay: Gauge => "schedule_delay_seconds", "How long the most overdue schedule has been due";
        pins: Gauge => "backup_pins", "Restored volumes that still need their backups";
        cleanups: Gauge
            => "backup_chores", "Pins and unfinished backups that are still to be removed";
        waiting_for_space: Gauge => "tasks_waiting_for_space", "Tasks that wait for space";
        given_up: Family<[(&'static str, &'static str); 1], Counter>
            => "space_given_up", "Hidden snapshots and half rounds that gave way, by holder";
    }
}

impl TaskMetrics {
    pub(crate) fn attempt_ended(&self, kind: &'static str, outcome: &'static str) {
        self.attempts.get_or_create(&[("kind", kind), ("outcome", outcome)]).inc();
    }

    pub(crate) fn schedule_ran(&self, kind: &'static str, is_done: bool) {
        self.runs
            .get_or_create(&[("kind", kind), ("outcome", if is_done { "done" } else { "failed" })])
            .inc();
    }

    pub(crate) fn set_waiting_for_space(&self, count: usize) {
        self.waiting_for_space.set(count as i64);
    }

    pub(crate) fn gave_up_snapshot(&self, holder: &'static str) {
        self.given_up.get_or_create(&[("holder", holder)]).inc();
    }

    pub(crate) fn set(&self, state: &MetaState, workers: usize, now_ms: u64) {
        let task_table = state.task_table();
        for kind in ["flatten", "backup", "restore", "sweep", "verify", "copy_tier", "delete_tier"]
        {
            for stage in [Stage::Waiting, Stage::Running] {
                let count = task_table
                    .open
                    .values()
                    .filter(|task| task.stage == stage && task.work.kind() == kind)
                    .count();
                self.tasks
                    .get_or_create(&[("kind", kind), ("state", stage.name())])
                    .set(count as i64);
            }
        }

        let delay_ms =
            state.active_schedules().map(|schedule| now_ms.saturating_sub(schedule.due_ms())).max();
        self.delay.set((delay_ms.unwrap_or(0) / 1000) as i64);

        self.workers.set(workers as i64);
        self.pins.set(task_table.pins.len() as i64);
        let cleanups = task_table
            .cleanups
            .values()
            .filter(|cleanup| !task_table.is_read_only(&cleanup.backup.store));
        self.cleanups.set(cleanups.count() as i64);
    }

    /// Takes back what only the leader knows.
    pub(crate) fn clear(&self) {
        self.set(&MetaState::default(), 0, 0);
        self.set_waiting_for_space(0);
    }
}
