//! Ends changes that will not succeed, are no longer wanted, or are in the way. If one is still
//! due, it is planned anew.

use super::cluster_view::Moving;
use super::round::Round;
use super::{CopysetView, Operator, rebuild};
use crate::topology::ServerState;
use spline_metadata::record::Reason;
use spline_types::ChunkserverId;
use std::time::Duration;

/// A newcomer that has been down for this long is given up. That is enough for a restart, and its
/// copyset lacks a replica meanwhile.
pub(super) const NEWCOMER_DOWN_LIMIT: Duration = Duration::from_secs(60);
/// A change without progress for this long is given up. Even the slowest allowed copy sends a piece
/// every few seconds.
const STALL_LIMIT: Duration = Duration::from_secs(300);
/// A copy that never fits is left alone for this long, because its disk may be freeing a replica.
const NO_ROOM_LIMIT: Duration = Duration::from_secs(60);

/// Why a change is cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A new replica is lost, or its chunkserver is down, full or drained.
    Newcomer,
    /// It makes no progress.
    Stalled,
    /// Its copy does not fit.
    NoRoom,
    /// Its reason is gone.
    Needless,
    /// A repair needs the copyset, or the turn.
    Repair,
    /// It would remove the leader or leave no majority, or keeps a leader from handing over.
    Unsafe,
}

/// Cancels each change that has a [`Cause`].
pub(super) fn pointless(round: &mut Round) {
    cancel(round, cause);
}

/// Cancels all changes that only even out disks.
pub(super) fn balancing(round: &mut Round) {
    cancel(round, |_, _, change| (change.reason == Reason::Balance).then_some(Cause::Repair));
}

fn cancel(round: &mut Round, judge: fn(&Round, &CopysetView, &Moving) -> Option<Cause>) {
    for copyset in &round.view.copysets {
        // Once a newcomer votes, only the group itself can end the change.
        if let Some(change) = copyset.change.as_ref().filter(|change| !change.has_joined)
            && let Some(cause) = judge(round, copyset, change)
            && round.taken.insert(copyset.id)
        {
            round.operators.push(Operator::Cancel(copyset.id, cause));
        }
    }
}

fn cause(round: &Round, copyset: &CopysetView, change: &Moving) -> Option<Cause> {
    let view = round.view;
    let patience = round.limits.rebuild_after.min(NEWCOMER_DOWN_LIMIT);

    let is_usable = |id: &ChunkserverId| {
        view.server_is(*id, |server| {
            let is_there = server.state == ServerState::Up
                || (server.state == ServerState::Down && server.silent_for < patience);
            // A disk that is full of old data gets room by the change itself.
            let makes_room =
                change.is_in_place() && (change.never_fits() || round.holds_its_replicas(*id));
            let is_background = matches!(change.reason, Reason::Balance | Reason::Zone);
            // A rebuild from full peers makes its disk as full as theirs.
            let is_like_peers = change.reason == Reason::Repair
                && server.fill().room() == 0
                && round.holds_its_replicas(*id);
            let must_give_way =
                (server.full && !is_like_peers) || (is_background && server.fill().is_critical());
            is_there && (makes_room || !must_give_way) && !server.is_draining
        })
    };
    if change.is_lost || !change.add.iter().all(is_usable) {
        return Some(Cause::Newcomer);
    }
    if change.never_fits() {
        if change.stalled_for >= NO_ROOM_LIMIT && is_worth_a_new_start(round, copyset, change) {
            return Some(Cause::NoRoom);
        }
    } else if change.stalled_for >= STALL_LIMIT {
        return Some(Cause::Stalled);
    }

    let is_draining = |id: &ChunkserverId| view.server_is(*id, |server| server.is_draining);
    let is_kept = change.reason == Reason::Drain
        && !change.remove.as_ref().map_or(copyset.members.iter().any(is_draining), is_draining);
    let is_enough = change.add.is_empty() && copyset.members.len() <= round.limits.replicas;
    // A cancelled change may complete all the same, and a chunkserver holds only one replica.
    let is_member = |id: &ChunkserverId| change.remove != Some(*id) && copyset.members.contains(id);
    // On its own chunkserver, the old replica leaves before the new one is filled.
    let is_over = change.has_left && !change.is_in_place();
    if is_over || is_kept || is_enough || change.add.iter().any(is_member) {
        return Some(Cause::Needless);
    }

    // Who has not reported to a new leader yet only seems to be down.
    if !view.is_complete {
        return None;
    }
    let lost = rebuild::lost(round, copyset);
    if change.remove.is_some_and(|id| {
        lost.contains(&id) || (change.reason == Reason::Repair && !view.takes_part(copyset, id))
    }) {
        return None;
    }
    if !lost.is_empty() {
        return Some(Cause::Repair);
    }

    let is_needed = |id| copyset.without_room.contains(&id) && !view.can_spare(copyset, id);
    if change.is_in_place() && change.remove.is_some_and(is_needed) {
        return Some(Cause::Unsafe);
    }

    let leader = copyset.leader?;
    let must_hand_over = change.remove == Some(leader)
        || copyset.out_of_reach.contains(&leader)
        || view.server_is(leader, |server| server.is_maintained);
    (must_hand_over || !view.keeps_majority(copyset, &change.add, change.remove))
        .then_some(Cause::Unsafe)
}

/// Whether a copy that never fits has not been given up on that disk yet, or has another one to
/// try. Otherwise it waits where it is, and holds nothing.
fn is_worth_a_new_start(round: &Round, copyset: &CopysetView, change: &Moving) -> bool {
    let is_untried = |id: &ChunkserverId| !copyset.stalled_on.contains(id);
    let staying = copyset.after(&[], change.remove);
    change.add.iter().any(is_untried)
        || round
            .newcomer(copyset, &staying, change.remove, change.reason)
            .is_ok_and(|id| is_untried(&id))
}
