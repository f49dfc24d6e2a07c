//! Connects the user's state machine to openraft: committed entries become batches for `apply`, the
//! answers go to the proposers, and openraft's snapshot build makes a checkpoint.
//!
//! Only openraft's state machine task calls this; checkpoints run beside it, one at a time.
//! `log_before_chunk`: a batch changes files, and a checkpoint covers it, only after this replica's
//! own log has it on disk.

use spline_types::lock::Mutex;
use std::convert::Infallible;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::{Stream, TryStreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot};
use spline_types::Level;
use tokio::sync::{OwnedMutexGuard, oneshot};

use crate::codec;
use crate::entry_bundle;
use crate::log_store::LogStore;
use crate::metrics::Metrics;
use crate::openraft_types::{LogId, SnapshotMeta, StoredMembership, TypeConfig, log_id, position};
use crate::proposal_quota::EntryCommand;
use crate::state_machine::{Checkpoint, CheckpointJob, SnapshotSink, SnapshotSource, StateMachine};
use crate::vocabulary::{GroupId, LogCommand, LogPosition};

/// A batch for `apply` ends at this many bytes (a single larger command goes alone),
const BATCH_BYTES_MAX: usize = 4 << 20;
/// or at this many commands.
const BATCH_COMMANDS_MAX: usize = 512;

type OpenraftSnapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;
/// A job with the guard of [`Adapter::unfinished`].
type GuardedJob = (Box<dyn CheckpointJob>, OwnedMutexGuard<bool>);

/// What openraft carries as a snapshot: a handle, never the data itself.
pub(crate) enum SnapshotData {
    /// Nothing to transfer: a checkpoint that was just built, or that openraft asked for at the
    /// start.
    Local,
    /// This replica's checkpoint, to be sent.
    Source(Box<dyn SnapshotSource>),
    /// What a leader has sent, ready to be installed.
    Sink(Box<dyn SnapshotSink>),
}

pub(crate) struct Adapter {
    group: GroupId,
    machine: Box<dyn StateMachine>,
    log: LogStore,
    applied: Option<LogId>,
    membership: StoredMembership,
    /// The last entry in the log at the start. Entries up to there may have been applied before.
    replay_until: Option<u64>,
    /// The durable checkpoint at the start.
    recovered: Option<SnapshotMeta>,
    /// False while openraft starts. It then only asks for the position of the checkpoint.
    started: Arc<AtomicBool>,
    /// Whether a checkpoint has begun and is not durable. It holds the lock while it runs, so the
    /// next one sees true only after a failure. That one must not begin: it would sync only what
    /// has changed since the failed one began.
    unfinished: Arc<tokio::sync::Mutex<bool>>,
    metrics: Arc<Metrics>,
    /// Dropped together with the adapter. This tells that nothing will be applied any more, also if
    /// `apply` has panicked.
    _alive: oneshot::Sender<Infallible>,
}

impl Adapter {
    pub(crate) fn new(
        group: GroupId,
        machine: Box<dyn StateMachine>,
        log: LogStore,
        started: Arc<AtomicBool>,
        metrics: Arc<Metrics>,
        alive: oneshot::Sender<Infallible>,
    ) -> io::Result<Adapter> {
        let last = machine.checkpoint();
        let membership = codec::decode_membership(&last.membership)?;
        let applied = last.position.as_ref().map(log_id);
        let recovered = to_meta(&last)?;
        if let Some(position) = &last.position {
            log.checkpointed(position.index);
        }
        let replay_until = log.last().map(|last| last.index);
        let _alive = alive;
        Ok(Adapter {
            group,
            machine,
            log,
            applied,
            membership,
            replay_until,
            recovered,
            started,
            unfinished: Arc::default(),
            metrics,
            _alive,
        })
    }

    /// A sink for a snapshot that a leader wants to send.
    pub(crate) fn sink(&mut self) -> io::Result<Box<dyn SnapshotSink>> {
        self.machine.snapshot_sink()
    }

