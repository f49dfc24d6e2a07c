//! One open file system. It has a thread that owns its rows and connections, and that blocks for
//! pages which are not cached. Must never know the metadata servers.
//!
//! The tasks of that thread share one [`engine`]. Each [`connection`] brings requests, which
//! [`requests`] executes, or [`operators`]. The [`committer`] makes them durable, the [`cleaner`]
//! deletes files, [`freeing`] gives their space back, and the [`ticker`] keeps time. [`lending`] is
//! the direct path. The [`tier`] moves cold data; the engine has its [`tiering`] and its
//! [`downloads`], which answer [`cold_reads`]. The [`snapshot_directories`] show its snapshots.

mod cleaner;
mod cold_reads;
mod commit_wait;
mod committer;
mod connection;
mod downloads;
mod engine;
mod freeing;
mod lending;
mod operators;
mod quota_count_task;
mod requests;
mod shared;
mod snapshot_changes;
mod snapshot_directories;
mod ticker;
mod tier;
mod tiering;

pub use snapshot_directories::{OpenTrees, SnapshotDirectories, SnapshotLink};

use crate::metrics::Metrics;
use crate::rights::Admission;
use crate::storage::{self, StorageError, VolumeIo};
use crate::tier_link::{TierLink, TierStatus};
use crate::volume::Volume;
use engine::Engine;
use futures_util::FutureExt;
use shared::Shared;
use snapshot_directories::snapshot_thread::{self, Finding, Question, Reply};
use spline_files::limits::MOUNTS_MAX;
use spline_files::{Errno, Origin, Usage};
use spline_process::clock::Moment;
use spline_trust::Stream;
use std::convert::Infallible;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// Most connections: each mount may have an old and a new one.
const CONNECTIONS_MAX: usize = 2 * MOUNTS_MAX;
/// Longest wait for the last commit. Mounts replay what it lacks.
const STOP_LIMIT: Duration = Duration::from_secs(3);
/// How long a file system stays open for its first connection, and after its last.
const FIRST_CONNECTION_LIMIT: Duration = Duration::from_secs(5);
const IDLE_LIMIT: Duration = Duration::from_millis(500);
/// How long a snapshot stays open after the last question for a `.snapshots`.
const QUESTION_IDLE_LIMIT: Duration = Duration::from_secs(10);
/// Time between two looks whether the tier still keeps it open.
const TIER_LOOK_EVERY: Duration = Duration::from_millis(100);

/// What a file system is opened as.
#[derive(Clone, Debug)]
pub struct Opening {
    /// For logs.
    pub name: String,
    /// The cluster's id, which mounts must name.
    pub cluster: String,
    /// If the file system has had another, its mounts and locks are dropped.
    pub origin: Origin,
    /// Used only if it has a tier, or is to get one.
    pub tier: Arc<dyn TierLink>,
    /// Its mounts change nothing, and need no record.
    pub is_snapshot: bool,
    /// `None` if its directories have no `.snapshots`.
    pub snapshots: Option<Arc<SnapshotDirectories>>,
    /// As in the [`Config`](crate::Config).
    pub fence_every: Duration,
    /// Where it counts.
    pub metrics: Arc<Metrics>,
}

/// How far a file system has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum State {
    /// The journal is being read.
    #[default]
    Opening,
    /// It accepts only replays.
    Grace,
    /// It accepts all requests.
    Serving,
}

/// What a file system reports of itself. Counts begin when it is opened.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Status {
    /// How far it has come.
    pub state: State,
    /// Why requests wait.
    pub obstacle: Option<String>,
    /// Its space.
    pub usage: Usage,
    /// Of deleted data, which still takes space in the pool.
    pub retired_bytes: u64,
    /// All that are recorded.
    pub mounts: u32,
    /// Those of them whose heartbeats are missing.
    pub silent_mounts: u32,
    /// Requests that change nothing.
    pub queries: u64,
    /// All other requests.
    pub changes: u64,
    /// Data of reads, also on the direct path.
    pub read_bytes: u64,
    /// The same of writes.
    pub written_bytes: u64,
    /// `None` if it has no tier.
    pub tier: Option<TierStatus>,
}

/// Why a file system has ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum End {
    /// It has no mount, nothing to free, and no work on its tier.
    Idle,
    /// As it was told.
    Stopped,
    /// Another session has the volume.
    Fenced,
    /// It must be opened again, under a new epoch.
    Failed(String),
    /// No server can read it.
    Damaged(String),
}

