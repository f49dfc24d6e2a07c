//! The calls on tasks and schedules.

use crate::MdsClient;
use crate::error::Result;
use crate::message_macro::{plain_list, plain_message};
use crate::states::{TaskKind, TaskState};
use serde::Serialize;
use spline_rpc::mds as pb;
use spline_types::{LabelSelector, VolumeName};
use utoipa::ToSchema;

plain_message! { Task {
    id: u64, kind: TaskKind as String, target: String, state: TaskState as String, attempt: u32,
    worker: String, error: String, created_unix_ms: u64, ended_unix_ms: u64, store: String,
    backup: String, stalled: bool; progress: TaskProgress, outcome: TaskOutcome
} }
plain_message! { TaskProgress {
    done_bytes: u64, total_bytes: u64, read_bytes: u64, sent_bytes: u64
} }
plain_message! { TaskOutcome {
    base: String, mismatch: bool, objects: u64, removed_bytes: u64, damaged_objects: u64,
    hurt: Vec<String>, archived_objects: u64
} }
plain_message! { Worker { address: String, version: String, newest_level: u32 } }
plain_message! { Schedule {
    volume: String, store: String, rule: String, next_unix_ms: u64, last_unix_ms: u64,
    error: String, time_zone: String, next_time: String, stale: bool, of_group: bool,
    of_operator: bool
} }
plain_message! { GroupSchedule {
    prefix: String, selectors: Vec<String>, store: String, rule: String, volumes: u32,
    uncovered: u32, overridden: u32
} }

plain_message! {
    /// What `task ls` shows.
    #[derive(Serialize, ToSchema)]
    pub struct Tasks from message: pb::ListTasksReply;

    /// The tasks.
    pub tasks: Vec<Task> = plain_list(message.tasks),
    /// The workers that run.
    pub workers: Vec<Worker> = plain_list(message.workers),
}

impl MdsClient {
    /// Begins a flatten, or finds the one under way. `None`: the volume has no layer.
    pub async fn flatten(&self, volume: &VolumeName) -> Result<Option<Task>> {
        self.flatten_with(volume, false).await
    }

    /// The same. With `force` it begins even if it may not fit, and pauses when there is no room.
    pub async fn flatten_with(&self, volume: &VolumeName, force: bool) -> Result<Option<Task>> {
        let request = pb::FlattenRequest { volume: volume.to_string(), force };
        Ok(self.ensure(pb::tasks::Flatten, request).await?.task.map(Task::from))
    }

    /// The tasks that wait or run; with `ended` also the last ones that have ended.
    pub async fn tasks(&self, ended: bool) -> Result<Tasks> {
        self.query(pb::tasks::List, pb::ListTasksRequest { ended }).await.map(Tasks::from)
    }

    /// One task.
    pub async fn task(&self, id: u64) -> Result<Task> {
        let asked = self.query(pb::tasks::Get, pb::TaskRequest { id });
        asked.await.map(Task::from)
    }

    /// Stops a task for good.
    pub async fn cancel_task(&self, id: u64) -> Result<Task> {
        let asked = self.ensure(pb::tasks::Cancel, pb::TaskRequest { id });
        asked.await.map(Task::from)
    }

    /// `store` is `None` for snapshots. Returns `None` for the rule "off".
    pub async fn set_schedule(
        &self,
        volume: String,
        store: Option<String>,
        rule: String,
    ) -> Result<Option<Schedule>> {
        let request = pb::SetScheduleRequest {
            volume,
            backups: store.is_some(),
            store: store.unwrap_or_default(),
            rule,
        };
        Ok(self.ensure(pb::schedules::Set, request).await?.schedule.map(Schedule::from))
    }

    /// The schedules of backups or of snapshots; of all volumes if `volume` is empty.
    pub async fn schedules(&self, volume: String, backups: bool) -> Result<Vec<Schedule>> {
        let asked = self.query(pb::schedules::List, pb::ListSchedulesRequest { volume, backups });
        Ok(plain_list(asked.await?.schedules))
    }

    /// As [`Self::set_schedule`], for all volumes with this prefix and these labels, also later
    /// ones.
    pub async fn set_group_schedule(
        &self,
        prefix: String,
        selectors: &[LabelSelector],
        store: Option<String>,
        rule: String,
    ) -> Result<Option<GroupSchedule>> {
        let request = pb::GroupSchedule {
            prefix,
            selectors: crate::volumes::texts(selectors),
            backups: store.is_some(),
            store: store.unwrap_or_default(),
            rule,
            ..Default::default()
        };
        Ok(self.ensure(pb::schedules::SetGroup, request).await?.schedule.map(Into::into))
    }

    /// The group schedules of backups or of snapshots.
    pub async fn group_schedules(&self, backups: bool) -> Result<Vec<GroupSchedule>> {
        let request = pb::ListSchedulesRequest { volume: String::new(), backups };
        Ok(plain_list(self.query(pb::schedules::List, request).await?.groups))
    }
}
