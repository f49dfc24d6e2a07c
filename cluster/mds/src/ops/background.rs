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
pub(crate) async fn keep_tidy(terms: Arc<Leaderships>) {
    loop {
        tokio::time::sleep(crate::ops::TICK).await;
        match terms.current().await {
            Ok(term) => term.snapshots.tidy().await,
            Err(_) => terms.metrics.snapshots.set(Tally::default(), 0),
        }
    }
}

/// Most duties at a time. Each tick begins more, so a thousand schedules of the same hour take some
/// seconds.
const DUTIES_MAX: usize = 128;

/// The pause after a duty has failed, most likely for a store that is away.
const PAUSE: Duration = Duration::from_secs(10);

/// Does the duties whenever this server leads.
pub async fn keep(terms: Arc<Leaderships>) {
    loop {
        match terms.current().await {
            Ok(term) => serve(&terms, &term).await,
            Err(_) => tokio::time::sleep(TICK).await,
        }
        terms.metrics.tasks.clear();
    }
}

/// Returns when the term is over, and drops its duties.
async fn serve(terms: &Leaderships, term: &Arc<Leadership>) {
    let (mut running, mut busy) = (JoinSet::new(), BTreeMap::<Duty, AbortHandle>::new());
    while terms.last().is_some_and(|last| Arc::ptr_eq(&last, term)) {
        while running.try_join_next().is_some() {}
        // Before the rows are read, or a duty that ends in between would be done twice.
        busy.retain(|_, duty| !duty.is_finished());
        let due = term
            .tasks
            .tick()
            .await
            .inspect_err(|refusal| tracing::warn!(%refusal, "could not look after tasks"));
        for duty in due.unwrap_or_default() {
            if busy.len() < DUTIES_MAX {
                busy.entry(duty.clone())
                    .or_insert_with(|| running.spawn(carry_out(Arc::clone(term), duty)));
            }
        }
        tokio::time::sleep(TICK).await;
    }
    term.tasks.over.store(true, Ordering::Relaxed);
}

async fn carry_out(term: Arc<Leadership>, duty: Duty) {
    let result = match &duty {
        Duty::Tidy(store) => term.tasks.tidy(store).await,
        Duty::Run(schedule) => term.tasks.run_schedule(*schedule).await,
    };
    if let Err(refusal) = result {
        tracing::warn!(
            ?duty, %refusal, "could not tidy a backup store or run a schedule, trying again"
        );
        tokio::time::sleep(PAUSE).await;
    }
}

/// Runs the schedulers whenever this server leads.
pub(crate) async fn tick(terms: Arc<Leaderships>) {
    loop {
        tokio::time::sleep(TICK).await;
        match terms.current().await {
            Ok(term) => term.cluster.tick().await,
            Err(_) => terms.metrics.clear(terms.meta_log.peek(MetaState::level)),
        }
    }
}
