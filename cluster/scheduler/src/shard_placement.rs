//! Places the shards of copysets. The first placement, a rebuild, a drain and balancing are one
//! order: these positions get new shards on those disks.
//!
//! A shard is one more load of its disk, under the timers and throttles of replicas.

use super::cancellation::NEWCOMER_DOWN_LIMIT;
use super::failure_domains::ShardDomains;
use super::obstacle::Rule;
use super::rebuild::is_overdue;
use super::replica_balance::TOLERANCE;
use super::round::{COPIES_MAX, Round, SETTLE};
use super::{CopysetView, Operator, ServerView, View};
use crate::topology::ServerState;
use spline_metadata::record::Reason;
use spline_types::ChunkserverId;
use spline_types::coding::{DATA_FRAGMENTS, SHARDS, ShardChange, ShardId};
use spline_types::space::Fill;

/// Most operators of a round to which orders are added that copy nothing. They share a round of the
/// log.
const OPERATORS_AT_ONCE: usize = 64;
/// Balancing looks at the shards of so many of the fullest disks.
const GIVERS_MAX: usize = 8;

/// For each position, the disk of its new shard.
type Targets = [Option<ChunkserverId>; SHARDS];

/// Over how many failure domains the shards of a pool are spread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spread {
    /// The pool's hosts.
    pub hosts: usize,
    /// Its zones.
    pub zones: usize,
    /// It has a disk for each shard.
    pub fits: bool,
}

impl Spread {
    /// That of the disks of a pool that stay.
    pub fn of(view: &View) -> Self {
        let (domains, mut chosen) = (ShardDomains::new(view), Vec::new());
        for (id, server) in &view.servers {
            let stays = server.state != ServerState::Gone && !server.is_draining;
            if stays && chosen.len() < SHARDS && domains.crowding(*id, &chosen).is_allowed() {
                chosen.push(*id);
            }
        }
        Self { hosts: domains.hosts, zones: domains.zones, fits: chosen.len() == SHARDS }
    }
}

/// Rebuilds lost shards, first in the copysets that have lost most. Ends orders that will not
/// succeed or are in the way.
pub(super) fn repair(round: &mut Round) {
    let (view, domains) = (round.view, ShardDomains::new(round.view));
    let mut due = Vec::new();
    for copyset in
        view.copysets.iter().filter(|it| view.is_complete && !it.shards.states.is_empty())
    {
        if copyset.shards.row.adoption().is_some() {
            continue;
        }
        let lost = lost(round, copyset);
        let targets = targets_of(copyset);
        let only_moves = !lost.iter().any(|position| targets[*position].is_some());
        let is_in_the_way = || {
            !lost.is_empty() && only_moves && can_be_read(copyset) && !is_needless(round, copyset)
        };
        if is_hopeless(round, copyset) || (is_changing(copyset) && is_in_the_way()) {
            order(round, copyset, ShardChange::default(), Reason::Repair);
        } else if !lost.is_empty() && !is_needless(round, copyset) {
            due.push((copyset, lost));
        }
    }

    due.sort_by_key(|(_, lost)| SHARDS - lost.len());
    for (copyset, lost) in due {
        place(round, domains, copyset, &lost, Reason::Repair);
    }
}

/// Gives copysets their first shards or takes their last, and moves shards off disks that are
/// drained or crowded.
pub(super) fn arrange(round: &mut Round) {
    let (view, domains) = (round.view, ShardDomains::new(round.view));
    for copyset in &view.copysets {
        if !is_idle(round, copyset) || round.operators.len() >= OPERATORS_AT_ONCE {
            continue;
        }
        let row = &copyset.shards.row;
        let disks = Vec::from_iter(row.table.iter().map(|shard| shard.chunkserver));
        let is_draining = |at: &usize| view.server_is(disks[*at], |server| server.is_draining);
        let draining = Vec::from_iter((0..disks.len()).filter(is_draining));

        if disks.is_empty() && round.limits.codes {
            place(round, domains, copyset, &Vec::from_iter(0..SHARDS), Reason::Replicas);
        } else if !disks.is_empty() && is_needless(round, copyset) {
            let removal = ShardChange { removes_all: true, ..ShardChange::default() };
            order(round, copyset, removal, Reason::Replicas);
        } else if !lost(round, copyset).is_empty() {
            // A shard that no table names may have what the lost ones had.
        } else if !draining.is_empty() {
            place(round, domains, copyset, &draining, Reason::Drain);
        } else if row.change.is_none() && copyset.shards.highest_held > row.table.version {
            // Only a newer table lets a shard be deleted that an earlier order has left.
            order(round, copyset, ShardChange::default(), Reason::Replicas);
        } else if !disks.is_empty() && is_whole(view, copyset) && domains.are_crowded(&disks) {
            spread(round, domains, copyset, &disks);
        }
    }
}

