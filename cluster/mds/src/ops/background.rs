//! The loops that work unasked whenever this server leads: the schedulers, the cleanup of
//! snapshots and of the trash, and the jobs of tasks and schedules.
//!
//! Spawned by [`crate::Mds`]. Each finds the present leadership and calls its operations.

use crate::ops::TICK;
use crate::ops::leadership::{Leadership, Leaderships};
use crate::ops::tasks::tick_and_store_cleanup::{Job, retained_tiers};
use futures_util::FutureExt;
use spline_metadata::MetaState;
use spline_metadata::snapshots::Tally;
use spline_process::clock::Moment;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::{AbortHandle, JoinSet};

/// Tidies whenever this server leads, until the task is aborted.
pub(crate) async fn keep_tidy(leaderships: Arc<Leaderships>) {
    let mut encryptions = crate::ops::encryption::Attempts::default();
    loop {
        tokio::time::sleep(crate::ops::TICK).await;
        count_time(&leaderships);
        match leaderships.current().await {
            Ok(leadership) => {
                leaderships.clock.note_led(TICK);
                crate::ops::moves::tidy(&leadership).await;
                encryptions.order_due(&leadership).await;
                crate::ops::mirrors::space::tidy(&leadership).await;
                leadership.trash.tidy().await;
                leadership.snapshots.tidy().await
            }
            Err(_) => leaderships.metrics.snapshots.set(Tally::default(), 0),
        }
    }
}

/// Lets retentions, and the doubt after a jump of the clock, pass also while this server follows.
fn count_time(Leaderships { clock, meta_log, .. }: &Leaderships) {
    let (volumes, tiers) =
        meta_log.peek(|state| (crate::ops::trash::retained(state), retained_tiers(state)));
    let (date_ms, now) = (clock.read().earliest_ms, Moment::now());
    clock.trash_retentions.lock().track_retained(&volumes, date_ms, now);
    clock.tier_retentions.lock().track_retained(&tiers, date_ms, now);
}

/// Most jobs at a time. Each tick begins more, so a thousand schedules of the same hour take some
/// seconds.
const JOBS_MAX: usize = 128;

/// The pause after a job has failed, most likely for a store that is away.
const PAUSE: Duration = Duration::from_secs(10);

/// Does the jobs whenever this server leads.
pub(crate) async fn keep_running_jobs(leaderships: Arc<Leaderships>) {
    loop {
        match leaderships.current().await {
            Ok(leadership) => run_jobs(&leaderships, &leadership).await,
            Err(_) => tokio::time::sleep(TICK).await,
        }
        leaderships.metrics.tasks.clear();
    }
}

/// Returns when the leadership is over, and drops its jobs.
async fn run_jobs(leaderships: &Leaderships, leadership: &Arc<Leadership>) {
    let (mut running, mut busy) = (JoinSet::new(), BTreeMap::<Job, AbortHandle>::new());
    while leaderships.last().is_some_and(|last| Arc::ptr_eq(&last, leadership)) {
        while running.try_join_next().is_some() {}
        // Before the rows are read, or a job that ends in between would be done twice.
        busy.retain(|_, job| !job.is_finished());
        let due = leadership
            .tasks
            .tick()
            .await
            .inspect_err(|refusal| tracing::warn!(%refusal, "could not look after tasks"));
        for job in due.unwrap_or_default() {
            if busy.len() < JOBS_MAX {
                busy.entry(job.clone())
                    .or_insert_with(|| running.spawn(execute(Arc::clone(leadership), job).boxed()));
            }
        }
        tokio::time::sleep(TICK).await;
    }
    leadership.tasks.over.store(true, Ordering::Relaxed);
}

async fn execute(leadership: Arc<Leadership>, job: Job) {
    let result = match &job {
        Job::Tidy(store) => leadership.tasks.tidy(store).await,
        Job::Run(schedule) => leadership.tasks.run_schedule(*schedule).await,
        Job::LastBackups => leadership.tasks.compare_last_backups().await,
    };
    if let Err(refusal) = result {
        tracing::warn!(
            duty = ?job, %refusal, "could not tidy a backup store or run a schedule, trying again"
        );
        tokio::time::sleep(PAUSE).await;
    }
}

/// Runs the schedulers whenever this server leads.
pub(crate) async fn tick(leaderships: Arc<Leaderships>) {
    loop {
        tokio::time::sleep(TICK).await;
        match leaderships.current().await {
            Ok(leadership) => leadership.cluster.tick().await,
            Err(_) => leaderships.metrics.clear(leaderships.meta_log.peek(MetaState::level)),
        }
    }
}
