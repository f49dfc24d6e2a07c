//! Rebuilds lost replicas. If a member's chunkserver is lost, or has been down for long, another chunkserver gets a new replica. It must be
//! up, have room for the copyset, and be in a zone that no other member uses. A replica that is missing on a running chunkserver is
//! replaced too, on the same chunkserver if no other is suitable.

use super::{Limits, Operator, View};
use crate::topology::ServerState;
use spline_types::ChunkserverId;
use std::collections::BTreeMap;
use std::time::Duration;

/// A newcomer that has been down for this long is given up. That is enough for a restart, and its copyset lacks a replica meanwhile.
const NEWCOMER_DOWN_LIMIT: Duration = Duration::from_secs(60);

/// Whether the replicas on this chunkserver count as lost.
fn is_lost(view: &View, id: ChunkserverId, limits: Limits) -> bool {
    match view.servers.get(&id) {
        None => true,
        Some(server) => match server.state {
            ServerState::Up => false,
            ServerState::Gone => true,
            ServerState::Down => server.silent_for >= limits.rebuild_after,
        },
    }
}

/// The replacements to start, at most `room`. Skips copysets without a leader, because they can not change their members.
pub fn replacements(view: &View, limits: Limits, room: usize) -> Vec<Operator> {
    let mut load = view.replicas();
    // What has arrived of a copy counts twice. That only delays further copies to a disk that is nearly full.
    let mut promised = BTreeMap::<ChunkserverId, u64>::new();
    for copyset in &view.copysets {
        if let Some(moving) = copyset.replacing {
            *promised.entry(moving.add).or_default() += copyset.bytes;
        }
    }
    let mut operators = Vec::new();
    for copyset in &view.copysets {
        if operators.len() >= room {
            break;
        }
        // If the leader is out of reach, the copyset needs another leader first.
        let is_led = copyset.leader.is_some_and(|leader| !copyset.out_of_reach.contains(&leader));
        if !is_led || copyset.replacing.is_some() || view.transfers.contains_key(&copyset.id) {
            continue;
        }
        let is_due =
            |member: &ChunkserverId| is_lost(view, *member, limits) || copyset.missing.contains(member);
        let Some(remove) = copyset.members.iter().copied().find(is_due) else {
            continue;
        };
        let staying: Vec<ChunkserverId> =
            copyset.members.iter().copied().filter(|member| *member != remove).collect();
        let zone_is_free = |zone: &str| {
            !staying.iter().any(|member| view.servers.get(member).is_some_and(|server| server.zone == zone))
        };
        // On its own chunkserver, the new replica gets the space of the lost one.
        let has_room = |id: &ChunkserverId, free: u64| {
            *id == remove || free >= copyset.bytes + promised.get(id).copied().unwrap_or(0)
        };
        let newcomer = view
            .servers
            .iter()
            .filter(|(id, server)| {
                server.state == ServerState::Up
                    && !server.full
                    && has_room(id, server.free)
                    && (**id == remove || !copyset.members.contains(id))
                    && zone_is_free(&server.zone)
            })
            // Prefer chunkservers that all others can reach: maybe the leader can not reach the others either. A chunkserver that is cut
            // off itself reports that it misses all others, but even more report that they miss it.
            .min_by_key(|(id, server)| {
                // A copy that has to be repeated needs up to twice the space.
                let is_tight = !has_room(id, server.free.saturating_sub(copyset.bytes));
                (server.missed_by, is_tight, load.get(id).copied().unwrap_or(0), **id)
            })
            .map(|(id, _)| *id);
        if let Some(add) = newcomer {
            *load.entry(add).or_insert(0) += 1;
            *promised.entry(add).or_default() += copyset.bytes;
            operators.push(Operator::Replace { copyset: copyset.id, add, remove });
        }
    }
    operators
}

/// The replacements to end, because the new replica was lost or its disk filled up before it became a member, or
/// the old one is already gone.
pub fn aborts(view: &View, limits: Limits) -> Vec<Operator> {
    let limits = Limits { rebuild_after: limits.rebuild_after.min(NEWCOMER_DOWN_LIMIT), ..limits };
    let lost = view.copysets.iter().filter_map(|copyset| {
        let replacing = copyset.replacing?;
        let is_full = view.servers.get(&replacing.add).is_some_and(|server| server.full);
        let is_pointless =
            is_full || is_lost(view, replacing.add, limits) || replacing.is_lost || replacing.has_left;
        (!replacing.has_joined && is_pointless)
            .then_some(Operator::Abort { copyset: copyset.id, add: replacing.add })
    });
    lost.collect()
}
