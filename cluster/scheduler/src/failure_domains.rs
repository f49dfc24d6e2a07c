//! Failure domains: which chunkservers may hold replicas of one copyset.
//!
//! Replicas lie in distinct zones. If the cluster has a host for each replica, they also lie on
//! distinct hosts, and that comes first.

use super::{ServerView, View};
use crate::copyset_members::has_enough;
use crate::topology::ServerState;
use spline_types::ChunkserverId;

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

/// One that is down counts: replicas must not crowd on a host just because another one is away.
fn lasting(view: &View) -> impl Iterator<Item = &ServerView> {
    view.servers.values().filter(|server| server.state != ServerState::Gone && !server.is_draining)
}
