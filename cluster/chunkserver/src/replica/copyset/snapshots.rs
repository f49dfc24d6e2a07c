//! What a replica does for snapshots: seals them before they are read, logs lists and rollbacks,
//! and frees their space.
//!
//! Called by the copyset and the heartbeat. Must not know: names of snapshots, who reads them.
//! Invariants: `seal_before_read` (a snapshot is read only after a newer era is in the log, so no
//! late change gets into it any more).

use super::{Copyset, Outcome, fault_of};
use crate::replica::server_state::ServerState;
use crate::state_machine::Shared;
use crate::state_machine::command::{Command, encode_eras};
use bytes::{Buf, Bytes};
use spline_raft::Group;
use spline_types::{ChunkCommand, Epoch, Era, Fault, Invalid, VolumeId};
use spline_wire::clone_payloads::encode_changes;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::MutexGuard;

/// Pause before a checkpoint that frees space. Deletions come in series, and one checkpoint serves
/// all of them.
const FREEING_PAUSE: Duration = Duration::from_secs(1);
/// How often slots are freed that discards have left. These may never end, and each checkpoint
/// costs syncs.
const DISCARDED_EVERY: Duration = Duration::from_secs(30);
/// How often such a checkpoint looks whether the disk is full. Writes use up the last slots within
/// a fraction of a second.
const FULL_LOOK_EVERY: Duration = Duration::from_millis(10);

impl Copyset {
    /// Logs that of the snapshots before `before` only `eras` live.
    ///
    /// # Errors
    /// As [`Copyset::execute`].
    pub async fn log_living(
        &self,
        volume: VolumeId,
        before: Era,
        eras: &[Era],
    ) -> Result<(), Fault> {
        self.propose(Command::Living { volume, before }, encode_eras(eras)).await
    }

    /// Logs a [`Command::RollBack`].
    ///
    /// # Errors
    /// As [`Copyset::execute`]; `Gone` if the snapshot is dead.
    pub async fn roll_back(
        &self,
        volume: VolumeId,
        snapshot: Era,
        epoch: Epoch,
        era: Era,
    ) -> Result<(), Fault> {
        self.propose(Command::RollBack { volume, snapshot, epoch, era }, Bytes::new()).await
    }

    /// Answers a request for changes. A sealed snapshot does not change, so the lease need not
    /// last.
    pub(super) async fn changes(
        &self,
        command: ChunkCommand,
        mut payload: Bytes,
    ) -> Result<Outcome, Fault> {
        let base =
            payload.try_get_u64_le().map(Era::new).map_err(|_| Fault::Invalid(Invalid::Flags))?;
        if base > command.view.era {
            return Err(Fault::Invalid(Invalid::Flags));
        }
        self.group.read_lease().await.map_err(fault_of)?;
        self.ensure_valid_view(&command)?;
        self.seal(&command).await?;
        let changes = self.shared.store.changes(command.chunk.volume, command.view.era, base);
        self.ensure_valid_view(&command)?;
        Ok(Outcome::Data(vec![encode_changes(&changes)]))
    }

    /// Whether no change can get into the command's snapshot any more.
    pub(super) fn is_sealed(&self, command: &ChunkCommand) -> bool {
        self.fence().eras_of(command.chunk.volume).era > command.view.era
    }

    /// Seals the command's snapshot, unless another request has done so.
    pub(super) async fn seal(&self, command: &ChunkCommand) -> Result<(), Fault> {
        let _alone = self.fencing.lock().await;
        if self.is_sealed(command) {
            return Ok(());
        }
        let era = command.view.era.next().ok_or(Fault::Invalid(Invalid::Flags))?;
        self.propose(Command::Seal { volume: command.chunk.volume, era }, Bytes::new()).await
    }
}

/// Makes a checkpoint soon after maps were removed, and a while after other changes have left
/// slots. Only that frees them, and an idle copyset makes none by itself. Ends when the replica has
/// stopped.
pub(super) async fn free_space(shared: Arc<Shared>, group: Group, server: Arc<ServerState>) {
    loop {
        let is_asked = tokio::time::timeout(DISCARDED_EVERY, shared.freed.notified()).await.is_ok();
        if !is_asked && shared.store.ending() == 0 {
            continue;
        }

        let removed_at = shared.begun.load(std::sync::atomic::Ordering::Acquire);
        let _guard = lock_for_freeing(&shared, &server).await;
        if group.status().applied.is_none_or(|applied| applied.index < removed_at) {
            shared.freed.notify_one();
        } else if shared.store.ending() > 0 && group.save().await.is_err() {
            return;
        }
    }
}

/// Waits for the pause and for other copysets, unless the disk is full. Until the checkpoint,
/// writes still copy what the removed maps shared.
async fn lock_for_freeing<'a>(
    shared: &Shared,
    server: &'a ServerState,
) -> Option<MutexGuard<'a, ()>> {
    let mut guard = std::pin::pin!(async {
        tokio::time::sleep(FREEING_PAUSE).await;
        server.freeing.lock().await
    });
    loop {
        let guard = tokio::time::timeout(FULL_LOOK_EVERY, &mut guard).await.ok();
        if guard.is_some() || shared.store.disk().slabs.full() {
            return guard;
        }
    }
}
