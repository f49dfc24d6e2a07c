//! A small state machine for tests: numbered registers in memory, checkpointed to one file.
//!
//! A command's meta is the register (u64), its payload the value. The answer is the number of
//! distinct writes to the register so far. A replay must not change it, because each write carries
//! its entry's position.

use spline_types::lock::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use spline_raft::{
    Answer, Checkpoint, CheckpointJob, Hold, LogCommand, LogPosition, SnapshotSink, SnapshotSource,
    StateMachine,
};
use tokio::sync::Notify;

/// Register → (number of writes, index of the last one, value).
pub(crate) type Registers = BTreeMap<u64, (u64, u64, Bytes)>;

/// While this file lies beside its state, a machine has no room for a snapshot.
pub(crate) const NO_ROOM: &str = "no-room";

/// What a test can read while the group runs.
#[derive(Clone, Default)]
pub(crate) struct Shared(pub(crate) Arc<Mutex<Registers>>, Arc<ApplyFault>, Arc<()>);

/// A fault that the next applied command causes.
#[derive(Default)]
struct ApplyFault {
    by_panic: AtomicBool,
    by_error: AtomicBool,
    by_checkpoint: AtomicBool,
    /// Checkpoints that have begun since `by_checkpoint` was set.
    checkpoints: AtomicUsize,
    needs_checkpoint: Notify,
    /// Manifests and questions that were refused for lack of room.
    manifests_refused: AtomicUsize,
    turns_refused: AtomicUsize,
}

impl Shared {
    /// The next command that is applied here will panic.
    pub(crate) fn panic_next(&self) {
        self.1.by_panic.store(true, Ordering::Relaxed);
    }

    /// The next command that is applied here will fail.
    pub(crate) fn fail_next(&self) {
        self.1.by_error.store(true, Ordering::Relaxed);
    }

    /// The next checkpoint will run until a command needs one, and then fail.
    pub(crate) fn fail_checkpoint(&self) {
        self.1.by_checkpoint.store(true, Ordering::Relaxed);
    }

    /// How many checkpoints have begun since [`Shared::fail_checkpoint`].
    pub(crate) fn checkpoints(&self) -> usize {
        self.1.checkpoints.load(Ordering::Relaxed)
    }

    /// How many manifests were refused because of [`NO_ROOM`].
    pub(crate) fn manifests_refused(&self) -> usize {
        self.1.manifests_refused.load(Ordering::Relaxed)
    }

    /// How often a sender has asked for its turn in vain.
    pub(crate) fn turns_refused(&self) -> usize {
        self.1.turns_refused.load(Ordering::Relaxed)
    }

    /// How many holds raft keeps.
    pub(crate) fn holds(&self) -> usize {
        Arc::weak_count(&self.2)
    }

    pub(crate) fn value(&self, register: u64) -> Option<Bytes> {
        self.0.lock().get(&register).map(|(_, _, value)| value.clone())
    }

    pub(crate) fn writes(&self, register: u64) -> u64 {
        self.0.lock().get(&register).map_or(0, |(writes, _, _)| *writes)
    }
}

pub(crate) struct Machine {
    pub(crate) shared: Shared,
    path: PathBuf,
    last: Checkpoint,
}

impl Machine {
    /// Loads the last checkpoint of `path`, if there is one.
    pub(crate) fn open(path: &Path) -> Machine {
        let shared = Shared::default();
        let last = match std::fs::read(path) {
            Ok(bytes) => {
                let (checkpoint, registers) = decode(&bytes);
                *shared.0.lock() = registers;
                checkpoint
            }
            Err(_) => Checkpoint::default(),
        };
        Machine { shared, path: path.to_owned(), last }
    }
}

impl StateMachine for Machine {
    fn checkpoint(&self) -> Checkpoint {
        self.last.clone()
    }

    fn apply<'a>(
        &'a mut self,
        batch: &'a [(LogPosition, LogCommand)],
    ) -> BoxFuture<'a, io::Result<Vec<Answer>>> {
        Box::pin(async move {
            assert!(
                !self.shared.1.by_panic.load(Ordering::Relaxed),
                "this replica was told to panic"
            );
            if self.shared.1.by_error.load(Ordering::Relaxed) {
                return Err(io::Error::other("this replica was told to fail"));
            }
            if self.shared.checkpoints() == 1 {
                self.shared.1.needs_checkpoint.notify_one();
                return Ok(Vec::new());
            }

            let mut registers = self.shared.0.lock();
            // The entry being applied, and the registers whose content was older than it.
            let (mut entry, mut newer) = (None, BTreeSet::new());
            let answer = |(at, command): (LogPosition, LogCommand)| {
                if entry.replace(at) != Some(at) {
                    newer.clear();
                }
                let register = command.meta.as_ref().get_u64_le();
                let (writes, last, value) = registers.entry(register).or_default();
                // Idempotent: a write that the checkpoint already has is not counted again.
                if at.index > *last || newer.contains(&register) {
                    (*writes, *last, *value) = (*writes + 1, at.index, command.payload);
                    newer.insert(register);
                }
                Bytes::copy_from_slice(&writes.to_le_bytes())
            };
            Ok(batch.iter().cloned().map(answer).collect())
        })
    }

    fn hold(&self, _batch: &[(LogPosition, LogCommand)]) -> Option<Hold> {
        Some(Box::new(Arc::downgrade(&self.shared.2)))
    }

    fn begin_checkpoint(&mut self) -> Box<dyn CheckpointJob> {
        let fault = &self.shared.1;
        if fault.by_checkpoint.load(Ordering::Relaxed)
            && fault.checkpoints.fetch_add(1, Ordering::Relaxed) == 0
        {
            return Box::new(FailingJob(fault.clone()));
        }

        Box::new(Job { registers: self.shared.0.lock().clone(), path: self.path.clone() })
    }

    fn snapshot_source(&self) -> io::Result<(Checkpoint, Box<dyn SnapshotSource>)> {
        let (checkpoint, _) = decode(&std::fs::read(&self.path)?);
        let items =
            self.shared.0.lock().iter().map(|(key, value)| encode_one(*key, value)).collect();
        Ok((checkpoint, Box::new(Source { items })))
    }

    fn snapshot_sink(&mut self) -> io::Result<Box<dyn SnapshotSink>> {
        let has_room = !self.path.with_file_name(NO_ROOM).exists();
        Ok(Box::new(Sink { shared: self.shared.clone(), received: Registers::new(), has_room }))
    }

    fn installed(&mut self, checkpoint: Checkpoint) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move { write(&self.path, &checkpoint, &self.shared.0.lock()) })
    }
}

