//! The fence decides which commands come too late to be applied. Pure; part of the replicated
//! state.
//!
//! Called by the state machine in `apply`, and by the copyset to refuse early. Must not know chunks
//! or time. Invariants: `one_writer` (an epoch older than the newest one seen is refused),
//! `no_late_duplicate` (a seq below the highest floor of its epoch is refused),
//! `replicas_identical` (the answer depends on the log alone).

pub(crate) mod coding;
pub(crate) mod eras;

use crate::store::map_history::Moment;
use coding::CodingState;
use eras::{Eras, LivingSnapshots};
use spline_types::{
    ChunkCommand, ChunkOp, Epoch, Era, Fault, FenceTag, Invalid, Seq, Unavailable, VolumeId,
};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// What the fence remembers of a volume. Ordered by epoch first: a new epoch has its own floor.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Mark {
    /// The newest epoch seen.
    pub epoch: Epoch,
    /// The highest floor seen in that epoch.
    pub floor: Seq,
}

/// The fence of one copyset: a mark and the eras of each volume, and the deleted volumes. Ids of
/// deleted volumes are never used again. They are kept, so that a late command can not bring a
/// chunk back.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FenceTable {
    marks: BTreeMap<VolumeId, Mark>,
    deleted: BTreeSet<VolumeId>,
    /// Only of volumes that were cut.
    eras: BTreeMap<VolumeId, Eras>,
    /// Decides which commands of coding come too late.
    pub coding: CodingState,
}

impl FenceTable {
    /// Restores a saved table.
    pub fn restore(marks: BTreeMap<VolumeId, Mark>, deleted: BTreeSet<VolumeId>) -> Self {
        Self { marks, deleted, ..Self::default() }
    }

    /// Restores the saved eras of a volume.
    pub fn restore_eras(&mut self, volume: VolumeId, eras: Eras) {
        self.eras.insert(volume, eras);
    }

    /// Decides about a change of a chunk, and returns when it happens. A copy-up has no session and
    /// begins no era.
    ///
    /// # Errors
    /// As [`FenceTable::judge`].
    pub fn admit(&mut self, command: &ChunkCommand) -> Result<Moment, Fault> {
        let volume = command.chunk.volume;
        let now = if command.op == ChunkOp::CopyUp {
            self.ensure_valid_view(command)?;
            self.eras_of(volume).moment(Era::FIRST)
        } else {
            self.judge(volume, command.fence)?;
            self.enter(volume, command.view.era)
        };
        self.coding.note_change(command, now);
        Ok(now)
    }

    /// Remembers that an era has begun. Returns when a change of that era happens.
    pub fn enter(&mut self, volume: VolumeId, era: Era) -> Moment {
        let known = self.eras_of(volume);
        let now = known.moment(era);
        if era > known.era && !self.is_deleted(volume) {
            self.eras.entry(volume).or_insert(Eras::UNCUT).era = era;
        }
        debug_assert!(
            self.is_deleted(volume) || self.eras_of(volume).era == now.era,
            "snapshot_never_changes: {now:?} is not in the newest era"
        );
        now
    }

    /// As [`LivingSnapshots::narrow`]; returns what lives afterwards. It begins no era, because the
    /// gateway may not have cut yet.
    pub fn narrow(&mut self, volume: VolumeId, before: Era, eras: &[Era]) -> LivingSnapshots {
        if !self.is_deleted(volume) {
            self.eras.entry(volume).or_insert(Eras::UNCUT).living.narrow(before, eras);
        }
        self.eras_of(volume).living.clone()
    }

