//! Sessions by volume name. The first link of a volume opens its session, later links share it, and
//! a grace period after the last link has ended it is closed.
//!
//! Called by links, the service, the watchdog, upgrades and the gateway's shutdown. Each name has a
//! cell. Its lock is held while the volume is opened or closed, so that a volume is never opened
//! twice and a slow volume does not delay others. The lock is not held while the metadata server is
//! asked about an open session, because links that resume the session need no answer.

mod handover;
mod takeover;

use crate::clock::monotonic_ns;
use crate::engine::{Content, Engine, OpenError, OpenMode, OpenOptions, Opener, path_of, replaced};
use crate::metrics::Metrics;
use crate::session::admission::Admission;
use crate::session::peer::Arrival;
use crate::session::{Access, Caller, Loans, Membership, Session};
use crate::session::{MemberKind, PartedSocket};
use futures_util::FutureExt;
pub(crate) use handover::{Held, HeldSession, Reserved};
use spline_types::VolumeName;
use spline_types::lock::Mutex;
use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{error, info, warn};

/// Most volumes in use at once, more than a host with a few hundred guests needs.
const VOLUMES_MAX: usize = 4096;
/// Longest wait for a session in doubt to be reopened when it ends, because a stopping gateway
/// waits for it. After that its lease runs out.
const SETTLE_LIMIT: Duration = Duration::from_secs(2);

/// How long a new gateway waits for nebds of the previous one to reconnect. Each tries every half
/// second.
const RETURN_LIMIT: Duration = Duration::from_secs(1);
/// How long after its start a file may still be locked by a nebd that has not reconnected yet.
const YOUTH: Duration = Duration::from_secs(5);
/// Longest wait for a killed process to close its links. The kernel first releases the memory of
/// its guest.
const EXIT_LIMIT: Duration = Duration::from_secs(1);
/// How often this is checked.
const EXIT_LOOK: Duration = Duration::from_millis(20);

type SessionCell = tokio::sync::Mutex<Option<Arc<Session>>>;

/// The cells of all volumes.
#[derive(Default)]
struct SessionTable {
    by_name: HashMap<VolumeName, Arc<SessionCell>>,
    /// Set while no session may be opened or closed: the volumes as they were when that began. See
    /// [`Held`].
    held: Option<VolumeListing>,
    /// The borrowers of each volume's file. Kept while any nebd has the file, even without a
    /// session.
    loans: HashMap<VolumeName, Arc<Loans>>,
    /// When a nebd last failed to reopen a volume that its guest already uses. Until it succeeds or
    /// gives up, no other nebd may begin to write that volume.
    wanted_back: HashMap<VolumeName, Instant>,
}

/// The volumes of a registry, for operators and the watchdog.
#[derive(Clone, Default)]
pub(crate) struct VolumeListing {
    /// Open sessions.
    pub(crate) sessions: Vec<Arc<Session>>,
    /// Volumes that are being opened or closed.
    pub(crate) busy: Vec<VolumeName>,
}

impl SessionTable {
    /// Lists all cells. The lock on the table keeps others from listing at the same time.
    fn list(&self) -> VolumeListing {
        let mut listed = VolumeListing::default();
        for (name, cell) in &self.by_name {
            match cell.try_lock() {
                Ok(session) => listed.sessions.extend(session.clone()),
                Err(_) => listed.busy.push(name.clone()),
            }
        }
        listed
    }

    fn loans_of(&mut self, name: &VolumeName) -> Arc<Loans> {
        self.loans.retain(|_, loans| Arc::strong_count(loans) > 1 || loans.any());
        Arc::clone(self.loans.entry(name.clone()).or_default())
    }

    /// The volumes that nebds still try to reopen. An entry without a recent attempt is removed.
    fn wanted_back(&mut self) -> &mut HashMap<VolumeName, Instant> {
        self.wanted_back.retain(|_, tried| tried.elapsed() < RETURN_LIMIT);
        &mut self.wanted_back
    }
}

/// Limits of each session.
#[derive(Clone, Copy)]
pub(crate) struct SessionLimits {
    pub(crate) requests: usize,
    pub(crate) bytes: u64,
    /// How long a session stays open after its last link has ended.
    pub(crate) grace: Duration,
}

