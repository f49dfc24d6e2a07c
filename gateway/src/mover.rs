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
use copy::allocated_bytes;
use participant::Participant;
pub(crate) use report::{Order, Report, State, Stop};
use spline_types::lock::Mutex;
use spline_types::{MoveRecord, VolumeName};
use std::sync::Arc;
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
    must_give_way: CancellationToken,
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

    /// All moves, the oldest first.
    pub(crate) fn reports(&self) -> Vec<Report> {
        self.moves.lock().iter().map(|it| it.report.borrow().clone()).collect()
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

    /// The space that a move of the volume needs at its destination, as far as it can be told soon.
    pub(crate) async fn need_of(&self, name: &VolumeName) -> Result<u64, OpenError> {
        let mut found = Participant::follow(&self.links.registry, name).await?;
        let engine = Arc::clone(&found.session.engine);
        let need = tokio::select! {
            stop = found.stopped() => Err(OpenError::Unavailable(stop.to_string())),
            bytes = allocated_bytes(engine.as_ref()) => Ok(bytes),
        };
        found.without_orders().leave().await;
        need
    }

    /// Begins a move. If it is under way already, only sets its rate, in bytes per second.
    pub(crate) fn start(&self, asked: Report, rate: Option<u64>) -> Result<Report, OpenError> {
        let Report { source, destination, .. } = &asked;
        let mut moves = self.moves.lock();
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

        let last = moves.extract_if(.., |it| it.report.borrow().source == *source).last();
        let last_stop = match last.map(|it| it.report.borrow().state.clone()) {
            Some(State::Stopped(Stop::Interrupted(why))) => why,
            _ => String::new(),
        };
        if moves.len() >= LISTED_MAX
            && let Some(oldest) = moves.iter().position(|it| !it.is_running())
        {
            moves.remove(oldest);
        }

        let report = Report { rate: rate.unwrap_or(0), last_stop, ..asked };
        let new = Move {
            report: watch::Sender::new(report.clone()),
            cancelled: CancellationToken::new(),
            must_give_way: CancellationToken::new(),
        };
        moves.push(new.clone());
        // On a thread of the links, whose connections to chunkservers it then shares.
        self.links.loops.spawn(&Default::default(), run(Arc::clone(&self.links), new));
        Ok(report)
    }

    /// Makes the moves that the metadata server orders, and stops its others. One that was
    /// interrupted begins again. Returns those that can not begin, with the reason.
    pub(crate) fn follow(&self, orders: Vec<Report>) -> Vec<Report> {
        let mut ended = Vec::new();
        for known in self.moves.lock().iter() {
            let Report { order: Some(order), state, .. } = &*known.report.borrow() else {
                continue;
            };
            if orders.iter().all(|it| it.order != Some(*order)) {
                known.cancelled.cancel();
            } else if matches!(
                state,
                State::Done { .. } | State::Stopped(Stop::Failed(_) | Stop::NoSpace(_))
            ) {
                ended.push(Some(*order));
            }
        }

        let refused = orders.into_iter().filter(|it| !ended.contains(&it.order)).filter_map(|it| {
            let error = self.start(it.clone(), Some(it.rate)).err()?;
            Some(Report { state: State::Stopped(Stop::Interrupted(error.to_string())), ..it })
        });
        refused.collect()
    }

    /// Ends the move to a volume whose space guests need, unless its switch has begun.
    pub(crate) fn give_way(&self, destination: &VolumeName) {
        let moves = self.moves.lock();
        let its = moves.iter().filter(|it| it.report.borrow().destination == *destination);
        its.for_each(|it| it.must_give_way.cancel());
    }

    /// Ends the last move from or to a volume, unless its switch has begun. Returns how it ended.
    pub(crate) async fn cancel(&self, name: &VolumeName) -> Result<Report, OpenError> {
        let name = self.links.registry.served_as(name);
        let found = self.moves.lock().iter().rfind(|it| it.concerns(&name)).cloned();
        let Move { report, cancelled, .. } = found.ok_or_else(|| {
            OpenError::NotFound(format!(
                "this gateway does not move the volume, see spline gateway status: volume={name}"
            ))
        })?;

        if report.borrow().order.is_some() {
            return Err(OpenError::Held(format!(
                "the metadata server has ordered this move; if it is not over, cancel it with a \
                 spline of this build that reaches the cluster: volume={name}"
            )));
        }
        cancelled.cancel();
        // The sender is here.
        let _ = report.subscribe().wait_for(|report| report.state.has_ended()).await;
        Ok(report.borrow().clone())
    }

    /// Makes either end of a move a volume of its own. Returns where it led, if it had moved.
    pub(crate) async fn forget(&self, name: &VolumeName) -> Result<Option<VolumeName>, OpenError> {
        let registry = &self.links.registry;
        if registry.served_as(name) != *name {
            return Err(OpenError::Held(format!(
                "an export still uses this name, and would get stale data at its next start; end \
                 it first: volume={name}"
            )));
        }

        if self.moves.lock().iter().any(|it| it.is_running() && it.concerns(name)) {
            return Err(OpenError::Held(format!(
                "the volume's move is under way, cancel that first: volume={name}"
            )));
        }

        let source = Participant::join(registry, name, Content::Stale).await?.without_orders();
        let held = source.hold().await?;
        let record = source.session.engine.move_record();
        if record.ensure_valid(name).is_err() {
            // Its origin goes too, so that no earlier name leads to content that may be stale.
            source.session.engine.record_move(MoveRecord::default()).await?;
        }
        drop(held);
        source.leave().await;
        Ok(record.redirect.map(|it| it.to))
    }
}

async fn run(links: Arc<Links>, Move { report, cancelled, must_give_way }: Move) {
    let metrics = &links.metrics.moves;
    let Report { source, destination, .. } = report.borrow().clone();
    metrics.running.inc();

    let state = match steps::run(&links, &report, &cancelled, &must_give_way).await {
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