    async fn flush(&mut self, batch: &mut Batch) -> io::Result<()> {
        let Some(last) = batch.commands.last().map(|(at, _)| *at) else { return Ok(()) };
        let count = batch.commands.len();
        let is_awaited = batch.entries.iter().any(|entry| entry.responder.is_some());
        if is_awaited
            && self.log.hold_until_durable(last.index, || self.machine.hold(&batch.commands))
        {
            self.metrics.applied_early.inc_by(count as u64);
        } else {
            self.log.wait_durable(last.index).await?;
            debug_assert!(self.log.durable() >= Some(log_id(&last)), "log_before_chunk: {last:?}");
        }

        let replayed =
            batch.commands.partition_point(|(at, _)| Some(at.index) <= self.replay_until);
        self.metrics.replayed.inc_by(replayed as u64);
        let mut answers = self.machine.apply(&batch.commands).await?;
        while answers.len() != count {
            Box::pin(self.checkpoint_within(batch, answers.len())).await?;
            answers.extend(self.machine.apply(&batch.commands[answers.len()..]).await?);
        }

        self.metrics.applied.inc_by(count as u64);
        self.log.note_applied(last);
        let mut answers = answers.into_iter();
        for entry in batch.entries.drain(..) {
            let answers = answers.by_ref().take(entry.commands.len());
            match entry.responder {
                Some(responder) => responder.send(answers.collect()),
                None => answers.for_each(drop),
            }
        }
        batch.commands.clear();
        batch.bytes = 0;
        Ok(())
    }

    /// Makes a checkpoint after so many commands of a batch. openraft would begin one only after
    /// all the entries that it has handed over.
    async fn checkpoint_within(&mut self, batch: &Batch, applied: usize) -> io::Result<()> {
        let next = batch.entries.iter().find(|entry| entry.commands.start == applied);
        let next = next.ok_or_else(|| io::Error::other("apply did not answer whole entries"))?;
        if let Some((last, _)) = batch.commands[..applied].last() {
            self.log.note_applied(*last);
        }
        self.builder(next.previous).await.build_snapshot().await.map(drop)
    }

    async fn builder(&mut self, applied: Option<LogId>) -> Builder {
        let mut unfinished = Arc::clone(&self.unfinished).lock_owned().await;
        let may_begin = !std::mem::replace(&mut *unfinished, true);
        Builder {
            group: self.group,
            job: Mutex::new(may_begin.then(|| (self.machine.begin_checkpoint(), unfinished))),
            meta: SnapshotMeta { last_log_id: applied, last_membership: self.membership.clone() },
            last_command: self.log.applied(),
            log: self.log.clone(),
            metrics: self.metrics.clone(),
        }
    }

    async fn apply_all<T>(&mut self, mut entries: T) -> io::Result<()>
    where
        T: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut batch = Batch::default();
        let mut last = self.applied;
        while let Some((entry, responder)) = entries.try_next().await? {
            let previous = last.replace(entry.log_id);
            debug_assert!(previous < last, "{last:?} is applied after {previous:?}");
            debug_assert!(last <= self.log.last(), "{last:?} is applied beyond the log");

            match entry.payload {
                EntryPayload::Normal(entry_command) => {
                    if batch.is_full(&entry_command) {
                        self.flush(&mut batch).await?;
                    }
                    batch.push(previous, position(&entry.log_id), entry_command, responder)?;
                }
                EntryPayload::Membership(membership) => {
                    // A checkpoint within the batch must have the members before.
                    self.flush(&mut batch).await?;
                    self.membership = StoredMembership::new(Some(entry.log_id), membership);
                    answer_empty(responder);
                }
                EntryPayload::Blank => answer_empty(responder),
            }
        }
        self.flush(&mut batch).await?;
        self.applied = last;
        Ok(())
    }
}

fn answer_empty(responder: Option<ApplyResponder<TypeConfig>>) {
    if let Some(responder) = responder {
        responder.send(Vec::new());
    }
}

#[derive(Default)]
struct Batch {
    commands: Vec<(LogPosition, LogCommand)>,
    entries: Vec<BatchEntry>,
    bytes: usize,
}

struct BatchEntry {
    /// The entry before it in the log.
    previous: Option<LogId>,
    /// Where its commands are in the batch.
    commands: Range<usize>,
    responder: Option<ApplyResponder<TypeConfig>>,
}

impl Batch {
    fn is_full(&self, next: &EntryCommand) -> bool {
        self.commands.len() >= BATCH_COMMANDS_MAX
            || (!self.commands.is_empty() && self.bytes + next.bytes() > BATCH_BYTES_MAX)
    }