    /// Decides about a rollback, and returns when it happens; `None` if it has happened or was
    /// overtaken.
    ///
    /// # Errors
    /// `Gone` if the snapshot is dead; `Flags` if it is not older than `era`.
    pub fn begin_rollback(
        &mut self,
        volume: VolumeId,
        snapshot: Era,
        epoch: Epoch,
        era: Era,
    ) -> Result<Option<Moment>, Fault> {
        if self.is_deleted(volume) || epoch <= self.epoch(volume) {
            return Ok(None);
        }
        if snapshot >= era || era.next().is_none() {
            return Err(Fault::Invalid(Invalid::Flags));
        }
        if snapshot >= Era::FIRST && !self.eras_of(volume).living.has(snapshot) {
            return Err(Fault::Invalid(Invalid::Gone));
        }
        self.advance(volume, epoch)?;
        self.coding.cancel_of(volume);
        self.eras.entry(volume).or_insert(Eras::UNCUT).rolled_back = Some((snapshot, epoch, era));
        Ok(Some(self.enter(volume, era)))
    }

    /// Checks whether what a command needs still exists: its snapshot, its volume, or its session.
    /// Remembers nothing.
    ///
    /// # Errors
    /// `Gone` for a snapshot, else `Fenced`.
    pub fn ensure_valid_view(&self, command: &ChunkCommand) -> Result<(), Fault> {
        let volume = command.chunk.volume;
        if command.view.snapshot {
            let lives =
                !self.is_deleted(volume) && self.eras_of(volume).living.has(command.view.era);
            return if lives { Ok(()) } else { Err(Fault::Invalid(Invalid::Gone)) };
        }
        let has_session = match command.op {
            ChunkOp::CopyUp | ChunkOp::Bitmap => false,
            // No session has epoch 0. The destination of a migration reads with it.
            ChunkOp::Read | ChunkOp::Status => command.fence.epoch.get() > 0,
            _ => true,
        };
        self.ensure_current_epoch(
            volume,
            if has_session { command.fence.epoch } else { self.epoch(volume) },
        )
    }

    /// The eras of a volume.
    pub fn eras_of(&self, volume: VolumeId) -> &Eras {
        static UNCUT: Eras = Eras::UNCUT;
        self.eras.get(&volume).unwrap_or(&UNCUT)
    }

    /// The eras of the volumes that were cut.
    pub fn eras(&self) -> &BTreeMap<VolumeId, Eras> {
        &self.eras
    }

    /// Decides about a command, and remembers its epoch and floor.
    ///
    /// # Errors
    /// `Fenced` for an old epoch or a deleted volume. `Unavailable::Unreachable` for an abandoned
    /// attempt of the current session. No caller waits for that attempt; if one did, it would have
    /// to try again.
    pub fn judge(&mut self, volume: VolumeId, tag: FenceTag) -> Result<(), Fault> {
        self.ensure_current_epoch(volume, tag.epoch)?;
        let mark = self.marks.entry(volume).or_default();
        let before = *mark;
        if tag.epoch > mark.epoch {
            *mark = Mark { epoch: tag.epoch, floor: tag.floor };
        }
        mark.floor = mark.floor.max(tag.floor);
        debug_assert!(*mark >= before, "no_late_duplicate: {mark:?} follows {before:?}");
        debug_assert_eq!(mark.epoch, tag.epoch, "one_writer");

        if tag.seq < mark.floor {
            return Err(Fault::Unavailable(Unavailable::Unreachable));
        }
        Ok(())
    }

    /// Remembers an epoch. A read of a new session does this.
    ///
    /// # Errors
    /// `Fenced` if the epoch is old or the volume was deleted.
    pub fn advance(&mut self, volume: VolumeId, epoch: Epoch) -> Result<(), Fault> {
        self.ensure_current_epoch(volume, epoch)?;
        let mark = self.marks.entry(volume).or_default();
        if epoch > mark.epoch {
            *mark = Mark { epoch, floor: Seq::default() };
        }
        debug_assert_eq!(mark.epoch, epoch, "one_writer");
        Ok(())
    }