/// All sessions of a gateway.
pub(crate) struct Registry {
    engines: Box<dyn Opener>,
    limits: SessionLimits,
    metrics: Arc<Metrics>,
    /// Cancelled when the gateway stops.
    leaving: CancellationToken,
    table: Mutex<SessionTable>,
    /// Notified when sessions may be opened and closed again.
    released: Notify,
    /// From when on new writers are accepted; unset: always. Before that, nebds whose guests
    /// already use the volumes reconnect.
    newcomers_from: OnceLock<Instant>,
    graces: TaskTracker,
}

impl Registry {
    pub(crate) fn new(
        engines: Box<dyn Opener>,
        limits: SessionLimits,
        metrics: Arc<Metrics>,
        leaving: CancellationToken,
    ) -> Self {
        let table = Mutex::default();
        let released = Notify::new();
        let graces = TaskTracker::new();
        let newcomers_from = OnceLock::new();
        Self { engines, limits, metrics, leaving, table, released, newcomers_from, graces }
    }

    /// Called at the start if nebds may be waiting for this gateway. New writers then wait until
    /// those nebds have reconnected, and are refused if one of them has the volume.
    pub(crate) fn await_returning(&self) {
        // Set only once, at the start.
        let _ = self.newcomers_from.set(Instant::now() + RETURN_LIMIT);
    }

    /// Whether this gateway is stopping.
    pub(crate) fn is_leaving(&self) -> bool {
        self.leaving.is_cancelled()
    }

    /// The source of engines.
    pub(crate) fn engines(&self) -> &dyn Opener {
        self.engines.as_ref()
    }

    /// Returns the cell of a volume; waits while sessions are held still.
    async fn cell(&self, name: &VolumeName) -> Result<Arc<SessionCell>, OpenError> {
        loop {
            // Created before the check, so that no notification is missed.
            let released = self.released.notified();
            if let Some(cell) = self.cell_now(name)? {
                return Ok(cell);
            }
            released.await;
        }
    }

    fn cell_now(&self, name: &VolumeName) -> Result<Option<Arc<SessionCell>>, OpenError> {
        let mut table = self.table.lock();
        if table.held.is_some() {
            return Ok(None);
        }
        if !table.by_name.contains_key(name) && table.by_name.len() >= VOLUMES_MAX {
            return Err(OpenError::Unavailable(format!(
                "too many volumes are open: limit={VOLUMES_MAX}"
            )));
        }
        Ok(Some(Arc::clone(table.by_name.entry(name.clone()).or_default())))
    }

    /// Removes a cell that is empty and that nobody else uses. The caller has released its lock.
    fn forget(&self, name: &VolumeName, cell: &Arc<SessionCell>) {
        let mut table = self.table.lock();
        // Two references remain: the table's and the caller's. Others must come through the table,
        // which is locked.
        let unused =
            Arc::strong_count(cell) <= 2 && cell.try_lock().is_ok_and(|session| session.is_none());
        if unused && table.by_name.get(name).is_some_and(|known| Arc::ptr_eq(known, cell)) {
            table.by_name.remove(name);
        }
    }

    /// Adds a link to a volume's session, and opens the session if there is none.
    ///
    /// # Errors
    /// Why the volume can not be served.
    pub(crate) async fn join(
        self: &Arc<Self>,
        name: &VolumeName,
        mut options: OpenOptions,
        mut caller: Caller<'_>,
    ) -> Result<Membership, OpenError> {
        // Whoever asks for a snapshot only wants to read.
        let is_snapshot = name.snapshot().is_some() && self.engines.is_of_cluster(name);
        options.read_only |= is_snapshot;
        caller.access.writes &= !is_snapshot;
        if is_snapshot {
            options.mode = OpenMode::Alone;
        }

        let begins = begins_to_write(&options, caller.access);
        // A borrowed file stays locked until its borrower has reconnected. A returning nebd may
        // know another snapshot by this name.
        if begins || (options.resumes.is_none() && (is_snapshot || path_of(name).is_some())) {
            self.let_others_return().await;
        }

        let cell = self.cell(name).await?;
        if begins {
            let_others_go(&cell, caller.access).await;
        }
        if options.mode == OpenMode::Wait && options.resumes.is_some() {
            takeover::let_writer_return(&cell).await;
        }

        let joined = self.join_cell(&cell, name, options, caller).await;
        if joined.is_err() {
            self.forget(name, &cell);
        }
        joined
    }

    /// Waits until the nebds of the previous gateway have had time to reconnect.
    async fn let_others_return(&self) {
        let Some(from) = self.newcomers_from.get() else { return };
        tokio::select! {
            () = tokio::time::sleep_until(*from) => {}
            () = self.leaving.cancelled() => {}
        }
    }

