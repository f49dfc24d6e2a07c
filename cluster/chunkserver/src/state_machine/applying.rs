//! What each command does to the fence and to the chunks.
//!
//! Called by the state machine, for one entry at a time. Must not know: checkpoints, raft snapshots.

use super::{CopysetMachine, Shared, Work, blocking, patiently};
use crate::annex;
use crate::command::{Command, decode_eras, fits};
use crate::fence::FenceTable;
use crate::store::chunk_store::{Change, Placed};
use crate::store::map::parts_of;
use crate::store::threads::may_wait;
use crate::store::{Merge, Patience, StoreError};
use spline_raft::{LogCommand, LogPosition};
use spline_types::limits::CHUNK_PART_BYTES;
use spline_types::{ChunkCommand, ChunkOp, ChunkRange, Cover, Epoch, Era, Fault, Invalid, VolumeId};
use std::any::Any;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Larger writes do not run on the runtime's threads, because copying them into the page cache takes too long.
const INLINE_BYTES: usize = 128 << 10;

/// The outer error stops the replica. The inner one is the answer, which is equal on all replicas.
type Applied = io::Result<Result<(), Fault>>;

impl CopysetMachine {
    /// Starts the reads for all parts that the small writes of a batch will copy. One after the other, each would wait for the disk.
    pub(super) fn read_ahead(&self, batch: &[(LogPosition, LogCommand)]) {
        for (_, logged) in batch {
            if (1..CHUNK_PART_BYTES as usize).contains(&logged.payload.len())
                && let Ok(Command::Chunk(command)) = Command::decode(&logged.meta)
                && command.view.era > Era::FIRST
                && let Some(chunk) = self.shared.store.get(command.chunk)
            {
                let now = self.fence(|fence| fence.eras_of(command.chunk.volume).moment(command.view.era));
                parts_of(&Cover::blocks_of(command.range)).for_each(|part| chunk.read_ahead(part, now));
            }
        }
    }

    pub(super) async fn apply_one(&self, position: LogPosition, logged: LogCommand) -> Applied {
        let invalid = |why| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("log entry is not a command: {why} position={position}"),
            )
        };
        match Command::decode(&logged.meta).map_err(invalid)? {
            Command::Chunk(command) => self.change(position.index, command, logged).await,
            Command::Fence { volume, epoch } => Ok(self.fence(|fence| fence.advance(volume, epoch))),
            Command::DeleteVolume(volume) => {
                self.fence(|fence| fence.delete(volume));
                self.shared.ages().forget(volume);
                self.free(move |shared| shared.store.delete_volume(volume)).await
            }
            Command::Seal { volume, era } => {
                self.fence(|fence| fence.enter(volume, era));
                self.shared.metrics.seals.inc();
                Ok(Ok(()))
            }
            Command::Living { volume, before } => {
                let eras = decode_eras(&logged.payload).map_err(invalid)?;
                // The fence comes first: a reader that misses a map must find its snapshot dead.
                let living = self.fence(|fence| fence.narrow(volume, before, &eras));
                self.free(move |shared| shared.store.drop_dead(volume, |era| living.newest_before(era))).await
            }
            Command::RollBack { volume, snapshot, epoch, era } => {
                self.roll_back(position.index, volume, snapshot, epoch, era).await
            }
        }
    }

    /// Changes a chunk, on this thread if that does not have to wait for the disk.
    async fn change(&self, index: u64, command: ChunkCommand, logged: LogCommand) -> Applied {
        let shared = &self.shared;
        if !command.op.modifies() || !fits(&command, logged.payload.len()) {
            return Ok(Err(Fault::Invalid(Invalid::Flags)));
        }
        let now = match self.fence(|fence| fence.admit(&command)) {
            Ok(now) => now,
            Err(fault) => {
                shared.metrics.fenced.inc();
                return Ok(Err(fault));
            }
        };
        // A discard of a whole empty volume must not take memory.
        if command.op != ChunkOp::Discard || command.view.layered || shared.store.has(command.chunk) {
            shared.ages().note(command.chunk, command.range, index);
        }
        let replaying = index <= shared.replay_until.load(Ordering::Acquire);
        let merge = if replaying { shared.replay } else { Merge::Verified };
        let is_short = logged.payload.len() <= INLINE_BYTES
            || (command.op == ChunkOp::Write && placed(&logged).is_some());
        let work = move |shared: &Shared, patience| {
            let change =
                Change { command: &command, payload: &logged.payload, placed: placed(&logged), now, merge };
            shared.store.carry_out(&change, patience)
        };
        if is_short {
            match may_wait(|| work(shared, Patience::Inline)) {
                Err(StoreError::WouldBlock | StoreError::Short(_)) => {}
                done => return Ok(done?),
            }
        }
        patiently(shared, Work::Entry, move |shared| work(shared, Patience::Blocking)).await
    }

    async fn roll_back(
        &self,
        index: u64,
        volume: VolumeId,
        snapshot: Era,
        epoch: Epoch,
        era: Era,
    ) -> Applied {
        let now = match self.fence(|fence| fence.begin_rollback(volume, snapshot, epoch, era)) {
            Ok(Some(now)) => now,
            other => return Ok(other.map(drop)),
        };
        let work = move |shared: &Shared| {
            for chunk in shared.store.chunks_of(volume) {
                if shared.store.roll_back(chunk, snapshot, now)? {
                    shared.ages().note(chunk, ChunkRange::whole(), index);
                }
            }
            Ok(())
        };
        patiently(&self.shared, Work::Entry, work).await?;
        self.shared.metrics.rollbacks.inc();
        self.shared.freed.notify_one();
        Ok(Ok(()))
    }

    /// Runs work that removes maps, and asks for the checkpoint that frees their slots.
    async fn free(&self, remove: impl FnOnce(&Shared) + Send + 'static) -> Applied {
        let shared = Arc::clone(&self.shared);
        blocking(move || {
            let before = shared.store.ending();
            remove(&shared);
            if shared.store.ending() > before {
                shared.freed.notify_one();
            }
            Ok(Ok(()))
        })
        .await
    }

    fn fence<T>(&self, change: impl FnOnce(&mut FenceTable) -> T) -> T {
        change(&mut self.shared.fence.write().expect("no panic under the lock"))
    }
}

/// The whole parts of an entry's data, if the log has put them into slots.
fn placed(logged: &LogCommand) -> Option<Placed<'_>> {
    let parts = (&**logged.apart.get()?.1 as &dyn Any).downcast_ref::<annex::Parts>()?;
    Some(Placed { first: parts.first, slots: &parts.slots, sums: &parts.sums })
}
