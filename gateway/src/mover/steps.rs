//! The course of one move. A kill at any step leaves one valid copy (`one_valid_copy`):
//!
//! | step | stores | valid |
//! |---|---|---|
//! | prepare | in the destination: it is incomplete | source |
//! | copy, and repeat new writes | | source |
//! | pause the guests, and flush the destination | | source |
//! | switch | in the source: where it has gone | destination |
//! | end the links, which reconnect | in the destination: it is complete | destination |
//!
//! If the volume keeps its name, the switch is one command of the metadata server instead. The
//! links then find the destination under the name and the identity that they know.
//!
//! A move that lacks space gives way: it ends, and wipes the destination. Its next attempt would do
//! that anyway, and guests may need the space before (`background_never_fills`).

use super::copy::{copy, next_data, wipe};
use super::participant::{Participant, hold};
use super::report::{Report, State, Stop};
use crate::engine::{Content, OpenError, OpenOptions, path_of};
use crate::link::Links;
use crate::session::admission::Permit;
use crate::session::registry::{HeldSession, ensure_content};
use crate::session::repeater::{CopyError, DESTINATION_LIMIT, Repeater, STALL_LIMIT, request};
use crate::session::{Order, Session};
use bytes::Bytes;
use futures_util::FutureExt;
use spline_types::{
    BlockOp, ByteRange, DiskTraits, MoveId, MoveRecord, Origin, Redirect, VolumeName,
};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// Longest wait for nebds to return the source's file, and the time between two looks.
const RECALL_LIMIT: Duration = Duration::from_secs(30);
const RECALL_LOOK: Duration = Duration::from_millis(5);
/// For how long after the switch the source's session leads links on without an open.
const RETURN_LIMIT: Duration = Duration::from_secs(1);
const RETURN_LOOK: Duration = Duration::from_millis(1);

/// A move whose volumes are open.
struct Steps<'a> {
    links: &'a Links,
    report: &'a watch::Sender<Report>,
    id: MoveId,
    source: Arc<Session>,
    destination: Arc<Session>,
    repeater: Arc<Repeater>,
}

/// Both volumes are equal and durable, and stay so while this exists.
struct Pause {
    since: Instant,
    held: HeldSession,
    requests: Permit,
}

/// Moves a volume. Returns for how long its guests were paused. `must_give_way` tells that guests
/// need the space of the copy.
pub(super) async fn run(
    links: &Links,
    report: &watch::Sender<Report>,
    cancelled: &CancellationToken,
    must_give_way: &CancellationToken,
) -> Result<Duration, Stop> {
    let Report { source: name, order, .. } = report.borrow().clone();
    if order.is_none() {
        links.aliases.ensure_room()?;
    }
    let awaits_encryption = order.is_some_and(|it| it.awaits_encryption);
    let content = if awaits_encryption { Content::AwaitsEncryption } else { Content::Valid };
    let options =
        OpenOptions { known: order.map(|it| it.source), content, ..OpenOptions::default() };
    let joined = Participant::join_as(&links.registry, &name, options).await;
    let mut source = joined.map_err(|error| not_joined(error, report))?;
    let session = Arc::clone(&source.session);
    report.send_modify(|report| report.size_bytes = session.engine.geometry().size);

    let opened = tokio::select! {
        stop = source.stopped() => Err(stop),
        () = cancelled.cancelled() => Err(Stop::Cancelled),
        opened = open_destination(links, &session, report) => opened,
    };
    let mut destination = match opened {
        Ok(destination) => destination,
        Err(stop) => {
            source.leave().await;
            return Err(stop);
        }
    };

    let steps = Steps::new(links, report, session, Arc::clone(&destination.session));
    let paused = tokio::select! {
        biased;
        () = cancelled.cancelled() => Err(Stop::Cancelled),
        stop = source.stopped() => Err(stop),
        stop = destination.stopped() => Err(stop),
        () = must_give_way.cancelled() => Err(Stop::no_space_at_destination()),
        error = steps.repeater.failure() => Err(error.into()),
        paused = steps.until_equal() => paused,
    };

    let (source, destination) = (source.without_orders(), destination.without_orders());
    let outcome = match paused {
        Ok(pause) if order.is_some() => steps.switch_in_place(pause).await,
        Ok(pause) => steps.switch(pause).await,
        Err(stop) => {
            steps.give_up();
            Err(stop)
        }
    };
    tokio::join!(source.leave(), destination.leave());

    let id = steps.id;
    drop(steps);
    match outcome {
        Err(Stop::NoSpace(why)) => Err(give_way(links, report, id, &why).await),
        outcome => outcome,
    }
}