    async fn join_cell(
        self: &Arc<Self>,
        cell: &SessionCell,
        name: &VolumeName,
        mut options: OpenOptions,
        caller: Caller<'_>,
    ) -> Result<Membership, OpenError> {
        // Another gateway may have taken the volume without this one knowing it. A new link must
        // not join a session that is over. A link that resumes continues its session, even if the
        // metadata server does not answer.
        if options.resumes.is_none() {
            verify_ownership(cell, options.known.is_none()).await?;
        }

        let mut session = cell.lock().await;
        // Keeps the counters for the volume's next session.
        let _metrics = session.as_ref().map(|open| Arc::clone(&open.metrics));
        if self.leaving.is_cancelled() {
            return Err(OpenError::Unavailable("this gateway is stopping; try again".to_owned()));
        }

        if let Some(Session { engine, .. }) = session.as_deref() {
            options.content.ensure_not_moved(engine.traits().identity, &engine.move_record())?;
        }

        self.take_over_if_due(&mut session, &options).await?;
        if options.mode == OpenMode::Take {
            // Only a session that waits is taken over.
            options.mode = OpenMode::Wait;
        }

        if let Some(open) = session.as_ref() {
            // A read-only session is replaced for a writer if nobody uses it any more.
            let too_narrow =
                open.engine.traits().read_only && !options.read_only && open.links() == 0;
            if !open.is_over() && !too_narrow {
                ensure_may_join(name, open.engine.as_ref(), &options)?;
                ensure_no_nvme_export(open, &options, caller.access)?;
                ensure_no_plain_writes(open, &options, caller.access)?;
                ensure_content(name, open.engine.as_ref(), options.content).await?;
                // An export that has only waited so far has no claim against another writer.
                one_writer(
                    open,
                    options.resumes.is_some() && options.mode == OpenMode::Alone,
                    caller.access,
                )?;
                begin_writing(open.engine.as_ref(), caller.access).await?;
                self.goes_on(open, options.kept.is_some());
                return Ok(open.join(caller));
            }
            self.end(open).await;
            *session = None;
        }

        if begins_to_write(&options, caller.access)
            && self.table.lock().wanted_back().contains_key(name)
        {
            return Err(OpenError::Unavailable(format!(
                "another process of this host uses the volume and is waiting to reopen it: \
                 volume={name}; stop that process, or use --shared if the clients know of one \
                 another"
            )));
        }

        let (resumes, kept) = (options.resumes.is_some(), options.kept.is_some());
        // Do not wait for the lock if a nebd that still has the file may reconnect, because that
        // nebd needs this cell.
        let is_young = self.newcomers_from.get().is_some_and(|from| Instant::now() < *from + YOUTH);
        let gives_way =
            options.gives_way || (resumes && is_young) || self.table.lock().loans_of(name).any();
        let options = OpenOptions { gives_way, ..options };

        let content = options.content;
        let engine = self.engines.open(name, options).await;
        if matches!(engine, Err(OpenError::Unavailable(_))) && resumes && caller.access.writes {
            self.table.lock().wanted_back().insert(name.clone(), Instant::now());
        }
        let engine = engine?;

        let accepted = async {
            ensure_content(name, engine.as_ref(), content).await?;
            begin_writing(engine.as_ref(), caller.access).await
        };
        if let Err(refused) = accepted.await {
            // A file that nebd has kept stays locked.
            if kept {
                engine.release().await;
            } else {
                engine.close().await;
            }
            return Err(refused);
        }

        let opened = self.opened(name, engine);
        opened.awaits_encryption.store(content == Content::AwaitsEncryption, Ordering::Release);
        opened.engine.serve();
        let membership = opened.join(caller);
        *session = Some(opened);
        Ok(membership)
    }

    fn opened(&self, name: &VolumeName, engine: Arc<dyn Engine>) -> Arc<Session> {
        let traits = engine.traits();
        info!(
            volume = %name,
            engine = engine.name(),
            epoch = %traits.epoch,
            read_only = traits.read_only,
            waits = engine.waits(),
            "session is open"
        );
        self.metrics.sessions.inc();
        let admission = Admission::new(self.limits.requests, self.limits.bytes);
        let metrics = self.metrics.of_volume(name);
        let loans = self.table.lock().loans_of(name);
        Arc::new(Session::new(
            name.clone(),
            engine,
            admission,
            metrics,
            loans,
            self.leaving.child_token(),
        ))
    }