/// No request is executed until this is dropped.
#[derive(Debug)]
pub struct Hold {
    _release: oneshot::Sender<()>,
}

enum Command {
    Admit(Box<Stream>, Admission),
    Hold(oneshot::Sender<Hold>),
    Ask(Question, Reply),
}

/// The way to the thread of a file system. That stops when all clones are dropped.
#[derive(Clone, Debug)]
pub struct FileSystem {
    commands: mpsc::Sender<Command>,
    stop: CancellationToken,
    status: watch::Receiver<Status>,
    end: watch::Receiver<Option<End>>,
}

impl FileSystem {
    /// Opens the file system of a volume whose older sessions are fenced. Requests to the volume
    /// run on the current runtime.
    ///
    /// # Errors
    /// If its thread can not be started.
    pub fn start(volume: Arc<dyn Volume>, opening: Opening) -> io::Result<Self> {
        let (commands, inbox) = mpsc::channel(CONNECTIONS_MAX);
        let ((publish, status), (tell_end, end)) =
            (watch::channel(Status::default()), watch::channel(None));
        let (io, stop) = (VolumeIo::new(volume), CancellationToken::new());

        // The thread may be blocked on a page, and then can neither report nor stop by itself.
        let (end_of_io, stopped) = (io.end_on_drop(), stop.clone());
        let watchdog = report_blocked_thread(publish.clone());
        tokio::spawn(
            async move {
                stopped.run_until_cancelled(watchdog).await;
                sleep(STOP_LIMIT).await;
                drop(end_of_io);
            }
            .boxed(),
        );

        let thread = Thread { io, opening, inbox, stop: stop.clone(), publish };
        let stop_at_end = stop.clone().drop_guard();
        std::thread::Builder::new().name("file-system".into()).spawn(move || {
            tell_end.send_replace(Some(thread.run()));
            drop(stop_at_end);
        })?;
        Ok(Self { commands, stop, status, end })
    }

    /// Takes a connection whose preamble has been read. If too many wait, it is closed.
    pub fn admit(&self, stream: Stream, admission: Admission) {
        drop(self.commands.try_send(Command::Admit(Box::new(stream), admission)));
    }

    /// Its status, as it changes.
    pub fn status(&self) -> watch::Receiver<Status> {
        self.status.clone()
    }

    /// Waits until all answered changes are durable, for a cut. `None` if the file system ends.
    pub async fn hold(&self) -> Option<Hold> {
        let (grant, hold) = oneshot::channel();
        self.commands.send(Command::Hold(grant)).await.ok()?;
        hold.await.ok()
    }

    /// Asks the tree of a snapshot. `None` if the file system ends.
    async fn ask(&self, question: Question) -> Option<Result<Finding, Errno>> {
        let (reply, finding) = oneshot::channel();
        self.commands.send(Command::Ask(question, reply)).await.ok()?;
        finding.await.ok()
    }

    /// Tells it to commit and end.
    pub fn stop(&self) {
        self.stop.cancel();
    }

    /// Waits for its end.
    pub async fn ended(&self) -> End {
        let end = self.end.clone().wait_for(Option::is_some).await.ok().and_then(|end| end.clone());
        end.unwrap_or_else(|| End::Failed("its thread has panicked; see the server's log".into()))
    }
}

/// The thread's next status replaces the obstacle.
async fn report_blocked_thread(publish: watch::Sender<Status>) -> Infallible {
    let mut status = publish.subscribe();
    loop {
        if timeout(ticker::REPORTED_AFTER, status.changed()).await.is_err() {
            publish.send_modify(|status| status.obstacle = Some(ticker::NO_ANSWER.into()));
        }
    }
}

struct Thread {
    io: VolumeIo,
    opening: Opening,
    inbox: mpsc::Receiver<Command>,
    stop: CancellationToken,
    publish: watch::Sender<Status>,
}

