//! The loops that work unasked whenever this server leads: the schedulers, the cleanup of snapshots,
//! and the jobs of tasks and schedules.
//!
//! Spawned by [`crate::Mds`]. Each finds the present leadership and calls its operations.

use crate::ops::TICK;
use crate::ops::leadership::Leadership;
use crate::ops::leadership::Leaderships;
use crate::ops::tasks::background::Duty;
use crate::state::MetaState;
use crate::state::snapshots::Tally;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::{AbortHandle, JoinSet};

/// Tidies whenever this server leads, until the task is aborted.
pub(crate) async fn keep_tidy(leaderships: Arc<Leaderships>) {
    loop {
        tokio::time::sleep(crate::ops::TICK).await;
        match leaderships.current().await {
            Ok(leadership) => leadership.snapshots.tidy().await,
            Err(_) => leaderships.metrics.snapshots.set(Tally::default(), 0),
        }
    }
}

/// Most duties at a time. Each tick begins more, so a thousand schedules of the same hour take some
/// seconds.
const DUTIES_MAX: usize = 128;

/// The pause after a duty has failed, most likely for a store that is away.
const PAUSE: Duration = Duration::from_secs(10);

/// Does the duties whenever this server leads.
pub async fn keep(leaderships: Arc<Leaderships>) {
    loop {
        match leaderships.current().await {
            Ok(leadership) => serve(&leaderships, &leadership).await,
            Err(_) => tokio::time::sleep(TICK).await,
        }
        leaderships.metrics.tasks.clear();
    }
}

/// Returns when the leadership is over, and drops its duties.
async fn serve(leaderships: &Leaderships, leadership: &Arc<Leadership>) {
    let (mut running, mut busy) = (JoinSet::new(), BTreeMap::<Duty, AbortHandle>::new());
    while leaderships.last().is_some_and(|last| Arc::ptr_eq(&last, leadership)) {
        while running.try_join_next().is_some() {}
        // Before the rows are read, or a duty that ends in between would be done twice.
        busy.retain(|_, duty| !duty.is_finished());
        let due = leadership
            .tasks
            .tick()
            .await
            .inspect_err(|refusal| tracing::warn!(%refusal, "could not look after tasks"));
        for duty in due.unwrap_or_default() {
            if busy.len() < DUTIES_MAX {
                busy.entry(duty.clone())
                    .or_insert_with(|| running.spawn(carry_out(Arc::clone(leadership), duty)));
            }
        }
        tokio::time::sleep(TICK).await;
    }
    leadership.tasks.over.store(true, Ordering::Relaxed);
}

async fn carry_out(leadership: Arc<Leadership>, duty: Duty) {
    let result = match &duty {
        Duty::Tidy(store) => leadership.tasks.tidy(store).await,
        Duty::Run(schedule) => leadership.tasks.run_schedule(*schedule).await,
    };
    if let Err(refusal) = result {
        tracing::warn!(
            ?duty, %refusal, "could not tidy a backup store or run a schedule, trying again"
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