/// Wipes the copy of a move that was given up for want of space, and says what to do.
async fn give_way(links: &Links, report: &watch::Sender<Report>, id: MoveId, why: &str) -> Stop {
    let Report { destination: name, order, .. } = report.borrow().clone();
    links.metrics.moves.gave_way.inc();

    // The messages about a move that keeps the name tell how to repeat or cancel it.
    Stop::NoSpace(match (wipe_copy(links, &name, id).await, order) {
        (Ok(false), _) => format!("{why}; free space and repeat the move"),
        (Ok(true), Some(_)) => format!("{why}, so the unfinished copy was wiped; free space first"),
        (Ok(true), None) => format!(
            "{why}, so the unfinished copy was wiped; free space and repeat the move, or delete \
             the empty {name}"
        ),
        (Err(stop), Some(_)) => format!("{why}, and the unfinished copy still takes space: {stop}"),
        (Err(stop), None) => format!(
            "{why}, and the unfinished copy still takes space; repeat the move, or delete {name}: \
             {stop}"
        ),
    })
}

/// Returns false, and changes nothing, if somebody else has used the volume since this move has
/// filled it (`one_valid_copy`).
async fn wipe_copy(links: &Links, name: &VolumeName, id: MoveId) -> Result<bool, Stop> {
    // A new session, which no late write of the copy can reach.
    let mut destination = Participant::join(&links.registry, name, Content::Incomplete).await?;
    let session = Arc::clone(&destination.session);
    let record = session.engine.move_record();
    if !record.is_destination_of(id) || record.incomplete_from().is_none() {
        destination.without_orders().leave().await;
        return Ok(false);
    }

    let wiped = tokio::select! {
        biased;
        stop = destination.stopped() => Err(stop),
        wiped = wipe(session.engine.as_ref()) => wiped.map_err(Stop::from),
    };
    // Nor may a late request of the wipe reach the next attempt.
    session.lifecycle.close();
    destination.without_orders().leave().await;
    wiped.map(|()| true)
}

async fn open_destination(
    links: &Links,
    source: &Arc<Session>,
    report: &watch::Sender<Report>,
) -> Result<Participant, Stop> {
    let registry = &links.registry;
    let Report { destination: name, size_bytes, order, .. } = report.borrow().clone();

    if order.is_none() {
        // Finds out now, and not after the copy, whether the source can store its record.
        let _held = hold(registry, source).await?;
        source.engine.record_move(source.engine.move_record()).await?;
    }

    registry.engines().create(&name, size_bytes).await?;
    Participant::join(registry, &name, Content::Incomplete).await.map_err(|error| match error {
        OpenError::Moved(..) => Stop::Failed(format!(
            "the destination is the kept source of an earlier move; delete or rename it, or choose \
             another name: destination={name}"
        )),
        error => not_joined(error, report),
    })
}

/// The metadata server orders a move again when the volume is free.
fn not_joined(error: OpenError, report: &watch::Sender<Report>) -> Stop {
    match error {
        OpenError::Held(why) if report.borrow().order.is_some() => Stop::Interrupted(why),
        error => error.into(),
    }
}

/// Refuses a file that was deleted or replaced. Its engine does not notice that.
async fn ensure_same_file(session: &Session) -> Result<(), Stop> {
    let Some(path) = path_of(&session.name) else { return Ok(()) };
    let identity = session.engine.traits().identity.parts();
    if tokio::fs::metadata(path).await.is_ok_and(|file| (file.dev(), file.ino()) == identity) {
        return Ok(());
    }
    Err(Stop::Failed(format!("{} was deleted, renamed or replaced meanwhile", session.name)))
}