    /// Checks whether a command of this epoch would be refused. Remembers nothing.
    ///
    /// # Errors
    /// `Fenced`.
    pub fn ensure_current_epoch(&self, volume: VolumeId, epoch: Epoch) -> Result<(), Fault> {
        if self.deleted.contains(&volume) || epoch < self.epoch(volume) {
            return Err(Fault::Fenced);
        }
        Ok(())
    }

    /// Returns the newest epoch seen of a volume; 0 if there is none.
    pub fn epoch(&self, volume: VolumeId) -> Epoch {
        self.marks.get(&volume).map_or(Epoch::default(), |mark| mark.epoch)
    }

    /// Refuses every command for the volume from now on.
    pub fn delete(&mut self, volume: VolumeId) {
        self.marks.remove(&volume);
        self.eras.remove(&volume);
        self.deleted.insert(volume);
        self.coding.cancel_of(volume);
    }

    /// Whether the volume was deleted.
    pub fn is_deleted(&self, volume: VolumeId) -> bool {
        self.deleted.contains(&volume)
    }

    /// Whether it has an entry for the volume.
    pub fn knows(&self, volume: VolumeId) -> bool {
        self.marks.contains_key(&volume)
            || self.eras.contains_key(&volume)
            || self.is_deleted(volume)
    }

    /// How many of these volumes have an entry, and are not deleted.
    pub fn volumes_in(&self, ids: RangeInclusive<VolumeId>) -> usize {
        let only_cut = self.eras.range(ids.clone()).filter(|(id, _)| !self.marks.contains_key(id));
        self.marks.range(ids).count() + only_cut.count()
    }

    /// The remembered epochs and floors, by volume.
    pub fn marks(&self) -> &BTreeMap<VolumeId, Mark> {
        &self.marks
    }

    /// The deleted volumes.
    pub fn deleted(&self) -> &BTreeSet<VolumeId> {
        &self.deleted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn tag(epoch: u64, seq: u64, floor: u64) -> FenceTag {
        FenceTag { epoch: Epoch::new(epoch), seq: Seq::new(seq), floor: Seq::new(floor) }
    }

    #[test]
    fn a_new_session_starts_its_own_floor() {
        let (mut fence, volume) = (FenceTable::default(), VolumeId::new(1));
        assert_eq!(fence.judge(volume, tag(1, 9, 9)), Ok(()));
        assert_eq!(
            fence.judge(volume, tag(1, 8, 1)),
            Err(Fault::Unavailable(Unavailable::Unreachable))
        );
        assert_eq!(fence.judge(volume, tag(2, 1, 1)), Ok(()));
        assert_eq!(fence.judge(volume, tag(1, 10, 10)), Err(Fault::Fenced));
        assert_eq!(fence.advance(volume, Epoch::new(3)), Ok(()));
        assert_eq!(fence.judge(volume, tag(2, 5, 1)), Err(Fault::Fenced));
        fence.delete(volume);
        assert_eq!(fence.judge(volume, tag(9, 1, 1)), Err(Fault::Fenced));
        assert_eq!(fence.advance(volume, Epoch::new(9)), Err(Fault::Fenced));
    }

    proptest! {
        #[test]
        fn nothing_dead_ever_lands(
            tags in prop::collection::vec((0u64..4, 1u64..20, 0u64..20), 1..80),
        ) {
            let (mut fence, volume) = (FenceTable::default(), VolumeId::new(7));
            let mut newest = 0;
            let mut floors = [0u64; 4];
            for (epoch, seq, floor) in tags {
                let floor = floor.min(seq);
                let landed = fence.judge(volume, tag(epoch, seq, floor)).is_ok();
                prop_assert!(!landed || (epoch >= newest && seq >= floors[epoch as usize]));
                prop_assert!(landed || epoch < newest || seq < floors[epoch as usize]);
                newest = newest.max(epoch);
                if epoch == newest {
                    floors[epoch as usize] = floors[epoch as usize].max(floor);
                }
            }
            prop_assert_eq!(fence.epoch(volume), Epoch::new(newest));
        }
    }
}
