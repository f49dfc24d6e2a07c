//! Gives each copyset the configured number of members, each in a zone of its own.

use super::round::{COPIES_MAX, Round};
use super::{CopysetView, recover};
use crate::state::placing::Reason;
use spline_types::ChunkserverId;

/// Orders changes for copysets that [`recover`] has nothing to do for.
pub(super) fn correct(round: &mut Round) {
    let (view, wanted) = (round.view, round.limits.replicas);
    for copyset in view.copysets.iter().filter(|_| view.is_complete) {
        let members = &copyset.members;
        let zones = view.zones(members);
        let has_twin = |id: ChunkserverId| {
            view.server_is(id, |server| zones.iter().filter(|zone| **zone == server.zone).count() > 1)
        };
        let is_right = members.len() == wanted && !members.iter().copied().any(has_twin);
        if is_right
            || members.iter().any(|id| view.server_is(*id, |server| server.is_draining))
            || !recover::lost(round, copyset).is_empty()
        {
            continue;
        }
        if members.len() < wanted {
            // Two at once: with two members, the failure of either would stop the copyset.
            round.place(copyset, (wanted - members.len()).min(COPIES_MAX), None, Reason::Replicas);
        } else if members.len() > wanted {
            round.place(copyset, 0, least_needed(round, copyset, has_twin), Reason::Replicas);
        } else {
            round.place(copyset, 1, least_needed(round, copyset, has_twin), Reason::Zone);
        }
    }
}

/// The member to remove: one of two in a zone, else one that is away, else the fullest.
fn least_needed(
    round: &Round,
    copyset: &CopysetView,
    has_twin: impl Fn(ChunkserverId) -> bool,
) -> Option<ChunkserverId> {
    let rank = |id| (has_twin(id), !round.view.takes_part(copyset, id));
    let members = copyset.members.iter().copied();
    members.max_by(|a, b| rank(*a).cmp(&rank(*b)).then(round.fill(*a, 0).total_cmp(&round.fill(*b, 0))))
}