impl<'a> Steps<'a> {
    fn new(
        links: &'a Links,
        report: &'a watch::Sender<Report>,
        source: Arc<Session>,
        destination: Arc<Session>,
    ) -> Self {
        let (from, to) = (Arc::clone(&source.engine), Arc::clone(&destination.engine));
        let repeater = Arc::new(Repeater::new(from, to, links.metrics.moves.repeated.clone()));
        Self { links, report, id: MoveId(rand::random()), source, destination, repeater }
    }

    /// All steps that can be given up.
    async fn until_equal(&self) -> Result<Pause, Stop> {
        self.claim_destination().await?;
        self.clear_destination().await?;
        self.begin_repeating().await?;

        self.report.send_modify(|report| report.state = State::Copying);
        copy(&self.repeater, self.report, &self.links.metrics.moves.copied).await?;

        self.report.send_modify(|report| report.state = State::Switching);
        self.pause().await
    }

    fn ensure_equal_sizes(&self) -> Result<u64, Stop> {
        let [from, to] = [&self.source, &self.destination].map(|it| it.engine.geometry().size);
        if from == to && from == self.report.borrow().size_bytes {
            return Ok(from);
        }
        Err(Stop::Failed(format!(
            "the destination has another size, resize or delete it: destination={} bytes={to} \
             source_bytes={from}",
            self.destination.name
        )))
    }

    /// Accepts only a destination that is empty, or that the same move has begun to fill before.
    async fn claim_destination(&self) -> Result<(), Stop> {
        let Session { name, engine, loans, .. } = &*self.destination;
        let refused = |why| {
            Stop::Failed(format!("the destination {why}, choose another name: destination={name}"))
        };

        let _held = hold(&self.links.registry, &self.destination).await?;
        if self.destination.links() > 1 || loans.any() {
            return Err(refused("is in use"));
        }
        let record = engine.move_record();
        if record.incomplete_from() != Some(&self.source.name) {
            let mut all = 0..engine.geometry().size;
            if record.origin.is_some() || !next_data(engine.as_ref(), &mut all).await?.is_empty() {
                return Err(refused("has data"));
            }
        }
        self.ensure_equal_sizes()?;

        let origin = Origin { from: self.source.name.clone(), id: self.id, is_complete: false };
        let record = MoveRecord { origin: Some(Box::new(origin)), redirect: None };
        let stored = timeout(DESTINATION_LIMIT, engine.record_move(record)).await;
        Ok(stored.map_err(|_| CopyError::Silent(DESTINATION_LIMIT))??)
    }

    /// Removes what an earlier attempt has copied. Nobody knows what guests have changed since.
    async fn clear_destination(&self) -> Result<(), Stop> {
        self.ensure_equal_sizes()?;
        Ok(wipe(self.destination.engine.as_ref()).await?)
    }

    /// Returns when every change of the source passes the repeater.
    async fn begin_repeating(&self) -> Result<(), Stop> {
        let source = &self.source;
        source.lifecycle.begin_move(Arc::clone(&self.repeater));
        drop(source.admission.acquire_all(STALL_LIMIT).await.ok_or(CopyError::Stalled)?);

        for link in source.links_orders() {
            // A link that has ended has no file to recall.
            let _ = link.send(Order::Recall);
        }
        let returned = async {
            while source.loans.any() {
                sleep(RECALL_LOOK).await;
            }
        };
        timeout(RECALL_LIMIT, returned).await.map_err(|_| {
            Stop::Failed(format!(
                "a nebd does not return the file; is it suspended, or does its disk hang? \
                 volume={} limit={RECALL_LIMIT:?}",
                source.name
            ))
        })
    }

    async fn flush_destination(&self) -> Result<(), CopyError> {
        self.repeater.catch_up().await;
        self.repeater.at_destination(BlockOp::Flush, ByteRange::EMPTY, Bytes::new()).await.map(drop)
    }