    /// Called when a link is served. If the session was handed over by another process, the first
    /// link ends the pause. A nebd that has borrowed the file (`kept`) had no pause.
    fn goes_on(&self, session: &Session, kept: bool) {
        let paused = session.lifecycle.end_pause();
        if let Some(since) = paused.filter(|_| !kept) {
            let pause = Duration::from_nanos(monotonic_ns().saturating_sub(since));
            self.metrics.upgrade_pause.observe(pause.as_secs_f64());
            info!(volume = %session.name, ?pause, "session continues");
        }
    }

    /// Closes a session. Returns whether it was lost to another gateway.
    async fn end(&self, session: &Session) -> bool {
        let mut lost = session.is_lost();
        if session.lifecycle.end_doubt() && !lost {
            lost = self.settle(session).await;
        } else if session.loans.any() {
            // A borrower without a link still has the file and its lock.
            session.engine.release().await;
        } else if session.engine.waits() && self.is_leaving() {
            // The export goes on waiting with the next gateway.
            session.engine.release().await;
        } else {
            session.engine.close().await;
        }
        self.ended(session, lost);
        lost
    }

    /// Ends a session in doubt and gives the volume back. The volume is reopened, which makes that
    /// session the newest, and then closed. Returns whether another gateway has the volume.
    async fn settle(&self, session: &Session) -> bool {
        session.engine.release().await;
        let opening = async {
            let _opening = session.opening.lock().await;
            self.engines.open(&session.name, session.anew()).await
        };
        let error = match tokio::time::timeout(SETTLE_LIMIT, opening).await {
            Ok(Ok(newest)) => {
                newest.close().await;
                return false;
            }
            Ok(Err(OpenError::Held(_))) => return true,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no metadata server answers in time".to_owned(),
        };
        // This session may still be the newest.
        session.engine.close().await;
        warn!(
            volume = %session.name,
            error,
            "volume may not be given back, because an upgrade failed shortly before; its lease \
             will run out"
        );
        false
    }

    fn ended(&self, session: &Session, lost: bool) {
        self.metrics.sessions.dec();
        if lost {
            self.metrics.sessions_lost.inc();
            // The engine has warned, unless the guest has migrated.
            info!(
                volume = %session.name,
                "session was lost to another gateway or a salvage, and is closed"
            );
        } else {
            info!(volume = %session.name, "session is closed");
        }
    }

    /// Called after a link has ended. Closes the session if no link joins within the grace period.
    /// If nebd has said that it ends, the session is closed at once, and nebd waits for that.
    pub(crate) fn link_left(self: &Arc<Self>, session: Arc<Session>, parted: PartedSocket) {
        let Some(joined) = session.idle_since() else { return };
        let registry = Arc::clone(self);
        let grace = if parted.is_some() || session.is_lost() {
            Duration::ZERO
        } else if joined == 0 || session.is_due() {
            // This gateway has made nebd reconnect.
            self.limits.grace.max(RETURN_LIMIT)
        } else {
            self.limits.grace
        };
        self.graces.spawn(async move {
            tokio::select! {
                () = tokio::time::sleep(grace) => registry.close_if_idle(&session, joined).await,
                // Shutdown closes every session itself.
                () = registry.leaving.cancelled() => {}
            }
            drop(parted);
        }.boxed());
    }

    /// Closes a session, unless a link has joined since [`Session::idle_since`] returned `joined`.
    pub(crate) async fn close_if_idle(&self, session: &Arc<Session>, joined: u64) {
        let Some(cell) = self.table.lock().by_name.get(&session.name).cloned() else { return };
        let mut held = cell.lock().await;
        let mut has_left = false;
        if held.as_ref().is_some_and(|now| Arc::ptr_eq(now, session))
            && session.idle_since() == Some(joined)
        {
            let lost = self.end(session).await;
            *held = None;
            // nebd still waits for the cluster after it lost a volume, or if this gateway is
            // stopping. The nebd of another volume tells nothing about the nebds that wait for the
            // cluster.
            has_left =
                !lost && !self.leaving.is_cancelled() && self.engines.is_of_cluster(&session.name);
        }
        drop(held);
        self.forget(&session.name, &cell);
        if has_left {
            self.leave_cluster();
        }
    }

