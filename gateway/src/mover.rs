//! Moves volumes while their guests run: the table of moves, with one task for each.
//!
//! Called by the service. `steps` has the course of one move, `copy` its copy, and `participant`
//! keeps a session open for it. Nothing here is durable: a move that ends with this process leaves
//! its source valid, unless the source's record says that it has switched (`one_valid_copy`).

mod copy;
mod participant;
mod report;
mod steps;

use crate::engine::{Content, Engine, OpenError};
use crate::link::Links;
use participant::Participant;
pub(crate) use report::{Report, State};
use spline_types::{MoveRecord, VolumeName};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// Most moves at a time. Each has up to 48 MiB in flight.
const RUNNING_MAX: usize = 16;
/// Most moves in the table, with those that have ended.
const LISTED_MAX: usize = 64;

/// The moves of a gateway.
pub(crate) struct Mover {
    links: Arc<Links>,
    moves: Mutex<Vec<Move>>,
}

#[derive(Clone)]
struct Move {
    report: watch::Sender<Report>,
    cancelled: CancellationToken,
}

impl Move {
    fn is_running(&self) -> bool {
        !self.report.borrow().state.has_ended()
    }

    fn concerns(&self, name: &VolumeName) -> bool {
        let report = self.report.borrow();
        report.source == *name || report.destination == *name
    }
}

impl Mover {
    pub(crate) fn new(links: Arc<Links>) -> Self {
        Self { links, moves: Mutex::default() }
    }

    fn moves(&self) -> MutexGuard<'_, Vec<Move>> {
        self.moves.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// All moves, the oldest first.
    pub(crate) fn reports(&self) -> Vec<Report> {
        self.moves().iter().map(|it| it.report.borrow().clone()).collect()
    }

    /// Describes the volume to which a name leads.
    pub(crate) async fn locate<T>(
        &self,
        name: &VolumeName,
        describe: impl FnOnce(&VolumeName, &dyn Engine) -> T,
    ) -> Result<T, OpenError> {
        let found = Participant::follow(&self.links.registry, name).await?;
        let described = describe(&found.session.name, found.session.engine.as_ref());
        found.leave().await;
        Ok(described)
    }

    /// Begins a move. If it is under way already, only sets its rate, in bytes per second.
    pub(crate) fn start(
        &self,
        source: &VolumeName,
        destination: &VolumeName,
        rate: Option<u64>,
    ) -> Result<Report, OpenError> {
        let mut moves = self.moves();
        let running = || moves.iter().filter(|it| it.is_running());
        if let Some(other) = running().find(|it| it.concerns(source) || it.concerns(destination)) {
            let Report { source: from, destination: to, .. } = other.report.borrow().clone();
            if (&from, &to) != (source, destination) {
                return Err(OpenError::Held(format!(
                    "{from} is being moved to {to}; wait for that, or run spline volume move \
                     --cancel {from}"
                )));
            }
            other.report.send_modify(|report| report.rate = rate.unwrap_or(report.rate));
            return Ok(other.report.borrow().clone());
        }
        if running().count() >= RUNNING_MAX {
            return Err(OpenError::Held(format!(
                "this gateway moves too many volumes, wait for one of them: limit={RUNNING_MAX}"
            )));
        }

        moves.retain(|it| it.report.borrow().source != *source);
        if moves.len() >= LISTED_MAX
            && let Some(oldest) = moves.iter().position(|it| !it.is_running())
        {
            moves.remove(oldest);
        }

        let report = Report::new(source.clone(), destination.clone(), rate.unwrap_or(0));
        let cancelled = CancellationToken::new();
        let new = Move { report: watch::Sender::new(report.clone()), cancelled };
        moves.push(new.clone());
        // On a thread of the links, whose connections to chunkservers it then shares.
        self.links.loops.spawn(&Default::default(), run(Arc::clone(&self.links), new));
        Ok(report)
    }

    /// Ends the last move from or to a volume, unless its switch has begun. Returns how it ended.
    pub(crate) async fn cancel(&self, name: &VolumeName) -> Result<Report, OpenError> {
        let name = self.links.registry.served_as(name);
        let found = self.moves().iter().rfind(|it| it.concerns(&name)).cloned();
        let Move { report, cancelled } = found.ok_or_else(|| {
            OpenError::NotFound(format!(
                "this gateway does not move the volume, see spline gateway status: volume={name}"
            ))
        })?;

        cancelled.cancel();
        // The sender is here.
        let _ = report.subscribe().wait_for(|report| report.state.has_ended()).await;
        Ok(report.borrow().clone())
    }

    /// Removes the redirect of a volume that has moved. Returns where it led.
    pub(crate) async fn forget(&self, name: &VolumeName) -> Result<Option<VolumeName>, OpenError> {
        let registry = &self.links.registry;
        if registry.served_as(name) != *name {
            return Err(OpenError::Held(format!(
                "an export still uses this name, and would get stale data at its next start; end \
                 it first: volume={name}"
            )));
        }

        let source = Participant::join(registry, name, Content::Stale).await?.without_orders();
        let held = source.hold().await?;
        let Some(redirect) = source.session.engine.move_record().redirect else { return Ok(None) };
        // Its origin goes too, so that no earlier name leads to the stale content.
        source.session.engine.record_move(MoveRecord::default()).await?;
        drop(held);
        source.leave().await;
        Ok(Some(redirect.to))
    }
}

async fn run(links: Arc<Links>, Move { report, cancelled }: Move) {
    let metrics = &links.metrics.moves;
    let Report { source, destination, .. } = report.borrow().clone();
    metrics.running.inc();

    let state = match steps::run(&links, &report, &cancelled).await {
        Ok(pause) => {
            metrics.pause.observe(pause.as_secs_f64());
            info!(%source, %destination, ?pause, "volume has moved");
            State::Done { pause }
        }
        Err(stop) => {
            warn!(%source, %destination, reason = %stop, "move has stopped");
            State::Stopped(stop)
        }
    };

    metrics.running.dec();
    metrics.ended.get_or_create(&[("outcome", state.name())]).inc();
    report.send_modify(|report| report.state = state);
}
