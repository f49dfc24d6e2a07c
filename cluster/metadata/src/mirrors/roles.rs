//! What operators order: a change of roles, the end of a pause, a removal. None of it discards what
//! a guest has written, unless a snapshot keeps that (`discard_keeps_a_snapshot`).

use crate::access::Operation;
use crate::command::snapshots::SnapshotDisposal;
use crate::record::Volume;
use crate::record::mirrors::{Content, Mirror, Receiving, Role};
use crate::refusal::Refusal;
use crate::{MetaState, RESTORE_GAP};
use spline_types::Epoch;

impl MetaState {
    /// A volume that keeps a primary from stepping down.
    pub fn volume_in_use<'a>(&'a self, mirror: &'a Mirror) -> Option<&'a Volume> {
        self.volumes_in(mirror).find(|volume| {
            volume.session.as_ref().is_some_and(|session| !session.gateway.is_receiver())
                || self.nvme.get(volume.id).is_some()
        })
    }

    /// Whether a volume of a mirror is being rolled back.
    pub fn is_rolling_back(&self, mirror: &Mirror) -> bool {
        mirror.volumes.iter().any(|id| self.snapshots.rollback(*id).is_some())
    }

    /// Whether a mirror is a standby whose first copy has not ended.
    pub fn is_unfilled(&self, mirror: &Mirror) -> bool {
        mirror.role == Role::Standby
            && !mirror.is_restored()
            && mirror.point.as_ref().is_none_or(|point| point.content == Content::Empty)
    }

    /// Checks that a primary can begin to step down.
    ///
    /// # Errors
    /// `Precondition`, `InUse`.
    pub fn may_step_down(&self, mirror: &Mirror) -> Result<(), Refusal> {
        self.may_send(mirror)?;
        if self.volume_in_use(mirror).is_some() || self.is_rolling_back(mirror) {
            return Err(Refusal::in_use(format!("a volume is in use: mirror={}", mirror.name)));
        }
        Ok(())
    }

    pub(super) fn step_down(&self, mirror: &mut Mirror, generation: u64) -> Result<(), Refusal> {
        self.may_step_down(mirror)?;
        if mirror.role == Role::Primary && mirror.generation == generation {
            mirror.role = Role::Demoting;
            mirror.verification.is_due = false;
        }
        Ok(())
    }

    pub(super) fn promote(&mut self, mirror: &mut Mirror, now_ms: u64) -> Result<(), Refusal> {
        if mirror.role == Role::Primary {
            return Ok(());
        }
        if self.is_unfilled(mirror) {
            return Err(Refusal::precondition(format!(
                "the first copy has not ended, so the standby has nothing whole: mirror={}",
                mirror.name
            )));
        }

        if mirror.is_restored() {
            self.forget_restored_point(mirror, now_ms);
        }
        self.return_to_point(mirror);
        mirror.point.iter_mut().chain(&mut mirror.pending).for_each(|it| it.is_last = false);
        mirror.role = Role::Primary;
        mirror.generation = mirror.generation.max(mirror.split.unwrap_or(0)).saturating_add(1);
        Ok(())
    }

    pub(super) fn demote(
        &mut self,
        mirror: &mut Mirror,
        epochs: &[Epoch],
        now_ms: u64,
    ) -> Result<(), Refusal> {
        let Some(other) = mirror.split.filter(|_| epochs.len() == mirror.volumes.len()) else {
            return Err(Refusal::precondition(format!(
                "this side knows of no other primary, so it stays one; to change the roles, run at \
                 site {}: spline mirror promote {}",
                mirror.site, mirror.name
            )));
        };
        for (id, epoch) in mirror.volumes.iter().zip(epochs) {
            self.permit(self.at_epoch(*id, *epoch)?, Operation::Demote)?;
        }

        let discarded = self.cut_all(mirror, Content::Doubtful, now_ms)?;
        mirror.snapshots(&discarded).for_each(|id| self.list_as(id, "split", now_ms));

        let is_common = self.side_of(mirror).point.is_some();
        mirror.point.take_if(|point| !is_common || point.is_given_up);
        mirror.point.get_or_insert(discarded).is_last = false;
        // The rollback also fences a gateway whose session was taken.
        mirror.receiving = Some(Receiving::default());
        self.return_to_point(mirror);

        (mirror.role, mirror.generation) = (Role::Standby, mirror.generation.max(other));
        (mirror.pending, mirror.split, mirror.verification.is_due) = (None, None, false);
        if mirror.is_restored() {
            mirror.pause = None;
        }
        Ok(())
    }

    pub(super) fn resume_mirror(
        &mut self,
        mirror: &mut Mirror,
        now_ms: u64,
    ) -> Result<(), Refusal> {
        if !mirror.is_restored() {
            mirror.pause = None;
            return Ok(());
        }
        if mirror.role != Role::Standby {
            (mirror.pause, mirror.point) = (None, None);
            return Ok(());
        }

        if let Some(volume) = self.volume_in_use(mirror) {
            return Err(Refusal::in_use(format!(
                "a volume is in use, so this side was promoted after the backup of the metadata; \
                 if site {} was promoted later, end the exports here and repeat this; otherwise \
                 run spline mirror promote {} --force: name={}",
                mirror.site, mirror.name, volume.name
            )));
        }
        let present = self.cut_all(mirror, Content::Doubtful, now_ms)?;
        self.forget_restored_point(mirror, now_ms);
        (mirror.point, mirror.receiving) = (Some(present), Some(Receiving::default()));
        self.keep_point(mirror, "resumed", now_ms);
        Ok(())
    }

    /// The volumes stay as they are, because guests may have written them since the backup.
    fn forget_restored_point(&mut self, mirror: &mut Mirror, now_ms: u64) {
        self.keep_point(mirror, "old-point", now_ms);
        (mirror.pause, mirror.point, mirror.receiving) = (None, None, None);

        // Either side may have been promoted any number of times since the backup. The time also
        // passes the promotions after an earlier restore of the same backup.
        mirror.generation = mirror.generation.saturating_add(RESTORE_GAP).max(now_ms);
    }

    pub(super) fn remove_mirror(&mut self, mut mirror: Mirror, now_ms: u64) {
        self.forget_mirror(mirror.id);
        if self.is_unfilled(&mirror) {
            return mirror.volumes.iter().for_each(|id| self.dispose(*id, SnapshotDisposal::Keep));
        }

        if mirror.is_restored() && mirror.role == Role::Standby {
            self.forget_restored_point(&mut mirror, now_ms);
        }
        self.return_to_point(&mut mirror);
    }
}
