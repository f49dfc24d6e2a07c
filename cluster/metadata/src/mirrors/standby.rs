//! The standby's end of a round (`standby_has_a_point`). A round is written into the volumes, and
//! one command then cuts them all. Until then the snapshots of the previous round are the point.

use crate::MetaState;
use crate::access::Operation;
use crate::command::mirrors::Round;
use crate::command::snapshots::NewVolume;
use crate::record::mirrors::{Content, Mirror, Point, Position, Receiving, Role, Site};
use crate::record::snapshots::{Lineage, SnapshotId};
use crate::record::{Gateway, Volume};
use crate::refusal::Refusal;
use spline_types::VolumeName;

/// The gateway id of a receiver begins so.
const RECEIVER: &str = "mirror:";

impl Receiving {
    /// The gateway id of its attempt.
    pub fn holder(&self) -> String {
        format!("{RECEIVER}{:016x}", self.attempt)
    }
}

impl Gateway {
    /// Whether it receives a round of a mirror.
    pub fn is_receiver(&self) -> bool {
        self.id.starts_with(RECEIVER)
    }
}

impl Site {
    /// Checks that it may create a standby of this name.
    ///
    /// # Errors
    /// `Denied`.
    pub fn ensure_may_create(&self, name: &VolumeName) -> Result<(), Refusal> {
        if self.prefix.as_ref().is_some_and(|prefix| name.as_str().starts_with(prefix)) {
            return Ok(());
        }
        Err(Refusal::denied(format!(
            "the standby's site takes no volumes of this name; to allow them, run there: spline \
             site set {} --prefix PREFIX: name={name}",
            self.name
        )))
    }
}

impl MetaState {
    /// Lets only guests open a primary, and only the newest attempt a standby.
    pub(crate) fn ensure_role_admits(
        &self,
        volume: &Volume,
        gateway: &Gateway,
        resumes: bool,
    ) -> Result<(), Refusal> {
        match self.mirrors.of_volume(volume.id) {
            None => Ok(()),
            Some(_) if gateway.is_receiver() => self.ensure_receives(volume, gateway),
            // A guest that runs on a restored standby shows that the role is out of date.
            Some(mirror) if resumes && mirror.is_restored() => Ok(()),
            Some(_) => self.permit(volume, Operation::Serve),
        }
    }

    /// Checks that a gateway is the newest attempt at a round for this volume.
    ///
    /// # Errors
    /// `Fenced`.
    pub fn ensure_receives(&self, volume: &Volume, gateway: &Gateway) -> Result<(), Refusal> {
        let mirror = self.mirrors.of_volume(volume.id).filter(|it| it.pause.is_none());
        let receiving = mirror.and_then(|it| it.receiving).filter(|it| it.round.is_some());
        if receiving.is_some_and(|it| it.holder() == gateway.id) {
            return Ok(());
        }
        Err(Refusal::fenced(format!("this attempt at a round is over: name={}", volume.name)))
    }

    /// The snapshots that clones and backups of a mirror's point use.
    ///
    /// # Errors
    /// `Precondition` without a point.
    pub fn point_of(&self, mirror: &Mirror) -> Result<Vec<SnapshotId>, Refusal> {
        let point =
            self.whole_point(mirror).filter(|it| !it.is_given_up && self.is_intact(mirror, it));
        point.map(|point| mirror.snapshots(point).collect()).ok_or_else(|| {
            Refusal::precondition(format!(
                "this side has no whole point yet, see spline mirror ls: mirror={}",
                mirror.name
            ))
        })
    }

    pub(super) fn add_standby(
        &mut self,
        mirror: &mut Mirror,
        at: usize,
        new: &NewVolume,
    ) -> Result<(), Refusal> {
        self.mirrors.site(&mirror.site)?.ensure_may_create(&new.name)?;
        let is_new = mirror.receiving.is_none()
            && mirror.point.as_ref().is_none_or(|point| point.content == Content::Empty);
        if mirror.role != Role::Standby || !is_new || at != mirror.volumes.len() {
            return Err(Refusal::conflict(format!(
                "the standby has its volumes already: mirror={}",
                mirror.name
            )));
        }

        let id = self.add_volume(new, Lineage::default())?;
        mirror.volumes.push(id);
        // So that a first copy can be undone like any other round.
        let era = self.cut_closed(id, new.now_ms);
        mirror.point.get_or_insert_with(|| Point::local(Content::Empty, new.now_ms)).eras.push(era);
        Ok(())
    }

    pub(super) fn grow_standby(
        &mut self,
        mirror: &Mirror,
        at: usize,
        size: u64,
    ) -> Result<(), Refusal> {
        self.may_receive(mirror)?;
        let volume = self.volumes_in(mirror).nth(at).filter(|volume| volume.size < size);
        volume.map(|volume| volume.id).map_or(Ok(()), |id| self.grow(id, size))
    }