    /// Adds an entry. Its commands stay in one batch, because they share a position.
    fn push(
        &mut self,
        previous: Option<LogId>,
        at: LogPosition,
        entry_command: EntryCommand,
        responder: Option<ApplyResponder<TypeConfig>>,
    ) -> io::Result<()> {
        self.bytes += entry_command.bytes();
        let before = self.commands.len();
        if entry_command.is_bundle {
            let commands = entry_bundle::untie(&entry_command.command)?;
            self.commands.extend(commands.into_iter().map(|command| (at, command)));
        } else {
            self.commands.push((at, entry_command.command));
        }
        self.entries.push(BatchEntry {
            previous,
            commands: before..self.commands.len(),
            responder,
        });
        Ok(())
    }
}

impl RaftStateMachine<TypeConfig> for Adapter {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<T>(&mut self, entries: T) -> io::Result<()>
    where
        T: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let outcome = self.apply_all(entries).await;
        if let Err(error) = &outcome {
            tracing::error!(
                group = %self.group,
                %error,
                "apply failed, this replica stops; restart the process to recover it"
            );
        }
        outcome
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.builder(self.applied).await
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        let SnapshotData::Sink(sink) = snapshot else {
            return Err(io::Error::other("a snapshot without contents can not be installed"));
        };
        debug_assert!(meta.last_log_id >= self.applied, "{meta} replaces {:?}", self.applied);

        sink.finish().await?;
        self.machine.installed(to_checkpoint(meta, self.log.level())).await?;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        tracing::info!(group = %self.group, meta = %meta, "snapshot installed");
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<OpenraftSnapshot>> {
        if !self.started.load(Ordering::Acquire) {
            let meta = self.recovered.clone();
            return Ok(meta.map(|meta| Snapshot { meta, snapshot: SnapshotData::Local }));
        }
        if let Some(applied) = self.applied
            && let Some(source) = self.machine.exact_source(position(&applied)).await
        {
            let meta = SnapshotMeta {
                last_log_id: self.applied,
                last_membership: self.membership.clone(),
            };
            return Ok(Some(Snapshot { meta, snapshot: SnapshotData::Source(source) }));
        }
        let (checkpoint, source) = self.machine.snapshot_source()?;
        let meta = to_meta(&checkpoint)?;
        Ok(meta.map(|meta| Snapshot { meta, snapshot: SnapshotData::Source(source) }))
    }
}

fn to_checkpoint(meta: &SnapshotMeta, level: Level) -> Checkpoint {
    Checkpoint {
        position: meta.last_log_id.as_ref().map(position),
        membership: codec::encode_membership(&meta.last_membership, level),
    }
}

/// Returns `None` before the first checkpoint.
fn to_meta(checkpoint: &Checkpoint) -> io::Result<Option<SnapshotMeta>> {
    let Some(position) = &checkpoint.position else { return Ok(None) };
    let last_membership = codec::decode_membership(&checkpoint.membership)?;
    Ok(Some(SnapshotMeta { last_log_id: Some(log_id(position)), last_membership }))
}

/// A checkpoint that is being made, as openraft's snapshot build.
pub(crate) struct Builder {
    group: GroupId,
    job: Mutex<Option<GuardedJob>>,
    meta: SnapshotMeta,
    /// It may have been applied early. A blank entry after it is not waited for: in a full log it
    /// needs the room that this checkpoint makes.
    last_command: Option<LogPosition>,
    log: LogStore,
    metrics: Arc<Metrics>,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<OpenraftSnapshot> {
        let job = self.job.lock().take();
        let (job, mut unfinished) =
            job.ok_or_else(|| io::Error::other("an earlier checkpoint has failed"))?;
        if let Some(last) = self.last_command {
            self.log.wait_durable(last.index).await?;
            debug_assert!(self.log.durable() >= Some(log_id(&last)), "log_before_chunk: {last:?}");
        }
        if let Err(error) = job.run(to_checkpoint(&self.meta, self.log.level())).await {
            tracing::error!(group = %self.group, %error, "checkpoint failed, this replica stops");
            return Err(error);
        }

        *unfinished = false;
        if let Some(last) = &self.meta.last_log_id {
            self.log.checkpointed(last.index);
        }
        self.metrics.checkpoints.inc();
        Ok(Snapshot { meta: self.meta.clone(), snapshot: SnapshotData::Local })
    }
}
