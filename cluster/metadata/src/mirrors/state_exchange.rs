//! What one side of a mirror concludes from the other's state (`one_primary`). That state may be
//! old, and may come twice.

use crate::MetaState;
use crate::record::mirrors::{Mirror, Receiving, Role, Side};

impl MetaState {
    /// The row after a state exchange. Most change nothing, and are not logged.
    pub fn after_exchange(&self, mirror: &Mirror, peer: &Side) -> Mirror {
        let mut next = mirror.clone();
        next.is_paired |= peer.volumes == mirror.volumes.len();

        // Also if the answer to the commit was lost.
        if let Some(mut point) = next.pending.take_if(|it| it.id.is_some() && it.id == peer.point) {
            point.is_last &= mirror.role == Role::Demoting;
            next.point = Some(point);
        }

        let own = self.side_of(&next);
        let peer_has_all = own.last_round.is_some() && own.last_round == peer.point;
        let own_has_all = peer.last_round.is_some() && peer.last_round == own.point;
        match (own.role, peer.role) {
            (Role::Standby, Role::Demoting)
                if own_has_all && peer.generation >= own.generation && next.pause.is_none() =>
            {
                (next.role, next.generation) = (Role::Primary, peer.generation.saturating_add(1));
            }
            (Role::Standby, _) => next.generation = own.generation.max(peer.generation),

            (Role::Demoting, Role::Primary) if peer_has_all && peer.generation > own.generation => {
                (next.role, next.generation, next.split) = (Role::Standby, peer.generation, None);
            }
            // It has yet to hear that this side has taken over.
            (Role::Primary, Role::Demoting) if own_has_all && peer.generation < own.generation => {}

            (_, Role::Standby) if next.split.is_some_and(|split| peer.generation < split) => {}
            (_, Role::Standby) => {
                (next.split, next.generation) = (None, own.generation.max(peer.generation));
            }
            _ => next.split = next.split.max(Some(peer.generation)),
        }
        next
    }

    pub(super) fn meet(&mut self, mirror: &mut Mirror, peer: &Side) {
        let before = mirror.role;
        *mirror = self.after_exchange(mirror, peer);
        if mirror.role == before {
            return;
        }

        mirror.verification.is_due = false;
        mirror.point.iter_mut().for_each(|point| point.is_last = false);
        if mirror.role == Role::Primary {
            self.return_to_point(mirror);
        } else if self.volumes_in(mirror).any(|volume| volume.lineage.taken) {
            // A gateway that has lost its session by force may have written since.
            mirror.receiving = Some(Receiving::default());
        }
    }
}