    fn may_receive(&self, mirror: &Mirror) -> Result<(), Refusal> {
        if mirror.role != Role::Standby {
            return Err(Refusal::precondition(format!(
                "the other side is no standby any more: mirror={}",
                mirror.name
            )));
        }
        mirror.ensure_running()?;
        self.volumes_in(mirror).try_for_each(|volume| self.permit(volume, Operation::Transfer))
    }

    pub(super) fn receive(
        &mut self,
        mirror: &mut Mirror,
        round: &Round,
        now_ms: u64,
    ) -> Result<(), Refusal> {
        self.may_receive(mirror)?;
        let own = self.side_of(mirror);
        if round.generation < own.generation
            || round.seen != own.point
            || own.point == Some(round.id)
        {
            return Err(Refusal::conflict(format!(
                "the standby has changed since the primary has looked: mirror={}",
                mirror.name
            )));
        }

        // Every attempt at one round writes the same bytes, so the next goes on where the last
        // ended.
        let losses = self.losses_of(mirror);
        let earlier =
            mirror.receiving.filter(|it| it.round == Some(round.id) && it.losses == losses);
        if earlier.is_none() {
            self.return_to_point(mirror);
        }
        // The primary has lost track, and maybe data.
        if !round.has_base {
            self.keep_point(mirror, "before-resync", now_ms);
        }

        mirror.receiving = Some(Receiving {
            round: Some(round.id),
            attempt: round.attempt,
            cut_ms: earlier.map_or(round.cut_ms, |it| it.cut_ms),
            position: earlier.map(|it| it.position).unwrap_or_default(),
            losses,
        });
        Ok(())
    }

    pub(super) fn advance(
        &self,
        mirror: &mut Mirror,
        attempt: u64,
        position: Position,
    ) -> Result<(), Refusal> {
        let receiving = self.attempt_of(mirror, attempt)?;
        mirror.receiving = Some(Receiving { position, ..receiving });
        Ok(())
    }

    pub(super) fn commit(
        &mut self,
        mirror: &mut Mirror,
        attempt: u64,
        now_ms: u64,
    ) -> Result<(), Refusal> {
        let Receiving { round: id, cut_ms, .. } = self.attempt_of(mirror, attempt)?;
        let point = self.cut_all(mirror, Content::Whole, now_ms)?;
        (mirror.point, mirror.receiving) = (Some(Point { id, cut_ms, ..point }), None);
        Ok(())
    }

    fn attempt_of(&self, mirror: &Mirror, attempt: u64) -> Result<Receiving, Refusal> {
        self.may_receive(mirror)?;
        let is_it = |it: &Receiving| {
            it.round.is_some() && it.attempt == attempt && it.losses == self.losses_of(mirror)
        };
        mirror.receiving.filter(is_it).ok_or_else(|| {
            Refusal::fenced(format!("this attempt at a round is over: mirror={}", mirror.name))
        })
    }

    fn losses_of(&self, mirror: &Mirror) -> u64 {
        mirror.volumes.iter().fold(0, |sum, id| sum.wrapping_add(self.oldest_base(*id).get()))
    }

    /// Cuts all volumes, and ends their sessions.
    pub(super) fn cut_all(
        &mut self,
        mirror: &Mirror,
        content: Content,
        now_ms: u64,
    ) -> Result<Point, Refusal> {
        self.volumes_in(mirror).try_for_each(|volume| self.may_cut_closed(volume))?;
        let eras = mirror.volumes.iter().map(|id| self.cut_closed(*id, now_ms)).collect();
        Ok(Point { eras, ..Point::local(content, now_ms) })
    }

    /// Undoes what a round has written. The new epochs fence its receiver.
    pub(super) fn return_to_point(&mut self, mirror: &mut Mirror) {
        if let (Some(_), Some(point)) = (mirror.receiving.take(), &mirror.point) {
            mirror.snapshots(point).for_each(|id| self.order_rollback(id));
        }
    }

    /// Lists the snapshots of the point as `WORD-DATE`, so that only an operator deletes them.
    pub(super) fn keep_point(&mut self, mirror: &Mirror, word: &str, now_ms: u64) {
        if let Some(point) = mirror.point.as_ref().filter(|it| it.content != Content::Empty) {
            mirror.snapshots(point).for_each(|id| self.list_as(id, word, now_ms));
        }
    }
}

impl Point {
    /// One without snapshots, which the other site does not have.
    pub const fn local(content: Content, cut_ms: u64) -> Self {
        Self { id: None, eras: Vec::new(), cut_ms, content, is_given_up: false, is_last: false }
    }
}
