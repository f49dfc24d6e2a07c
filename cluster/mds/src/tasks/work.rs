//! The calls of workers: one long poll carries progress one way, and tasks, questions and "stop" the other.

use super::Tasks;
use super::crew::Worker;
use super::relay::Question;
use crate::command::Answer;
use crate::context::unix_ms;
use crate::refusal::{Refusal, RefusalKind};
use crate::state::MetaState;
use crate::state::agenda::{AgendaCommand, Attempt, Ending, Location, Progress};
use std::time::{Duration, Instant};

/// How long a poll waits for work. The next one brings new progress.
const POLL: Duration = Duration::from_secs(1);

/// What a worker tells with each poll.
pub struct Report {
    /// Who it is.
    pub worker: Worker,
    /// Its attempts.
    pub running: Vec<(Attempt, Progress)>,
    /// Its questions.
    pub answering: Vec<u64>,
    /// It takes another task.
    pub has_room: bool,
    /// It ends.
    pub leaving: bool,
}

/// What it is told.
#[derive(Default)]
pub struct Orders {
    /// One task with each poll, so that workers take turns.
    pub begin: Option<Attempt>,
    /// Attempts that can not end their tasks any more.
    pub stop: Vec<Attempt>,
    /// Questions, with their ids and stores.
    pub questions: Vec<(u64, Location, Question)>,
}

impl Tasks {
    /// Takes a report, and waits a while for orders.
    ///
    /// # Errors
    /// `Precondition` for a worker that is too old, or one too many.
    pub async fn poll(&self, report: &Report) -> Result<Orders, Refusal> {
        let Report { worker, running, answering, .. } = report;
        self.context.is_newest()?;
        worker
            .newest_level
            .is_enough_for(self.context.ledger.peek(MetaState::level))
            .map_err(Refusal::precondition)?;
        if report.leaving {
            self.context.crew().leave(worker.id);
            for (attempt, progress) in running {
                self.finish(*attempt, *progress, Ending::Left).await?;
            }
            return Ok(Orders::default());
        }
        let now = Instant::now();
        self.context.crew().hear(worker, answering, now)?;
        for (attempt, progress) in running.iter().filter(|(attempt, _)| self.counts(*attempt)) {
            self.context.crew().advance(*attempt, *progress, now);
        }
        while now.elapsed() < POLL && self.context.crew().has(worker.id) {
            let news = self.news.notified();
            let begin = if report.has_room { self.take(worker).await? } else { None };
            let stop: Vec<_> = running
                .iter()
                .map(|(attempt, _)| *attempt)
                .filter(|attempt| !self.counts(*attempt))
                .collect();
            let questions = self.context.crew().hand_out(worker.id, Instant::now());
            if begin.is_some() || !stop.is_empty() || !questions.is_empty() {
                return Ok(Orders { begin, stop, questions });
            }
            // Either way, the loop's condition decides.
            let _ = tokio::time::timeout_at((now + POLL).into(), news).await;
        }
        Ok(Orders::default())
    }

    fn counts(&self, attempt: Attempt) -> bool {
        self.context.ledger.peek(|state| state.agenda().attempted(attempt).is_some())
    }

    async fn take(&self, worker: &Worker) -> Result<Option<Attempt>, Refusal> {
        if !self.may_act().await {
            return Ok(None);
        }
        let _turn = self.choosing.lock().await;
        let Some(attempt) = self.context.ledger.peek(|state| state.next_attempt(unix_ms())) else {
            return Ok(None);
        };
        match self.log(AgendaCommand::Take(attempt, worker.address.to_string())).await {
            Err(refusal) if refusal.kind == RefusalKind::Conflict => Ok(None),
            taken => taken.map(|_| Some(attempt)),
        }
    }

    /// Like `may_change`, but does not wait long for chunkservers: workers must go on calling, or guests could not find them.
    pub(super) async fn may_act(&self) -> bool {
        matches!(tokio::time::timeout(POLL, self.may_change("a task")).await, Ok(Ok(())))
    }

    /// Ends an attempt. Does nothing unless it is the newest.
    pub async fn finish(&self, attempt: Attempt, progress: Progress, ending: Ending) -> Result<(), Refusal> {
        if !self.counts(attempt) {
            return Ok(());
        }
        self.may_change("a task").await?;
        let how = ending.name();
        if let Answer::Row(id) = self.log(AgendaCommand::End(attempt, progress, ending)).await? {
            let task = self.context.ledger.peek(|state| state.agenda().task(id).cloned())?;
            let (kind, target, state) = (task.work.kind(), task.target, task.stage.name());
            self.context.metrics.tasks.attempt_ended(kind, how);
            match task.error.as_str() {
                "" => tracing::info!(task = %id, kind, target, state, "attempt ended"),
                error => tracing::warn!(task = %id, kind, target, state, error, "attempt failed"),
            }
        }
        Ok(())
    }
}
