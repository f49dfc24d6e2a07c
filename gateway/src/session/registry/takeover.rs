//! Replaces a session that waits for its volume by one that has it, on the destination of a
//! migration.
//!
//! Called by the registry and the service, with the volume's cell locked. A waiting session
//! executes no change. It withdraws the first one and ends its links ([`Session::execute`]), and a
//! link that returns with it makes the takeover. So nebd learns the new epoch before it can write
//! (`no_late_duplicate`), and treats a takeover that fails like any other open: it waits, or fails
//! its requests.

use super::{RETURN_LIMIT, Registry, SessionCell, verify_ownership};
use crate::engine::{Content, OpenError, OpenMode, OpenOptions};
use crate::session::Session;
use futures_util::FutureExt;
use spline_types::{Epoch, VolumeName};
use std::sync::Arc;
use tokio::time::Instant;
use tracing::info;

/// The result of a takeover that an operator has asked for.
pub(crate) struct TakeoverOutcome {
    /// This gateway did not have the volume before.
    pub(crate) is_new: bool,
    pub(crate) epoch: Epoch,
}

/// If a takeover is due, holds a link without a change back until another link of its export has
/// had time to make it.
pub(super) async fn let_writer_return(cell: &SessionCell) {
    let due = cell.lock().await.clone().filter(|open| open.is_due());
    if let Some(waiting) = due {
        // The cell tells how it went.
        let _ = tokio::time::timeout(RETURN_LIMIT, waiting.lifecycle.replaced()).await;
    }
}

impl Registry {
    /// Takes a volume over for the export that waits for it. Does nothing if this gateway has the
    /// volume. With `force`, a source that can not be fenced counts as dead.
    ///
    /// # Errors
    /// `NotFound` if no export waits, `Held` if the volume has gone elsewhere, `Unavailable` if it
    /// may work later.
    pub(crate) async fn take_over(
        self: &Arc<Self>,
        name: &VolumeName,
        force: bool,
    ) -> Result<TakeoverOutcome, OpenError> {
        self.let_others_return().await;
        let cell = self.cell(name).await?;

        let taken = async {
            verify_ownership(&cell, false).await?;
            let mut session = cell.lock().await;
            match session.clone() {
                _ if self.is_leaving() => {
                    Err(OpenError::Unavailable("this gateway is stopping; try again".to_owned()))
                }
                Some(open) if open.is_lost() => Err(OpenError::Held(format!(
                    "the volume has gone to another gateway: volume={name}; end its export here"
                ))),
                Some(open) if !open.engine.waits() => {
                    Ok(TakeoverOutcome { is_new: false, epoch: open.engine.traits().epoch })
                }
                Some(open) if open.is_due() || open.is_used() => Ok(TakeoverOutcome {
                    is_new: true,
                    epoch: self.take(&mut session, open, force).await?,
                }),
                _ if self.table.lock().wanted_back().contains_key(name) => {
                    Err(OpenError::Unavailable(format!(
                        "an export is reopening the volume, try again: volume={name}"
                    )))
                }
                _ => Err(OpenError::NotFound(format!(
                    "no export of this gateway waits for the volume: volume={name}; start one \
                     with --migrate"
                ))),
            }
        };

        let taken = taken.await;
        self.forget(name, &cell);
        taken
    }

    /// Prepares a cell for a link, if its session waits: makes a takeover that is due, or ends a
    /// session that the link must not join.
    pub(super) async fn take_over_if_due(
        self: &Arc<Self>,
        cell: &mut Option<Arc<Session>>,
        options: &OpenOptions,
    ) -> Result<(), OpenError> {
        if let Some(open) = cell.as_ref().filter(|open| {
            options.mode != OpenMode::Alone && open.engine.traits().read_only && open.is_used()
        }) {
            return Err(OpenError::Held(format!(
                "a read-only export of this host has the volume open: volume={}; end it before \
                 the migration",
                open.name
            )));
        }
        let Some(waiting) = cell.clone().filter(|open| open.engine.waits()) else { return Ok(()) };
        match (options.mode, options.resumes) {
            (OpenMode::Alone, None) if waiting.is_used() => Err(OpenError::Held(format!(
                "an export of this host waits for the volume as the destination of a migration: \
                 volume={}; let it take over, or end it",
                waiting.name
            ))),
            // A guest that uses the disk comes before one that may never arrive.
            (OpenMode::Alone, _) => {
                waiting.lifecycle.close();
                Ok(())
            }
            (OpenMode::Take, Some(_)) if waiting.is_due() => {
                self.take(cell, waiting, false).await.map(drop)
            }
            (OpenMode::Wait, Some(_))
                if waiting.is_due()
                    && self.table.lock().wanted_back().contains_key(&waiting.name) =>
            {
                Err(OpenError::Unavailable(format!(
                    "the takeover has not succeeded yet, try again: volume={}",
                    waiting.name
                )))
            }
            // A session that is due is over. Nobody wants the change any more, so the next one
            // waits again.
            _ => Ok(()),
        }
    }

    /// Fences the source, and replaces the waiting session in its cell. Returns the new epoch.
    async fn take(
        self: &Arc<Self>,
        cell: &mut Option<Arc<Session>>,
        waiting: Arc<Session>,
        force: bool,
    ) -> Result<Epoch, OpenError> {
        let name = &waiting.name;
        let begun = Instant::now();
        let engine = match self
            .engines
            .open(name, OpenOptions { mode: OpenMode::Take, force, ..waiting.anew() })
            .await
        {
            Ok(engine) => engine,
            Err(error) => {
                self.metrics.takeovers_failed.inc();
                if matches!(error, OpenError::Unavailable(_)) {
                    // The takeover stays due for as long as nebd tries.
                    self.table.lock().wanted_back().insert(name.clone(), Instant::now());
                    waiting.restart_grace();
                    self.link_left(waiting, None);
                }
                return Err(error);
            }
        };
        if let Err(moved) =
            Content::Valid.ensure_not_moved(engine.traits().identity, &engine.move_record())
        {
            engine.close().await;
            return Err(moved);
        }

        let epoch = engine.traits().epoch;
        let took = begun.elapsed();
        self.metrics.takeover.observe(took.as_secs_f64());
        info!(volume = %name, %epoch, ?took, "volume is taken over, the source is fenced");
        let session = self.opened(name, engine);
        session.engine.serve();
        *cell = Some(Arc::clone(&session));
        self.link_left(session, None);

        waiting.lifecycle.replace();
        self.metrics.sessions.dec();
        // The guest need not wait for this.
        self.graces.spawn(
            async move {
                waiting.deserted().await;
                waiting.engine.close().await;
            }
            .boxed(),
        );
        Ok(epoch)
    }
}
