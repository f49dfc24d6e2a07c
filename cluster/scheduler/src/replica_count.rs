//! Gives each copyset the configured number of members, each on a host and in a zone of its own.

use super::failure_domains::Shared;
use super::round::{COPIES_MAX, Round};
use super::{CopysetView, rebuild};
use spline_metadata::record::Reason;
use spline_types::ChunkserverId;

/// Orders changes for copysets that [`rebuild`] has nothing to do for.
pub(super) fn correct(round: &mut Round) {
    let (view, domains, wanted) = (round.view, round.domains, round.limits.replicas);
    for copyset in view.copysets.iter().filter(|_| view.is_complete) {
        let members = &copyset.members;
        let servers = domains.servers(members);
        let is_apart = |at: usize| domains.shared(servers[at], &servers[..at]) == Shared::NOTHING;
        let is_right = members.len() == wanted && (1..servers.len()).all(is_apart);
        if is_right
            || members.iter().any(|id| view.server_is(*id, |server| server.is_draining))
            || !rebuild::lost(round, copyset).is_empty()
        {
            continue;
        }

        if members.len() < wanted {
            // Two at once: with two members, the failure of either would stop the copyset.
            round.place(copyset, (wanted - members.len()).min(COPIES_MAX), None, Reason::Replicas);
        } else if members.len() > wanted {
            round.place(copyset, 0, least_needed(round, copyset, |_| true), Reason::Replicas);
        } else {
            let has_place = |id| {
                domains.has(&domains.servers(&copyset.after(&[], Some(id))), |shared| {
                    shared == Shared::NOTHING
                })
            };
            round.place(copyset, 1, least_needed(round, copyset, has_place), Reason::Zone);
        }
    }
}

/// The member to remove: one of two on a host, else one of two in a zone. Among equals one that
/// `can_go`, else one that is away, else the fullest.
fn least_needed(
    round: &Round,
    copyset: &CopysetView,
    can_go: impl Fn(ChunkserverId) -> bool,
) -> Option<ChunkserverId> {
    let ranked = copyset.members.iter().map(|id| {
        let shared = round.domains.shared_by(*id, &copyset.members);
        let rank = (shared.host, shared.zone, can_go(*id), !round.view.takes_part(copyset, *id));
        (rank, round.fill(*id, 0), *id)
    });
    ranked.max_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1))).map(|(_, _, id)| id)
}