/// Moves a shard from one of the fullest disks to an emptier one, by the rule for replicas.
pub(super) fn even_out(round: &mut Round) {
    let (view, domains) = (round.view, ShardDomains::new(round.view));
    let is_settled = |server: &ServerView| server.takes_replicas() && server.up_for >= SETTLE;
    let settled = view.servers.iter().filter(|(_, server)| is_settled(server));
    let mut disks = Vec::from_iter(settled.map(|(id, _)| *id));
    disks.sort_by(|a, b| round.fill(*b, 0).total_cmp(&round.fill(*a, 0)));
    let Some(least) = disks.last().map(|id| round.fill(*id, 0)) else { return };

    let is_fuller = |id: &&ChunkserverId| least < round.fill(**id, 0) * (1.0 - TOLERANCE);
    let givers = disks.iter().take_while(is_fuller).filter(|id| round.loads.of(**id).shards > 0);
    let found = givers.take(GIVERS_MAX).find_map(|from| {
        let movable = view.copysets.iter().filter(|it| it.shards.bytes > 0);
        movable.filter(|it| is_idle(round, it) && is_whole(view, it)).find_map(|copyset| {
            let (table, bytes) = (copyset.shards.row.table, copyset.shards.bytes);
            let position = table.iter().position(|shard| shard.chunkserver == *from)?;
            let others =
                Vec::from_iter(table.iter().map(|it| it.chunkserver).filter(|it| it != from));
            let to = newcomer(round, domains, copyset, &others, None, Reason::Balance)?;
            let helps = round.fill(to, bytes.saturating_add(bytes / 2)) < round.fill(*from, 0)
                && round.fill(to, 0) < round.fill(*from, 0) * (1.0 - TOLERANCE)
                && domains.crowding(to, &others) <= domains.crowding(*from, &others);
            (helps && view.server_is(to, is_settled)).then_some((copyset, position, to))
        })
    });
    if let Some((copyset, position, to)) = found {
        order(round, copyset, one_move(position, to), Reason::Balance);
    }
}

fn targets_of(copyset: &CopysetView) -> Targets {
    copyset.shards.row.change.unwrap_or_default().targets
}

/// An order that only cancels may be replaced at any time.
fn is_changing(copyset: &CopysetView) -> bool {
    copyset
        .shards
        .row
        .change
        .is_some_and(|it| it.removes_all || it.adopted.is_some() || it.new_shards().count() > 0)
}

fn is_idle(round: &Round, copyset: &CopysetView) -> bool {
    round.view.is_complete
        && copyset.leader.is_some()
        && !is_changing(copyset)
        && !round.taken.contains(&copyset.id)
}

fn is_needless(round: &Round, copyset: &CopysetView) -> bool {
    !round.limits.codes && !copyset.shards.may_have_stripes
}

fn is_whole(view: &View, copyset: &CopysetView) -> bool {
    let stays = |shard: ShardId| view.server_is(shard.chunkserver, ServerView::takes_replicas);
    copyset.shards.row.table.iter().all(|shard| copyset.shards.serves(shard) && stays(shard))
}

/// Whether new shards would get all that can be saved. Only a salvage decides that the others are
/// not worth waiting for.
fn can_be_read(CopysetView { shards, .. }: &CopysetView) -> bool {
    let serving = shards.row.table.iter().filter(|shard| shards.serves(*shard)).count();
    let rest = SHARDS - shards.row.written_off.len();
    !shards.may_have_stripes || serving >= DATA_FRAGMENTS.min(rest)
}

/// Whether a new shard of the order under way can not be made.
fn is_hopeless(round: &Round, CopysetView { shards, .. }: &CopysetView) -> bool {
    let patience = round.limits.rebuild_after.min(NEWCOMER_DOWN_LIMIT);
    let is_usable = |server: &ServerView| {
        !server.is_draining && (server.state == ServerState::Up || server.silent_for < patience)
    };
    let mut new = shards.row.change.iter().flat_map(ShardChange::new_shards);
    new.any(|shard| shards.is_lost(shard) || !round.view.server_is(shard.chunkserver, is_usable))
}

/// The positions whose shards count as lost.
fn lost(round: &Round, CopysetView { shards, .. }: &CopysetView) -> Vec<usize> {
    let is_lost = |shard: ShardId| {
        shards.is_lost(shard) || (is_overdue(round, shard.chunkserver) && !round.is_mass_silence)
    };
    shards.row.table.iter().enumerate().filter(|it| is_lost(it.1)).map(|it| it.0).collect()
}