struct Job {
    registers: Registers,
    path: PathBuf,
}

impl CheckpointJob for Job {
    fn run(self: Box<Self>, checkpoint: Checkpoint) -> BoxFuture<'static, io::Result<()>> {
        async move { write(&self.path, &checkpoint, &self.registers) }.boxed()
    }
}

struct FailingJob(Arc<ApplyFault>);

impl CheckpointJob for FailingJob {
    fn run(self: Box<Self>, _checkpoint: Checkpoint) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async move {
            self.0.needs_checkpoint.notified().await;
            Err(io::Error::other("this checkpoint was told to fail"))
        })
    }
}

/// One register per item.
struct Source {
    items: Vec<Bytes>,
}

impl SnapshotSource for Source {
    fn manifest(&mut self) -> BoxFuture<'_, io::Result<Bytes>> {
        Box::pin(std::future::ready(Ok(Bytes::copy_from_slice(
            &(self.items.len() as u32).to_le_bytes(),
        ))))
    }

    fn read(&mut self, item: u32) -> BoxFuture<'static, io::Result<Bytes>> {
        let data = self.items[item as usize].clone();
        async move { Ok(data) }.boxed()
    }
}

struct Sink {
    shared: Shared,
    received: Registers,
    has_room: bool,
}

impl Sink {
    fn ensure_room(&self, refusals: &AtomicUsize) -> io::Result<()> {
        if self.has_room {
            return Ok(());
        }
        refusals.fetch_add(1, Ordering::Relaxed);
        Err(io::ErrorKind::WouldBlock.into())
    }
}

impl SnapshotSink for Sink {
    fn ensure_turn(&mut self) -> io::Result<()> {
        self.ensure_room(&self.shared.1.turns_refused)
    }

    fn begin(&mut self, manifest: Bytes) -> BoxFuture<'_, io::Result<Vec<u32>>> {
        let room = self.ensure_room(&self.shared.1.manifests_refused);
        async move { room.map(|()| (0..manifest.as_ref().get_u32_le()).collect()) }.boxed()
    }

    fn write(&mut self, _item: u32, mut data: Bytes) -> BoxFuture<'static, io::Result<()>> {
        let (key, value) = decode_one(&mut data);
        self.received.insert(key, value);
        async move { Ok(()) }.boxed()
    }

    fn finish(self: Box<Self>) -> BoxFuture<'static, io::Result<()>> {
        *self.shared.0.lock() = self.received;
        async move { Ok(()) }.boxed()
    }
}

fn encode_one(key: u64, (writes, last, value): &(u64, u64, Bytes)) -> Bytes {
    let mut out = BytesMut::new();
    [key, *writes, *last, value.len() as u64].into_iter().for_each(|n| out.put_u64_le(n));
    out.put_slice(value);
    out.freeze()
}

fn decode_one(bytes: &mut Bytes) -> (u64, (u64, u64, Bytes)) {
    let (key, writes, last, length) =
        (bytes.get_u64_le(), bytes.get_u64_le(), bytes.get_u64_le(), bytes.get_u64_le() as usize);
    (key, (writes, last, bytes.split_to(length)))
}

fn write(path: &Path, checkpoint: &Checkpoint, registers: &Registers) -> io::Result<()> {
    let mut out = BytesMut::new();
    let at = checkpoint.position.unwrap_or_default();
    out.put_u8(checkpoint.position.is_some().into());
    [at.term, at.node, at.index, checkpoint.membership.len() as u64]
        .into_iter()
        .for_each(|n| out.put_u64_le(n));
    out.put_slice(&checkpoint.membership);
    registers.iter().for_each(|(key, value)| out.put_slice(&encode_one(*key, value)));
    let new = path.with_extension("new");
    std::fs::write(&new, &out)?;
    std::fs::rename(new, path)
}

fn decode(bytes: &[u8]) -> (Checkpoint, Registers) {
    let mut bytes = Bytes::copy_from_slice(bytes);
    let present = bytes.get_u8() == 1;
    let at = LogPosition {
        term: bytes.get_u64_le(),
        node: bytes.get_u64_le(),
        index: bytes.get_u64_le(),
    };
    let length = bytes.get_u64_le() as usize;
    let membership = bytes.split_to(length);
    let mut registers = Registers::new();
    while !bytes.is_empty() {
        let (key, value) = decode_one(&mut bytes);
        registers.insert(key, value);
    }
    (Checkpoint { position: present.then_some(at), membership }, registers)
}