    async fn pause(&self) -> Result<Pause, Stop> {
        // What may take long is done once while the guests still run.
        let flush = request(BlockOp::Flush, ByteRange::EMPTY);
        self.source.engine.execute(flush, Bytes::new()).await.map_err(CopyError::Source)?;
        self.flush_destination().await?;
        for session in [&self.source, &self.destination] {
            session.engine.verify_ownership(true).await?;
        }

        let held = hold(&self.links.registry, &self.source).await?;
        let since = Instant::now();
        let requests = self.source.admission.acquire_all(STALL_LIMIT).await;
        let requests = requests.ok_or(CopyError::Stalled)?;
        let flushed = self.repeater.for_guest(self.flush_destination()).await;

        self.repeater.ensure_intact()?;
        flushed.transpose()?;
        ensure_same_file(&self.source).await?;
        ensure_same_file(&self.destination).await?;
        self.ensure_equal_sizes()?;
        if self.source.is_over() || self.destination.is_over() {
            return Err(Stop::Interrupted("a volume was closed or lost meanwhile".to_owned()));
        }
        Ok(Pause { since, held, requests })
    }

    fn redirect(&self) -> Redirect {
        let traits = self.source.engine.traits();
        Redirect {
            to: self.destination.name.clone(),
            id: self.id,
            run: traits.run_since..=traits.epoch,
            next_epoch: self.destination.engine.traits().epoch,
            disk: DiskTraits {
                block_size: self.source.engine.geometry().block_size,
                volatile_cache: traits.volatile_cache,
                rotational: traits.rotational,
                discard_bytes: traits.discard_bytes,
            },
        }
    }

    /// Ends the source's session in any case: if the record's fate is unknown, the next open tells.
    async fn switch(&self, Pause { since, held, requests }: Pause) -> Result<Duration, Stop> {
        let Self { source, destination, .. } = self;
        let links = source.exports();

        tracing::info!(source = %source.name, destination = %destination.name, "move switches");
        let redirect = Some(Box::new(self.redirect()));
        let record = MoveRecord { redirect, ..source.engine.move_record() };
        let stored = source.engine.record_move(record).await;
        self.end_source(held, requests, stored)?;

        // After a failure, whatever the source leads here next does the same.
        let held = hold(&self.links.registry, destination).await?;
        let content = Content::MovedBy(self.id);
        ensure_content(&destination.name, destination.engine.as_ref(), content).await?;
        drop(held);

        // A nebd that is slower opens the source once more.
        let _ = timeout(RETURN_LIMIT, destination.until_links(|count| count > links)).await;
        Ok(since.elapsed())
    }

    /// As [`Self::switch`], for a volume that keeps its name.
    async fn switch_in_place(
        &self,
        Pause { since, held, requests }: Pause,
    ) -> Result<Duration, Stop> {
        let Self { source, destination, .. } = self;
        let links = source.exports();

        tracing::info!(source = %source.name, destination = %destination.name, "move switches");
        let switched = source.engine.switch_to(destination.engine.traits()).await;
        // The links open the next session of the copy. Its lease lasts until then.
        destination.engine.release().await;
        destination.lifecycle.close();
        self.end_source(held, requests, switched)?;

        let have_returned = || {
            let mut sessions = self.links.registry.sessions().into_iter();
            sessions.any(|it| it.name == source.name && !it.is_over() && it.exports() >= links)
        };
        let give_up_at = Instant::now() + RETURN_LIMIT;
        while links > 0 && !have_returned() && Instant::now() < give_up_at {
            sleep(RETURN_LOOK).await;
        }
        Ok(since.elapsed())
    }

    /// Ends the links of the source. Their requests are withdrawn, and none is executed before.
    fn end_source(
        &self,
        held: HeldSession,
        requests: Permit,
        switched: Result<(), OpenError>,
    ) -> Result<(), Stop> {
        self.source.lifecycle.close();
        drop(held);

        let ended = Arc::clone(&self.source);
        tokio::spawn(
            async move {
                ended.deserted().await;
                drop(requests);
            }
            .boxed(),
        );
        switched.map_err(|error| Stop::Interrupted(format!("the switch is in doubt: {error}")))
    }

    /// Leaves the source as it was before the move.
    fn give_up(&self) {
        self.repeater.fail(CopyError::Over);
        if self.source.lifecycle.abort_move() {
            self.source.lend_again();
        }
        // The next attempt needs a new session, which no late write of this one can reach.
        if self.destination.engine.move_record().is_destination_of(self.id) {
            self.destination.lifecycle.close();
        }
    }
}