/// Finds disks for new shards at these positions, and orders those that have one.
fn place(
    round: &mut Round,
    domains: ShardDomains,
    copyset: &CopysetView,
    positions: &[usize],
    reason: Reason,
) {
    if !is_idle(round, copyset) || !can_be_read(copyset) {
        return;
    }

    let old = copyset.shards.row.table.shards.map(|all| all.map(|shard| shard.chunkserver));
    let mut targets = Targets::default();
    for &position in positions {
        let stays = |at: usize| old.filter(|_| !positions.contains(&at)).map(|old| old[at]);
        let others = Vec::from_iter((0..SHARDS).filter_map(|at| targets[at].or(stays(at))));
        // A shard that is lost on a running disk may be made again there.
        let own = old.map(|old| old[position]).filter(|_| reason == Reason::Repair);
        targets[position] = newcomer(round, domains, copyset, &others, own, reason);
    }

    let placed = targets.iter().flatten().count();
    if placed < positions.len() {
        round.forbid(reason, Rule::ShardPlace);
    }
    if placed == positions.len() || (placed > 0 && old.is_some()) {
        order(round, copyset, ShardChange { targets, ..ShardChange::default() }, reason);
    }
}

/// Moves one shard to a disk where it is less crowded.
fn spread(
    round: &mut Round,
    domains: ShardDomains,
    copyset: &CopysetView,
    disks: &[ChunkserverId],
) {
    let better = disks.iter().enumerate().find_map(|(position, from)| {
        let others = Vec::from_iter(disks.iter().copied().filter(|id| id != from));
        let to = newcomer(round, domains, copyset, &others, None, Reason::Zone)?;
        let helps = domains.crowding(to, &others) < domains.crowding(*from, &others);
        helps.then(|| one_move(position, to))
    });
    if let Some(change) = better {
        order(round, copyset, change, Reason::Zone);
    }
}

fn one_move(position: usize, to: ChunkserverId) -> ShardChange {
    let targets = std::array::from_fn(|at| (at == position).then_some(to));
    ShardChange { targets, ..ShardChange::default() }
}

/// The best disk for a shard beside `others`. Of the disks in the table, it may only be `own`.
fn newcomer(
    round: &Round,
    domains: ShardDomains,
    CopysetView { shards, .. }: &CopysetView,
    others: &[ChunkserverId],
    own: Option<ChunkserverId>,
    reason: Reason,
) -> Option<ChunkserverId> {
    let is_free = |id: ChunkserverId| {
        let is_named = shards.row.table.iter().any(|shard| shard.chunkserver == id);
        !others.contains(&id) && (!is_named || own == Some(id))
    };
    let has_room = |id: ChunkserverId| match reason {
        _ if shards.bytes == 0 || own == Some(id) => true,
        Reason::Repair => round.has_room_to_rebuild(id, shards.bytes),
        _ => round.has_room(id, shards.bytes, Fill::background_room),
    };

    let usable = (round.view.servers.iter()).filter(|(id, it)| {
        it.takes_replicas() && it.capacity > 0 && is_free(**id) && has_room(**id)
    });
    let ranked = usable.filter_map(|(id, server)| {
        let crowding = Some(domains.crowding(*id, others)).filter(|it| it.is_allowed())?;
        let load = round.loads.of(*id);
        let is_busy = load.takes >= COPIES_MAX && reason == Reason::Repair;
        let rank = (shards.row.refused_by.contains(id), server.missed_by, crowding, is_busy);
        // Empty shards weigh nothing yet, but all of them grow.
        let fill = match shards.bytes {
            0 => (load.shards + 1) as f64 / server.capacity as f64,
            bytes => round.fill(*id, bytes),
        };
        Some((rank, fill, *id))
    });
    ranked.min_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1))).map(|(.., id)| id)
}

/// Orders a change with the next version, if the throttles allow it.
fn order(round: &mut Round, copyset: &CopysetView, change: ShardChange, reason: Reason) {
    let shards = &copyset.shards;
    let last = shards.row.change.map_or(shards.row.table.version, |it| it.version);
    let change = ShardChange { version: last.max(shards.highest_held).saturating_add(1), ..change };

    if shards.bytes > 0 && change.new_shards().count() > 0 {
        let is_busy =
            change.new_shards().any(|it| round.loads.of(it.chunkserver).takes >= COPIES_MAX)
                || copyset.leader.is_none_or(|leader| round.loads.of(leader).gives >= COPIES_MAX);
        if is_busy || round.room() == 0 {
            return;
        }
        round.changes += 1;
    }
    round.loads.change_shards(copyset, &change);
    round.taken.insert(copyset.id);
    round.operators.push(Operator::Shards { copyset: copyset.id, change, reason });
}
