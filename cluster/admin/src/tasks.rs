//! The calls on tasks and schedules.

use crate::MdsClient;
use crate::error::Result;
use spline_rpc::mds as pb;
use spline_rpc::mds::{schedules_client::SchedulesClient, tasks_client::TasksClient};
use spline_types::VolumeName;

/// Largest list: 100,000 tasks, schedules or backups with long names.
pub(crate) const LIST_BYTES_MAX: usize = 64 << 20;

/// Declares the printable twin of a message. Its fields are explained in `tasks.proto`. Those after
/// `;` are optional messages.
macro_rules! twin {
    ($name:ident { $($field:ident: $type:ty),* $(; $($part:ident: $twin:ty),*)? }) => {
        #[derive(Clone, Debug, Default, serde::Serialize)]
        pub struct $name {
            $(pub $field: $type,)*
            $($(pub $part: Option<$twin>,)*)?
        }

        impl From<pb::$name> for $name {
            fn from(message: pb::$name) -> Self {
                Self { $($field: message.$field,)* $($($part: message.$part.map(Into::into),)*)? }
            }
        }
    };
}
pub(crate) use twin;

twin! { Task {
    id: u64, kind: String, target: String, state: String, attempt: u32, worker: String, error: String,
    created_unix_ms: u64, ended_unix_ms: u64, store: String, backup: String, stalled: bool;
    progress: TaskProgress, outcome: TaskOutcome
} }
twin! { TaskProgress { done_bytes: u64, total_bytes: u64, read_bytes: u64, sent_bytes: u64 } }
twin! { TaskOutcome {
    base: String, mismatch: bool, objects: u64, removed_bytes: u64, damaged_objects: u64, hurt: Vec<String>, archived_objects: u64
} }
twin! { Worker { address: String, version: String, newest_level: u32 } }
twin! { Schedule {
    volume: String, store: String, rule: String, next_unix_ms: u64, last_unix_ms: u64, error: String, time_zone: String,
    next_time: String, stale: bool
} }

/// What `task ls` shows.
#[derive(serde::Serialize)]
pub struct Tasks {
    pub tasks: Vec<Task>,
    pub workers: Vec<Worker>,
}

pub(crate) fn twins<T: From<M>, M>(messages: Vec<M>) -> Vec<T> {
    messages.into_iter().map(T::from).collect()
}

impl MdsClient {
    /// Begins a flatten, or finds the one under way. `None`: the volume has no layer.
    pub async fn flatten(&self, volume: &VolumeName) -> Result<Option<Task>> {
        let request = pb::FlattenRequest { volume: volume.to_string() };
        let asked = self
            .ensure(request, |to, request| async { TasksClient::new(to).flatten(request).await });
        Ok(asked.await?.task.map(Task::from))
    }

    pub async fn tasks(&self, ended: bool) -> Result<Tasks> {
        let asked = self.look(pb::ListTasksRequest { ended }, |to, request| async {
            TasksClient::new(to).max_decoding_message_size(LIST_BYTES_MAX).list(request).await
        });
        asked.await.map(|reply| Tasks { tasks: twins(reply.tasks), workers: twins(reply.workers) })
    }

    pub async fn task(&self, id: u64) -> Result<Task> {
        let asked = self.look(pb::TaskRequest { id }, |to, request| async {
            TasksClient::new(to).get(request).await
        });
        asked.await.map(Task::from)
    }

    pub async fn cancel_task(&self, id: u64) -> Result<Task> {
        let asked = self.ensure(pb::TaskRequest { id }, |to, request| async {
            TasksClient::new(to).cancel(request).await
        });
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
        let asked = self
            .ensure(request, |to, request| async { SchedulesClient::new(to).set(request).await });
        Ok(asked.await?.schedule.map(Schedule::from))
    }

    pub async fn schedules(&self, volume: String, backups: bool) -> Result<Vec<Schedule>> {
        let asked = self.look(pb::ListSchedulesRequest { volume, backups }, |to, request| async {
            SchedulesClient::new(to).max_decoding_message_size(LIST_BYTES_MAX).list(request).await
        });
        Ok(twins(asked.await?.schedules))
    }
}
