//! The services `Tasks` and `Schedules`. For the command line and orchestrators.

use super::routes::Routes;
use super::{name, optional_name};
use crate::ops::leadership::Leadership;
use crate::ops::soft_state::worker_registry::Worker;
use crate::ops::tasks::schedules::ScheduleInfo;
use spline_metadata::record::tasks::{Attempt, Findings, Progress, RowId, Stage, Task, Work};
use spline_metadata::refusal::Refusal;
use spline_metadata::task_table::no_such_task;
use spline_rpc::{mds as pb, token};
use std::time::Instant;

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .route(pb::tasks::Flatten, flatten_task)
        .route(pb::tasks::List, list_tasks)
        .route(pb::tasks::Get, get_task)
        .route(pb::tasks::Cancel, cancel_task)
        .route(pb::schedules::Set, set_schedule)
        .route(pb::schedules::List, list_schedules)
}

async fn flatten_task(
    leadership: &Leadership,
    asked: pb::FlattenRequest,
) -> Result<pb::FlattenReply, Refusal> {
    let id = leadership.tasks.flatten(&name(&asked.volume)?, asked.force).await?;
    Ok(pb::FlattenReply { task: shown_if_any(leadership, id).await? })
}

async fn list_tasks(
    leadership: &Leadership,
    asked: pb::ListTasksRequest,
) -> Result<pb::ListTasksReply, Refusal> {
    let tasks = leadership
        .tasks
        .list(asked.ended)
        .await?
        .into_iter()
        .filter(|(_, row)| is_covered(leadership, row))
        .map(|(id, row)| task(leadership, id, row))
        .collect();
    let workers = leadership
        .context
        .worker_registry()
        .living(Instant::now())
        .filter(|_| !token::is_scoped())
        .map(|(_, living)| worker(living))
        .collect();
    Ok(pb::ListTasksReply { tasks, workers })
}

async fn get_task(leadership: &Leadership, asked: pb::TaskRequest) -> Result<pb::Task, Refusal> {
    shown(leadership, RowId(asked.id)).await
}

async fn cancel_task(leadership: &Leadership, asked: pb::TaskRequest) -> Result<pb::Task, Refusal> {
    shown(leadership, RowId(asked.id)).await?;
    leadership.tasks.cancel(RowId(asked.id)).await?;
    shown(leadership, RowId(asked.id)).await
}

async fn set_schedule(
    leadership: &Leadership,
    asked: pb::SetScheduleRequest,
) -> Result<pb::SetScheduleReply, Refusal> {
    let (volume, store) = (name(&asked.volume)?, asked.backups.then_some(asked.store.as_str()));
    let row = if asked.rule.trim().eq_ignore_ascii_case("off") {
        leadership.tasks.unschedule(&volume, store).await.map(|()| None)?
    } else {
        leadership
            .tasks
            .schedule(&volume, store, asked.rule.parse().map_err(Refusal::invalid)?)
            .await?
    };
    Ok(pb::SetScheduleReply { schedule: row.as_ref().map(schedule) })
}

async fn list_schedules(
    leadership: &Leadership,
    asked: pb::ListSchedulesRequest,
) -> Result<pb::ListSchedulesReply, Refusal> {
    let only = optional_name(&asked.volume)?;
    let all = leadership.tasks.schedules(only.as_ref(), asked.backups).await?;
    let covered = all.iter().filter(|it| token::covers(it.volume.as_str()));
    Ok(pb::ListSchedulesReply { schedules: covered.map(schedule).collect() })
}

/// The message for a task as it is now.
pub(super) async fn shown(leadership: &Leadership, id: RowId) -> Result<pb::Task, Refusal> {
    let row = leadership.tasks.get(id).await?;
    if !is_covered(leadership, &row) {
        return Err(no_such_task(id));
    }
    Ok(task(leadership, id, row))
}

/// Whether the caller's token covers the name that a task's volume has now, or has had last.
fn is_covered(leadership: &Leadership, task: &Task) -> bool {
    let volume = match &task.work {
        _ if !token::is_scoped() => return true,
        Work::Flatten(volume) | Work::CopyTier { volume, .. } => *volume,
        Work::Backup(backup) => backup.address.volume,
        Work::Sweep { .. } | Work::Verify { .. } | Work::DeleteTier { .. } => return false,
    };
    let name = leadership.context.meta_log.peek(|it| Some(it.owner(volume)?.name.to_string()));
    token::covers(name.as_ref().unwrap_or(&task.target))
        && token::tenant().is_none_or(|own| own == volume.tenant())
}

pub(super) async fn shown_if_any(
    leadership: &Leadership,
    id: Option<RowId>,
) -> Result<Option<pb::Task>, Refusal> {
    let Some(id) = id else { return Ok(None) };
    shown(leadership, id).await.map(Some)
}

fn task(leadership: &Leadership, id: RowId, task: Task) -> pb::Task {
    let Progress { done, total, read, sent } = task.progress;
    let Findings {
        base,
        mismatch,
        objects,
        removed_bytes,
        damaged_objects,
        hurt,
        archived_objects,
    } = task.findings;
    let outcome = pb::TaskOutcome {
        base,
        mismatch,
        objects,
        removed_bytes,
        damaged_objects,
        hurt,
        archived_objects,
    };

    let attempt = Attempt { task: id, number: task.attempt };
    pb::Task {
        id: id.0,
        kind: task.work.kind().to_owned(),
        target: task.target,
        state: task.stage.name().to_owned(),
        attempt: task.attempt,
        worker: task.worker,
        progress: Some(pb::TaskProgress {
            done_bytes: done,
            total_bytes: total,
            read_bytes: read,
            sent_bytes: sent,
        }),
        error: task.error,
        created_unix_ms: task.created_ms,
        ended_unix_ms: task.ended_ms,
        store: task.work.store().unwrap_or_default().to_owned(),
        backup: task.work.backup().map(|backup| backup.address.id.clone()).unwrap_or_default(),
        outcome: (task.stage == Stage::Done).then_some(outcome),
        stalled: task.stage == Stage::Running
            && leadership.context.worker_registry().stall(attempt).is_some(),
    }
}

fn worker(Worker { id, address, version, newest_level }: &Worker) -> pb::Worker {
    pb::Worker {
        id: *id,
        address: address.to_string(),
        version: version.clone(),
        newest_level: newest_level.get(),
    }
}

fn schedule(shown: &ScheduleInfo) -> pb::Schedule {
    let ScheduleInfo { volume, row, .. } = shown;
    pb::Schedule {
        volume: volume.to_string(),
        store: row.store.clone().unwrap_or_default(),
        rule: row.rule.to_string(),
        next_unix_ms: row.due_ms(),
        next_time: row.rule.show(row.due_ms()),
        time_zone: row.rule.zone_name().to_owned(),
        stale: shown.is_stale,
        last_unix_ms: row.last_ms,
        error: row.trouble(),
    }
}
