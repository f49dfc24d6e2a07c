//! Failure domains: which chunkservers may hold replicas and shards of one copyset.
//!
//! Replicas lie in distinct zones. If the cluster has a host for each replica, they also lie on
//! distinct hosts, and that comes first. Shards are spread as far as possible, see [`Crowding`].

use super::{ServerView, View};
use crate::copyset_members::has_enough;
use crate::topology::ServerState;
use spline_types::ChunkserverId;
use spline_types::coding::{DATA_FRAGMENTS, SHARDS};
use spline_types::ordered::set_of;

/// What a chunkserver has in common with some others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Shared {
    /// Its host. Never true in a cluster with too few hosts.
    pub(super) host: bool,
    /// Its zone.
    pub(super) zone: bool,
}

impl Shared {
    pub(super) const NOTHING: Self = Self { host: false, zone: false };
}

/// The hosts and zones of a cluster.
#[derive(Clone, Copy)]
pub(super) struct Domains<'a> {
    view: &'a View,
    /// There is a host for each replica.
    pub(super) by_host: bool,
}

impl<'a> Domains<'a> {
    pub(super) fn new(view: &'a View, replicas: usize) -> Self {
        Self {
            view,
            by_host: has_enough(lasting(view).map(|server| server.host.as_str()), replicas),
        }
    }

    /// The chunkservers with these ids.
    pub(super) fn servers(self, ids: &[ChunkserverId]) -> Vec<&'a ServerView> {
        ids.iter().filter_map(|id| self.view.servers.get(id)).collect()
    }

    /// What `server` has in common with `others`.
    pub(super) fn shared(self, server: &ServerView, others: &[&ServerView]) -> Shared {
        Shared {
            host: self.by_host && others.iter().any(|other| other.host == server.host),
            zone: others.iter().any(|other| other.zone == server.zone),
        }
    }

    /// What one of `members` has in common with the other ones.
    pub(super) fn shared_by(self, id: ChunkserverId, members: &[ChunkserverId]) -> Shared {
        let others = members.iter().filter(|other| **other != id);
        let others: Vec<_> = others.filter_map(|other| self.view.servers.get(other)).collect();
        self.view.servers.get(&id).map_or(Shared::NOTHING, |server| self.shared(server, &others))
    }

    /// Whether the cluster has a chunkserver that is so placed towards `others`. It need not be up,
    /// or have room.
    pub(super) fn has(self, others: &[&ServerView], is_so: impl Fn(Shared) -> bool) -> bool {
        lasting(self.view).any(|server| is_so(self.shared(server, others)))
    }
}

/// Most shards of a copyset on one host or in one zone: as many as may be lost.
pub const SHARDS_TOGETHER_MAX: usize = SHARDS - DATA_FRAGMENTS;

/// With how many other shards of its copyset a shard fails together. Less is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Crowding {
    on_host: usize,
    on_device: usize,
    in_zone: usize,
}

impl Crowding {
    pub(super) fn is_allowed(self) -> bool {
        self.on_host.max(self.in_zone) < SHARDS_TOGETHER_MAX
    }
}

/// The hosts and zones over which shards can be spread.
#[derive(Clone, Copy)]
pub(super) struct ShardDomains<'a> {
    view: &'a View,
    pub(super) hosts: usize,
    pub(super) zones: usize,
    devices: usize,
}

impl<'a> ShardDomains<'a> {
    pub(super) fn new(view: &'a View) -> Self {
        let count = |of: fn(&ServerView) -> &str| set_of(lasting(view).map(of)).len();
        let devices = set_of(lasting(view).map(ServerView::place)).len();
        Self { view, hosts: count(|it| &it.host), zones: count(|it| &it.zone), devices }
    }

    /// The chunkservers that may get shards, now or when they are up again.
    pub(super) fn servers(self) -> impl Iterator<Item = &'a ServerView> {
        lasting(self.view)
    }

    /// The least crowded disks for the shards of one copyset; fewer than six if they do not fit.
    pub(super) fn best_disks(self) -> Vec<ChunkserverId> {
        let mut chosen = Vec::new();
        while chosen.len() < SHARDS {
            let free =
                self.view.servers.iter().filter(|(id, it)| lasts(it) && !chosen.contains(*id));
            let ranked = free.map(|(id, _)| (self.crowding(*id, &chosen), *id));
            let Some((_, best)) = ranked.filter(|(it, _)| it.is_allowed()).min() else { break };
            chosen.push(best);
        }
        chosen
    }

    /// That of a shard on `id`. On a single host, as in a trial, only the zones count.
    pub(super) fn crowding(self, id: ChunkserverId, others: &[ChunkserverId]) -> Crowding {
        let Some(server) = self.view.servers.get(&id) else { return Crowding::default() };
        let others = || others.iter().filter_map(|other| self.view.servers.get(other));
        let may_share_device = |other: &&ServerView| {
            let is_unknown = other.device.is_empty() || server.device.is_empty();
            other.host == server.host && (is_unknown || other.device == server.device)
        };
        Crowding {
            on_device: others().filter(may_share_device).count(),
            on_host: others().filter(|it| self.hosts > 1 && it.host == server.host).count(),
            in_zone: others().filter(|it| it.zone == server.zone).count(),
        }
    }

    /// Whether shards on these disks use fewer devices, hosts or zones than they could, or too few.
    pub(super) fn are_crowded(self, disks: &[ChunkserverId]) -> bool {
        let servers = || disks.iter().filter_map(|id| self.view.servers.get(id));
        let is_crowded = |all: usize, of: fn(&ServerView) -> &str| {
            let together = |it| servers().filter(|other| of(other) == of(it)).count();
            set_of(servers().map(of)).len() < all.min(SHARDS)
                || (all > 1 && servers().any(|it| together(it) > SHARDS_TOGETHER_MAX))
        };
        set_of(servers().map(ServerView::place)).len() < self.devices.min(SHARDS)
            || is_crowded(self.hosts, |it| &it.host)
            || is_crowded(self.zones, |it| &it.zone)
    }
}

/// One that is down counts: replicas must not crowd on a host just because another one is away.
fn lasting(view: &View) -> impl Iterator<Item = &ServerView> {
    view.servers.values().filter(|server| lasts(server))
}

fn lasts(server: &ServerView) -> bool {
    server.state != ServerState::Gone && !server.is_draining
}