    /// A nebd has ended. If it was the last one with a volume of the cluster, nothing depends on
    /// the cluster any more.
    fn leave_cluster(&self) {
        // Checked under the lock, because every new link takes a cell first.
        let table = self.table.lock();
        if table.held.is_none()
            && !table.by_name.keys().any(|name| self.engines.is_of_cluster(name))
        {
            self.engines.leave_cluster();
        }
    }

    /// Closes a volume's session. Waits until its links have answered their requests and ended.
    /// Returns false if the volume is not open.
    pub(crate) async fn close_volume(&self, name: &VolumeName) -> bool {
        let Some(cell) = self.table.lock().by_name.get(name).cloned() else { return false };
        let mut held = cell.lock().await;
        let session = held.take();
        if let Some(session) = &session {
            session.lifecycle.close();
            session.deserted().await;
            self.end(session).await;
        }
        drop(held);
        self.forget(name, &cell);
        session.is_some()
    }

    /// Closes every session. The links have ended.
    pub(crate) async fn close_all(&self) {
        let names: Vec<VolumeName> = self.table.lock().by_name.keys().cloned().collect();
        futures_util::future::join_all(names.iter().map(|name| self.close_volume(name))).await;
        self.graces.close();
        self.graces.wait().await;
        self.engines.ended().await;
        self.engines.stop();
    }

    /// The current volumes; during an upgrade, those at its begin.
    pub(crate) fn listed(&self) -> VolumeListing {
        let table = self.table.lock();
        table.held.clone().unwrap_or_else(|| table.list())
    }

    /// The name of the session that serves the exports of `name`, which differs after a move.
    pub(crate) fn served_as(&self, name: &VolumeName) -> VolumeName {
        let alias = MemberKind::Alias(name.clone());
        let found = self.sessions().into_iter().find(|it| it.member_kinds().contains(&alias));
        found.map_or_else(|| name.clone(), |session| session.name.clone())
    }

    /// The open sessions, without those that are being opened or closed.
    pub(crate) fn sessions(&self) -> Vec<Arc<Session>> {
        self.listed().sessions
    }
}

/// Refuses content that the caller does not accept (`one_valid_copy`). The first one that a source
/// leads here notes that the move is complete.
pub(crate) async fn ensure_content(
    name: &VolumeName,
    engine: &dyn Engine,
    content: Content,
) -> Result<(), OpenError> {
    let (mut record, traits) = (engine.move_record(), engine.traits());
    content.ensure_not_moved(traits.identity, &record)?;

    match (content, &mut record.origin) {
        (Content::Valid | Content::AwaitsEncryption, _) | (Content::Served, None) => {
            record.ensure_valid(name).map_err(OpenError::NotFound)
        }
        (Content::Incomplete | Content::Stale, _) => Ok(()),
        (Content::MovedBy(id), Some(origin)) if origin.id != id => Err(not_the_destination(name)),
        (Content::MovedBy(_), None) => Err(not_the_destination(name)),
        (Content::MovedBy(_) | Content::Served, Some(origin)) => {
            let is_known = std::mem::replace(&mut origin.is_complete, true);
            if is_known || traits.read_only || engine.waits() {
                return Ok(());
            }
            engine.record_move(record).await.map_err(|it| OpenError::Unavailable(it.to_string()))
        }
    }
}

/// The refusal if a source leads to a name that another volume has got since.
pub(super) fn not_the_destination(name: &VolumeName) -> OpenError {
    OpenError::Replaced(format!(
        "another volume has that name now, export the right one by its own name: volume={name}"
    ))
}

/// Tells the engine about a link that may write.
async fn begin_writing(engine: &dyn Engine, access: Access) -> Result<(), OpenError> {
    if access.writes && !engine.waits() {
        engine.begin_writing(access.shared).await
    } else {
        Ok(())
    }
}

/// Whether this is a new link that expects to be the only writer.
fn begins_to_write(options: &OpenOptions, access: Access) -> bool {
    options.resumes.is_none() && access.writes && !access.shared
}

/// Waits briefly for other writers of the volume, which may just have been killed. If they are
/// alive, the new link is refused later.
async fn let_others_go(cell: &SessionCell, access: Access) {
    let Some(open) = cell.lock().await.clone() else { return };
    let give_up_at = Instant::now() + EXIT_LIMIT;
    while open.other_writer(access).is_some() && !open.is_over() && Instant::now() < give_up_at {
        tokio::time::sleep(EXIT_LOOK).await;
    }
}