impl Thread {
    fn run(mut self) -> End {
        let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime,
            Err(error) => return End::Failed(error.to_string()),
        };
        LocalSet::new().block_on(&runtime, async {
            match storage::open(self.io.clone()).await {
                Ok(store) => {
                    self.serve(Shared::new(Engine::new(store, self.opening.clone()))).await
                }
                Err(error) => self.end_after(&error),
            }
        })
    }

    async fn serve(&mut self, shared: Rc<Shared>) -> End {
        // Dropped before the database, which would write once more.
        let _end_of_io = self.io.end_on_drop();

        let mut tasks = JoinSet::new();
        tasks.spawn_local(committer::run(shared.clone()).boxed_local());
        tasks.spawn_local(cleaner::run(shared.clone()).boxed_local());
        tasks.spawn_local(quota_count_task::run(shared.clone()).boxed_local());
        tasks.spawn_local(freeing::run(shared.clone()).boxed_local());
        tasks.spawn_local(tier::run_jobs(shared.clone(), tier::MOVES).boxed_local());
        tasks.spawn_local(tier::run_jobs(shared.clone(), tier::DELETION).boxed_local());
        tasks.spawn_local(tier::copy_back(shared.clone()).boxed_local());
        tasks.spawn_local(ticker::prove(shared.clone()).boxed_local());
        tasks.spawn_local(ticker::run(shared.clone(), self.publish.clone()).boxed_local());

        let end = tokio::select! {
            end = self.obey(&shared) => end,
            error = shared.failure() => self.end_after(&error),
            Some(ended) = tasks.join_next() => match ended {
                Ok(Err(error)) => self.end_after(&error),
                Err(panic) => End::Failed(panic.to_string()),
            },
        };

        // It decides whether the session is closed, and the last tick may have missed a mount.
        let engine = shared.engine();
        self.publish.send_modify(|status| {
            status.mounts = engine.mounts.all.len() as u32;
            if end == End::Idle {
                status.tier = tier::status(&engine, Moment::now());
            }
        });
        end
    }

    /// Takes commands until the file system is idle or stopped.
    async fn obey(&mut self, shared: &Rc<Shared>) -> End {
        let (mut tasks, mut patience) = (JoinSet::new(), FIRST_CONNECTION_LIMIT);
        let mut idle_limit = IDLE_LIMIT;
        let end = loop {
            tokio::select! {
                () = self.stop.cancelled() => break End::Stopped,
                () = idle(shared, patience), if tasks.is_empty() => break End::Idle,
                Some(ended) = tasks.join_next() => match ended {
                    Ok(()) => patience = idle_limit,
                    Err(panic) => return End::Failed(panic.to_string()),
                },
                command = self.inbox.recv() => match command {
                    None => break End::Stopped,
                    Some(Command::Admit(..)) if tasks.len() >= CONNECTIONS_MAX => {}
                    Some(Command::Admit(stream, admission)) => {
                        tasks.spawn_local(connection::serve(shared.clone(), *stream, admission).boxed_local());
                    }
                    Some(Command::Hold(grant)) => drop(tasks.spawn_local(hold(shared.clone(), grant).boxed_local())),
                    Some(Command::Ask(question, reply)) => {
                        idle_limit = QUESTION_IDLE_LIMIT;
                        let answer = snapshot_thread::answer(shared.clone(), question, reply);
                        tasks.spawn_local(answer.boxed_local());
                    }
                },
            }
        };

        shared.update(|engine| engine.holds += 1);
        drop(timeout(STOP_LIMIT, shared.sync()).await);
        end
    }

    fn end_after(&self, error: &StorageError) -> End {
        if self.stop.is_cancelled() {
            End::Stopped
        } else if self.io.has_ended() {
            End::Fenced
        } else if error.is_damage() {
            End::Damaged(error.to_string())
        } else {
            End::Failed(error.to_string())
        }
    }
}

/// Returns when the file system may be closed. `patience` is the time for a mount to come.
async fn idle(shared: &Shared, patience: Duration) {
    sleep(IDLE_LIMIT).await;
    let is_awaited = shared.until(|engine| engine.tier.orders.must_close_soon);
    drop(timeout(patience.saturating_sub(IDLE_LIMIT), is_awaited).await);

    loop {
        shared.until(|engine| engine.mounts.all.is_empty()).await;
        quota_count_task::finish(shared).await;
        // What it deletes may leave work for the tier, and the other way round.
        cleaner::finish(shared).await;
        if tier::is_idle(&shared.engine()) {
            return;
        }
        while !tier::is_idle(&shared.engine()) {
            sleep(TIER_LOOK_EVERY).await;
        }
    }
}

async fn hold(shared: Rc<Shared>, mut grant: oneshot::Sender<Hold>) {
    // Until the grace period has ended, answered changes may be missing.
    tokio::select! {
        () = shared.until(|engine| engine.status.state == State::Serving) => {}
        () = grant.closed() => return,
    }

    shared.update(|engine| engine.holds += 1);
    tokio::select! {
        () = shared.sync() => {
            let (_release, released) = oneshot::channel();
            drop(grant.send(Hold { _release }));
            let _ = released.await;
        }
        () = grant.closed() => {}
    }
    shared.update(|engine| engine.holds -= 1);
}
