//! Judges whether the cluster can do without some chunkservers: for good (drain), or for a while
//! (maintenance).

use super::failure_domains::{Domains, ShardDomains};
use super::{CopysetView, Limits, ServerView, View};
use crate::topology::{ServerState, ShardState};
use spline_types::coding::ShardId;
use spline_types::ordered::set_of;
use spline_types::{ByteSize, ChunkserverId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Checks that all replicas and shards of these chunkservers, and of those that are drained
/// already, have a place on the others.
///
/// # Errors
/// What is lacking, with figures.
pub fn may_drain(view: &View, servers: &[ChunkserverId], limits: Limits) -> Result<(), String> {
    let leaves = |id: &ChunkserverId| {
        servers.contains(id) || view.server_is(*id, |server| server.is_draining)
    };
    let is_concerned = |copyset: &CopysetView| {
        let shards = copyset.shards.states.keys().map(|shard| &shard.chunkserver);
        copyset.members.iter().chain(shards).any(|id| servers.contains(id))
    };
    if !view.copysets.iter().any(is_concerned) {
        return Ok(());
    }
    let staying =
        view.servers.iter().filter(|(id, server)| !leaves(id) && server.state != ServerState::Gone);
    let staying = Vec::from_iter(staying.filter(|(_, server)| {
        server.state == ServerState::Up
            || server.is_maintained
            || server.silent_for < limits.rebuild_after
    }));
    let mut rooms: Vec<(&ServerView, u64)> = (staying.iter().copied())
        .map(|(_, server)| (server, if server.full { 0 } else { server.fill().background_room() }))
        .collect();

    let count = |domain: fn(&ServerView) -> &str| {
        rooms.iter().map(|(server, _)| domain(server)).collect::<BTreeSet<_>>().len()
    };
    let (zones, hosts) = (count(|server| &server.zone), count(|server| &server.host));
    if zones < limits.replicas {
        return Err(format!(
            "too few zones would be left, each replica needs its own: add a chunkserver first: \
             zones_left={zones} replicas={}",
            limits.replicas
        ));
    }
    let domains = Domains::new(view, limits.replicas);
    if domains.by_host && hosts < limits.replicas {
        return Err(format!(
            "too few hosts would be left, each replica needs its own: add a chunkserver on \
             another host first: hosts_left={hosts} replicas={}",
            limits.replicas
        ));
    }

    let mut moving: Vec<&CopysetView> =
        view.copysets.iter().filter(|copyset| copyset.members.iter().any(leaves)).collect();
    moving.sort_by_key(|copyset| Reverse(copyset.bytes));
    let (mut total, mut homeless) = (0u64, 0u64);
    for copyset in moving {
        let kept: Vec<_> = copyset.members.iter().copied().filter(|id| !leaves(id)).collect();
        let mut used = domains.servers(&kept);
        // A drain must not bring two replicas into one zone, but need not end that either.
        let may_share_zone = domains.by_host
            && copyset.members.iter().any(|id| domains.shared_by(*id, &copyset.members).zone);
        for _ in kept.len()..copyset.members.len().min(limits.replicas) {
            total = total.saturating_add(copyset.bytes);
            let places = rooms.iter_mut().filter_map(|(server, room)| {
                let shared = domains.shared(server, &used);
                (!shared.host && (!shared.zone || may_share_zone)).then_some((
                    !shared.zone,
                    room,
                    *server,
                ))
            });
            match places.max_by_key(|(is_free, room, _)| (*is_free, **room)) {
                None => {
                    return Err(format!(
                        "a replica would find no chunkserver on a host and in a zone that the \
                         other replicas leave free: add one first, or correct the zones: \
                         copyset={}",
                        copyset.id
                    ));
                }
                Some((_, room, server)) if *room >= copyset.bytes => {
                    *room -= copyset.bytes;
                    used.push(server);
                }
                _ => homeless = homeless.saturating_add(copyset.bytes),
            }
        }
    }
    match homeless {
        0 => {
            let rooms = staying.iter().zip(rooms).map(|((id, _), (_, room))| (**id, room));
            may_move_shards(view, leaves, rooms.collect())
        }
        _ => Err(format!(
            "{} would have to move, and {} of that find no room on a host and in a zone that the \
             other replicas leave free: add space first, or delete volumes",
            ByteSize(total),
            ByteSize(homeless)
        )),
    }
}

/// Checks that the shards which leave fit into the `rooms` of the other disks.
fn may_move_shards(
    view: &View,
    leaves: impl Fn(&ChunkserverId) -> bool,
    mut rooms: BTreeMap<ChunkserverId, u64>,
) -> Result<(), String> {
    let domains = ShardDomains::new(view);
    for CopysetView { id, shards, .. } in &view.copysets {
        let disks = shards.row.next_table().iter().map(|shard| shard.chunkserver);
        let (leaving, mut others): (Vec<_>, Vec<_>) = disks.partition(&leaves);
        for _ in leaving {
            let is_apart = |id| !others.contains(&id) && domains.crowding(id, &others).is_allowed();
            let places =
                rooms.iter_mut().filter(|(id, room)| is_apart(**id) && **room >= shards.bytes);
            let Some((place, room)) = places.max_by_key(|(_, room)| **room) else {
                return Err(format!(
                    "a shard would find no disk of its own with room, at most two on a host or in \
                     a zone: add one first, or turn coding off and wait until spline df shows \
                     nothing coded: copyset={id} shard_bytes={}",
                    shards.bytes
                ));
            };
            *room -= shards.bytes;
            others.push(*place);
        }
    }
    Ok(())
}

/// Checks that no copyset has its majority on one host of these chunkservers, and that its coded
/// data can be read without them.
///
/// # Errors
/// Names the host, or the shards that are missing.
pub fn may_maintain(view: &View, servers: &[ChunkserverId]) -> Result<(), String> {
    for CopysetView { id, shards, .. } in view.copysets.iter().filter(|_| view.is_complete) {
        let table = shards.row.table;
        let stops = |shard: ShardId| servers.contains(&shard.chunkserver) && shards.serves(shard);
        let is_away = |shard: ShardId| stops(shard) || !shards.serves(shard);
        if shards.may_have_stripes
            && table.iter().any(stops)
            && !table.can_spare(is_away, |shard| shards.is_lost(shard))
        {
            let away = table.iter().filter(|it| is_away(*it)).map(|it| it.chunkserver.to_string());
            return Err(format!(
                "a copyset would have fewer than four shards: start the chunkservers that are \
                 down, or wait until spline cluster status shows that their shards are rebuilt or \
                 moved: copyset={id} away={}",
                Vec::from_iter(away).join(",")
            ));
        }
    }

    let hosts = set_of(servers.iter().filter_map(|id| Some(&view.servers.get(id)?.host)));
    for host in hosts {
        let is_there = |id: &&ChunkserverId| {
            servers.contains(id) && view.server_is(**id, |server| server.host == *host)
        };
        let depends = |copyset: &&CopysetView| {
            let there = copyset.members.iter().filter(is_there).count();
            there > 1 && 2 * there >= copyset.members.len() && !view.is_beyond_repair(copyset)
        };
        let count = view.copysets.iter().filter(depends).count();
        if count > 0 {
            return Err(format!(
                "copysets with several replicas on this host would have no quorum: wait until \
                 spline cluster status shows that these have moved, or maintain one chunkserver \
                 at a time: host={host} copysets={count}"
            ));
        }
    }
    Ok(())
}

/// How many copysets would stop, hold an election, or lack shards to read,
/// if these chunkservers stopped now. Only
/// members that were heard `within` this time count, because one that has just been stopped seems
/// up for some seconds.
pub fn dependent(view: &View, servers: &[ChunkserverId], within: Duration) -> usize {
    let depends = |copyset: &&CopysetView| {
        let stays = |id: &&ChunkserverId| {
            !servers.contains(id)
                && view.is_sound(copyset, **id)
                && view.server_is(**id, |server| server.silent_for <= within)
        };
        let next = view.transfers.get(&copyset.id);
        copyset.members.iter().any(|id| servers.contains(id))
            && (copyset.leader.is_none()
                || copyset.leader.iter().chain(next).any(|id| servers.contains(id))
                || 2 * copyset.members.iter().filter(stays).count() <= copyset.members.len())
    };
    let needs_shard = |CopysetView { shards, .. }: &CopysetView| {
        let is_away = |shard: ShardId| {
            let stays = |it: &ServerView| !it.is_maintained && it.silent_for <= within;
            servers.contains(&shard.chunkserver)
                || shards.states.get(&shard) != Some(&ShardState::Whole)
                || !view.server_is(shard.chunkserver, stays)
        };
        shards.may_have_stripes
            && shards.row.table.iter().any(|shard| servers.contains(&shard.chunkserver))
            && !shards.row.table.can_spare(is_away, |shard| shards.is_lost(shard))
    };

    let all = view.copysets.iter().filter(|copyset| depends(copyset) || needs_shard(copyset));
    all.filter(|copyset| !view.is_beyond_repair(copyset)).count()
}