/// Checks that the session in a cell, if there is one, is still the newest. The cell is not locked
/// meanwhile. A loss is seen later, under the lock. If another session is in the cell by then, it
/// was opened after this call and needs no check. With `by_name`, nebd knows the volume only by its
/// name, and must not get one that was renamed.
async fn verify_ownership(cell: &SessionCell, by_name: bool) -> Result<(), OpenError> {
    let open = cell.lock().await.clone();
    match open.filter(|open| !open.is_lost()) {
        Some(open) => open.engine.verify_ownership(by_name).await,
        None => Ok(()),
    }
}

/// Refuses a link if the session belongs to another volume than the one that nebd knows, or if
/// another gateway has held the volume since the session that nebd resumes (`no_late_duplicate`).
fn ensure_may_join(
    name: &VolumeName,
    engine: &dyn Engine,
    options: &OpenOptions,
) -> Result<(), OpenError> {
    let traits = engine.traits();
    if let Some(known) = options.known.filter(|known| *known != traits.identity) {
        return Err(replaced(name, traits.identity, known));
    }
    let since = traits.run_since;
    // A reader has nothing that could overwrite newer data. An export that has waited knows the
    // epoch of its source.
    match options
        .resumes
        .filter(|_| !options.read_only && (options.mode == OpenMode::Alone || engine.waits()))
    {
        Some(resumed) if resumed < since => Err(OpenError::Held(format!(
            "another gateway has held the volume in the meantime, unanswered writes are not \
             carried out: volume={name} resumed_epoch={resumed} run_since={since}"
        ))),
        _ => Ok(()),
    }
}

/// Refuses a new export that would write beside NVMe hosts, whose requests may wait for their
/// portal. The metadata server does the same if the volume is not open.
fn ensure_no_nvme_export(
    open: &Session,
    options: &OpenOptions,
    access: Access,
) -> Result<(), OpenError> {
    // A portal knows the identity from its orders.
    let is_plain = options.known.is_none() && options.resumes.is_none() && !options.force;
    if is_plain && access.writes && open.engine.has_nvme_export() {
        return Err(OpenError::Held(format!(
            "the volume is exported over NVMe; when no host needs it, run spline nvme rm {0} \
             first: volume={0}",
            open.name
        )));
    }
    Ok(())
}

/// Lets a new link wait that would write through the session of the move that encrypts the volume.
/// The metadata server, which keeps all other guests out, is not asked about such a link.
fn ensure_no_plain_writes(
    open: &Session,
    options: &OpenOptions,
    access: Access,
) -> Result<(), OpenError> {
    let is_new_guest = options.resumes.is_none() && options.content != Content::AwaitsEncryption;
    if is_new_guest && access.writes && open.awaits_encryption.load(Ordering::Acquire) {
        return Err(OpenError::Unavailable(format!(
            "the volume is being encrypted with its tenant's key, and can be used afterwards: \
             volume={}",
            open.name
        )));
    }
    Ok(())
}

/// Refuses a new link that would write a volume that another process of this host writes already:
/// two guests that mount one volume destroy its file system. A link that resumes belongs to a guest
/// that already uses the disk, and is served in any case, unless its nebd was restarted.
pub(crate) fn one_writer(open: &Session, resumes: bool, access: Access) -> Result<(), OpenError> {
    let Some(Access { process: Some(other), shared, .. }) = open.other_writer(access) else {
        return Ok(());
    };
    let volume = &open.name;
    if access.process.is_some_and(|ours| ours.replaces(&other)) {
        return Err(OpenError::Unavailable(format!(
            "the previous nebd of this export, {other}, has not ended yet: volume={volume}"
        )));
    }
    if !resumes || access.process.is_some_and(|ours| ours.arrival == Arrival::Restarted) {
        return Err(OpenError::Held(format!(
            "already exported for writing by {other}: volume={volume}; add --read-only to look at \
             it, stop that one, or use --shared if the clients know of one another, as those of a \
             cluster file system do"
        )));
    }
    // A file is lent to the other one only after this process has returned it.
    if !shared && !open.engine.lends() {
        // This process had lost its gateway for a moment, and the other one began to write
        // meanwhile.
        error!(
            %volume,
            process = access.process.and_then(|ours| ours.pid),
            other = other.pid,
            "two processes write one volume, stop one of them at once"
        );
    }
    Ok(())
}
