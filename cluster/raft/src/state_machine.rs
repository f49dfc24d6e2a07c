//! What a user of this crate implements: the replicated state, its checkpoints and its snapshots.
//!
//! Called by `adapter`, which turns openraft's stream of committed entries into batches, and by
//! both ends of a snapshot. Knows no openraft type. Invariants: `replicas_identical` (apply is
//! deterministic), `log_before_chunk` (an entry is applied only once it is durable on a majority,
//! and changes files only once it is in this replica's own log).

use std::io;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::vocabulary::{Answer, Hold, LogCommand, LogPosition};

pub(crate) mod adapter;

/// What a durable checkpoint covers: everything up to `position` is in the user's own files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checkpoint {
    /// The last applied position that the checkpoint covers; `None` before the first entry.
    pub position: Option<LogPosition>,
    /// The group's membership at that position, in this crate's encoding. The user stores it and
    /// returns it unchanged.
    pub membership: Bytes,
}

/// The replicated state of one group.
///
/// `apply` gets committed entries in log order. After a restart everything past the last durable
/// checkpoint is applied again, so `apply` must be idempotent. Commands of one entry share its
/// position and come in one batch.
///
/// Groups hold it as a trait object, so that openraft is compiled once, in this crate.
pub trait StateMachine: Send + Sync + 'static {
    /// Returns what the last durable checkpoint recorded. Called once, when the group starts.
    fn checkpoint(&self) -> Checkpoint;

    /// Applies a batch in order and returns one answer per command. An `Err` is fatal and stops
    /// this replica.
    ///
    /// It may end before an entry that needs a checkpoint first, and return fewer answers. It gets
    /// the rest of the batch when that checkpoint is durable.
    fn apply<'a>(
        &'a mut self,
        batch: &'a [(LogPosition, LogCommand)],
    ) -> BoxFuture<'a, io::Result<Vec<Answer>>>;

    /// Asked by a leader whose followers have committed a batch before its own log has synced it.
    /// With a hold, the batch is applied at once, and nothing that it changes may reach a file
    /// until the hold is dropped. Without one, it waits for the log.
    fn hold(&self, _batch: &[(LogPosition, LogCommand)]) -> Option<Hold> {
        None
    }

    /// Notes what is dirty now. Must be cheap. `apply` is called again while the job runs.
    fn begin_checkpoint(&mut self) -> Box<dyn CheckpointJob>;

    /// Returns the last durable checkpoint and a reader for its contents. The contents may be newer
    /// than the checkpoint, because the receiver applies the log from the checkpoint on again.
    fn snapshot_source(&self) -> io::Result<(Checkpoint, Box<dyn SnapshotSource>)>;

    /// Returns a reader for the state at the last `applied` entry, if the log can not be applied
    /// again to newer contents. It is then sent in place of [`StateMachine::snapshot_source`].
    /// `apply` waits meanwhile.
    fn exact_source(
        &self,
        _applied: LogPosition,
    ) -> BoxFuture<'_, Option<Box<dyn SnapshotSource>>> {
        Box::pin(async { None })
    }

    /// Returns a writer that replaces this replica's state.
    fn snapshot_sink(&mut self) -> io::Result<Box<dyn SnapshotSink>>;

    /// Called after the sink's `finish`: loads the state that the sink wrote and records the
    /// checkpoint durably.
    fn installed(&mut self, checkpoint: Checkpoint) -> BoxFuture<'_, io::Result<()>>;
}

/// A checkpoint that is being made.
pub trait CheckpointJob: Send {
    /// Syncs what was dirty, then records `checkpoint` durably. Blocking work belongs in
    /// `spawn_blocking`.
    fn run(self: Box<Self>, checkpoint: Checkpoint) -> BoxFuture<'static, io::Result<()>>;
}

/// The sending side of a snapshot.
pub trait SnapshotSource: Send {
    /// The list of what there is to send, in the user's encoding (at most 1 GiB). Called once,
    /// before any item is read. `apply` continues meanwhile.
    fn manifest(&mut self) -> BoxFuture<'_, io::Result<Bytes>>;
    /// Reads one item of at most 1 MiB. The manifest defines the numbers. Reads are asked for in
    /// the receiver's order, and several may run at once.
    fn read(&mut self, item: u32) -> BoxFuture<'static, io::Result<Bytes>>;
}

/// The receiving side of a snapshot. It is dropped without `finish` if the sender goes away. What
/// it has written by then may be kept, so that the next `begin` asks for less.
pub trait SnapshotSink: Send {
    /// Tells whether the group has no quorum until this replica has caught up. Called when a sender
    /// asks for its turn.
    fn note_needed(&mut self, _is_needed: bool) {}
    /// Fails with [`io::ErrorKind::WouldBlock`] for as long as `begin` would. A sender that waits
    /// has it called again and again, so it must be cheap.
    fn ensure_turn(&mut self) -> io::Result<()> {
        Ok(())
    }
    /// Reads the manifest and returns the items that are still needed. After
    /// [`io::ErrorKind::WouldBlock`] the sender drops its source, and waits for its turn.
    fn begin(&mut self, manifest: Bytes) -> BoxFuture<'_, io::Result<Vec<u32>>>;
    /// Writes one item that `begin` asked for. Several writes may run at once, and they may outlive
    /// the sink. They must then not disturb the next one.
    fn write(&mut self, item: u32, data: Bytes) -> BoxFuture<'static, io::Result<()>>;
    /// Makes everything durable. The new state is not used before `StateMachine::installed`.
    fn finish(self: Box<Self>) -> BoxFuture<'static, io::Result<()>>;
}
