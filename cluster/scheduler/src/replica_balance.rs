//! Moves replicas from the fullest chunkservers to the emptiest.
//!
//! After a move, the receiver is emptier than the giver was before, by half a replica. So no
//! sequence of moves leads back to where it began, even if the reported sizes waver a little.

use super::CopysetView;
use super::copyset_growth::SIZE_RATIO_MAX;
use super::projected_load::REPLICA_BYTES;
use super::round::{COPIES_MAX, OrderOutcome, Round, SETTLE};
use spline_metadata::record::Reason;
use spline_types::ChunkserverId;
use spline_types::space::Fill;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Chunkservers count as even if the emptier one is within this part of the fuller one. Less is not
/// worth a copy.
pub(super) const TOLERANCE: f64 = 0.1;

/// Orders moves until the throttles stop it. Rests while other schedulers have work, whose result
/// would change the picture.
pub(super) fn even_out(round: &mut Round) {
    let view = round.view;
    let has_other_work = |copyset: &CopysetView| {
        copyset.members.len() != round.limits.replicas
            || copyset.change.as_ref().is_some_and(|change| change.reason != Reason::Balance)
    };
    if !view.transfers.is_empty()
        || view.is_rapid
        || view
            .copysets
            .iter()
            .any(|copyset| has_other_work(copyset) && !view.is_beyond_repair(copyset))
    {
        return;
    }

    let mut held = BTreeMap::<ChunkserverId, Vec<&CopysetView>>::new();
    for copyset in &view.copysets {
        copyset.members.iter().for_each(|member| held.entry(*member).or_default().push(copyset));
    }

    let settled = view.servers.iter().filter(|(_, server)| {
        server.takes_replicas()
            && server.up_for >= SETTLE
            && server.missed_by == 0
            && server.capacity > 0
    });
    let mut servers: Vec<ChunkserverId> = settled.map(|(id, _)| *id).collect();
    let replicas_max = SIZE_RATIO_MAX * (view.copysets.len() * round.limits.replicas) as f64
        / servers.len().max(1) as f64;
    let total =
        |of: &dyn Fn(&ChunkserverId) -> u64| servers.iter().map(|id| of(id) as f64).sum::<f64>();
    let mean = total(&|id| round.loads.of(*id).weight)
        / total(&|id| view.servers.get(id).map_or(0, |server| server.capacity));

    while round.room() > 0 && round.transfers == 0 {
        servers.sort_by(|a, b| round.fill(*a, 0).total_cmp(&round.fill(*b, 0)));
        // While an empty chunkserver is being filled, others must not take its data just because
        // they are idle: it would move twice.
        let is_filling =
            servers.iter().any(|id| round.loads.of(*id).takes > 0 && round.fill(*id, 0) < mean);
        let may_give = |id: &&ChunkserverId| !is_filling || round.fill(**id, 0) > mean;
        let may_take = |id: &&ChunkserverId| {
            let load = round.loads.of(**id);
            load.takes < COPIES_MAX
                && (load.replicas as f64) < replicas_max
                && (!is_filling || round.fill(**id, 0) < mean)
        };
        let found = servers.iter().rev().take_while(may_give).find_map(|from| {
            let held = held.get(from)?;
            let is_emptier = |to: &&ChunkserverId| {
                round.fill(**to, 0) < round.fill(*from, 0) * (1.0 - TOLERANCE)
            };
            // The copysets that may go to a zone. Looked up once, because in most clusters only the
            // giver's own zone has any.
            let mut movable = BTreeMap::new();
            servers.iter().take_while(is_emptier).filter(may_take).find_map(|to| {
                let zone = view.servers.get(to)?.zone.as_str();
                let is_own = view.server_is(*from, |server| server.zone == zone);
                let is_there = |id: &ChunkserverId| {
                    !is_own && view.server_is(*id, |server| server.zone == zone)
                };
                let movable: &Vec<_> = movable.entry(zone).or_insert_with(|| {
                    held.iter()
                        .copied()
                        .filter(|copyset| !copyset.members.iter().any(is_there))
                        .collect()
                });
                Some((choose(round, movable, *from, *to)?, *from, *to))
            })
        });
        let Some((copyset, from, to)) = found else { return };
        if round.order(copyset, vec![to], Some(from), Reason::Balance) != OrderOutcome::Yes {
            return;
        }
    }
}

/// The best copyset to move: it adds the fewest partners, needs no transfer, and evens out most.
fn choose<'a>(
    round: &Round,
    movable: &[&'a CopysetView],
    from: ChunkserverId,
    to: ChunkserverId,
) -> Option<&'a CopysetView> {
    let limit = round.fill(from, 0);
    let helps = |weight: u64| round.fill(to, weight.saturating_add(weight / 2)) < limit;
    if !helps(REPLICA_BYTES) {
        return None;
    }

    let (view, host) = (round.view, &round.view.servers.get(&to)?.host);
    let is_there = |id: &ChunkserverId| view.server_is(*id, |server| server.host == *host);
    let needs_free_host = round.domains.by_host && !is_there(&from);
    // To relieve a nearly full disk, a move may take more than other work in the background.
    let giver = view.servers.get(&from)?.fill();
    let has_room = |bytes: u64| {
        if giver.is_nearly_full() {
            round.has_room(to, bytes, Fill::transfer_room)
        } else {
            round.has_room(to, bytes, Fill::background_room)
                && round.has_room(to, bytes.saturating_mul(2), Fill::room)
        }
    };
    let fits = |copyset: &&CopysetView| {
        helps(copyset.weight())
            && !copyset.members.contains(&to)
            && !(needs_free_host && copyset.members.iter().any(is_there))
            && has_room(copyset.bytes)
            && round
                .idle_leader(copyset)
                .is_some_and(|leader| round.loads.of(leader).gives < COPIES_MAX)
            && copyset.members.iter().all(|member| round.view.is_sound(copyset, *member))
            && !copyset.stalled_on.contains(&to)
    };
    movable.iter().copied().filter(fits).min_by_key(|copyset| {
        let widening =
            round.loads.widening(to, &copyset.after(&[], Some(from)), round.limits.scatter_width);
        (widening, copyset.leader == Some(from), Reverse(copyset.bytes))
    })
}
