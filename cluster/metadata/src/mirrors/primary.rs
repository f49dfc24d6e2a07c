//! The primary's end of a round. It keeps the snapshots of a round, and repeats the round, until
//! the standby has them as its point.

use crate::MetaState;
use crate::access::Operation;
use crate::record::mirrors::{Mirror, Point, PointId, Role, Verification};
use crate::refusal::Refusal;
use spline_types::ordered::set_of;
use std::time::Duration;

/// The usual time between rounds.
const EVERY: Duration = Duration::from_secs(10);
/// The same while the volumes are open on several gateways, whose guests each cut holds.
const EVERY_ON_SEVERAL: Duration = Duration::from_secs(30);

impl MetaState {
    /// The time between the rounds of a mirror.
    pub fn interval_of(&self, mirror: &Mirror) -> Duration {
        let sessions = self.volumes_in(mirror).filter_map(|volume| volume.session.as_ref());
        match (mirror.every_ms, set_of(sessions.map(|it| &it.gateway.id)).len()) {
            (0, ..=1) => EVERY,
            (0, _) => EVERY_ON_SEVERAL,
            (every_ms, _) => Duration::from_millis(every_ms),
        }
    }

    /// The round that a mirror may send.
    pub fn sendable<'a>(&self, mirror: &'a Mirror) -> Option<&'a Point> {
        let pending = mirror.pending.as_ref().filter(|_| self.may_send(mirror).is_ok())?;
        (!pending.is_given_up && self.is_intact(mirror, pending)).then_some(pending)
    }

    /// Checks that a mirror may have rounds. After a salvage they would replace the good copy.
    ///
    /// # Errors
    /// `Precondition`.
    pub fn may_send(&self, mirror: &Mirror) -> Result<(), Refusal> {
        mirror.ensure_sends()?;
        mirror.ensure_running()?;
        self.volumes_in(mirror).try_for_each(|volume| self.permit(volume, Operation::Transfer))
    }

    pub(super) fn begin_round(
        &mut self,
        mirror: &mut Mirror,
        generation: u64,
        point: &Point,
    ) -> Result<(), Refusal> {
        self.may_send(mirror)?;
        mirror.snapshots(point).try_for_each(|id| self.snapshots.ready(id).map(drop))?;

        let is_next = generation == mirror.generation
            && point.eras.len() == mirror.volumes.len()
            && point.is_last == (mirror.role == Role::Demoting)
            && self.sendable(mirror).is_none()
            && mirror.point.as_ref().is_none_or(|last| last.eras < point.eras);
        if !is_next {
            return Err(Refusal::conflict(format!(
                "the mirror has changed during the cut: mirror={}",
                mirror.name
            )));
        }
        mirror.pending = Some(point.clone());
        Ok(())
    }
}

impl Mirror {
    fn ensure_sends(&self) -> Result<(), Refusal> {
        if self.role != Role::Standby {
            return Ok(());
        }
        Err(Refusal::precondition(format!(
            "this side is the standby, do that at the primary: mirror={} site={}",
            self.name, self.site
        )))
    }

    /// The eras stay, which is enough to find the eighths that change.
    pub(super) fn give_up_snapshots(&mut self) {
        if self.role == Role::Primary {
            self.point.iter_mut().chain(&mut self.pending).for_each(|it| it.is_given_up = true);
        }
    }

    pub(super) fn ask_for_verification(&mut self) -> Result<(), Refusal> {
        self.ensure_sends()?;
        self.ensure_running()?;
        self.verification = Verification { is_due: true, ..Verification::default() };
        Ok(())
    }

    /// After a difference the sides have no common point, so the next round compares everything.
    pub(super) fn end_verification(&mut self, id: PointId, differing_bytes: u64, now_ms: u64) {
        let Some(point) = self.point.as_mut().filter(|point| point.id == Some(id)) else { return };
        point.id.take_if(|_| differing_bytes > 0);
        self.verification = Verification { is_due: false, ended_ms: Some(now_ms), differing_bytes };
    }
}
