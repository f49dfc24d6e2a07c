//! What a replica does for snapshots: seals them before they are read, compares them, and logs
//! lists and rollbacks.
//!
//! Called by the copyset and the heartbeat. Must not know: names of snapshots, who reads them.
//! Invariants: `seal_before_read` (a snapshot is read only after a newer era is in the log, so no
//! late change gets into it any more).

use super::{Copyset, Outcome, fault_of};
use crate::state_machine::command::{Command, encode_eras};
use bytes::{Buf, Bytes};
use spline_types::{ChunkCommand, ChunkOp, Epoch, Era, Fault, Invalid, View, VolumeId};
use spline_wire::clone_payloads::{encode_changes, encode_diff};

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

    /// Answers a request for changes or a diff. A sealed snapshot does not change, so the lease
    /// need not last. From level 8 on, a diff of an empty range asks for the index of the volume's
    /// last change instead: u64, little-endian.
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

        let (store, era) = (&self.shared.store, command.view.era);
        let answer = if command.op == ChunkOp::Diff && command.range.length() == 0 {
            Bytes::copy_from_slice(&self.shared.last_change_of(command.chunk.volume).to_le_bytes())
        } else if command.op == ChunkOp::Diff {
            let diff = store.diff(command.chunk, base, era).await;
            self.ensure_valid_view(&ChunkCommand {
                view: View { era: base, ..command.view },
                ..command
            })?;
            encode_diff(&diff)
        } else {
            encode_changes(&store.changes(command.chunk.volume, era, base).await)
        };
        self.ensure_valid_view(&command)?;
        Ok(Outcome::Data(vec![answer]))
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
