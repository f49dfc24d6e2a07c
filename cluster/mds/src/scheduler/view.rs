//! The input of the schedulers: replicated and soft state at one moment.

use crate::state::MetaState;
use crate::topology::{ServerState, Topology};
use spline_types::{ChunkserverId, CopysetId};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The cluster at one moment.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// All chunkservers.
    pub servers: BTreeMap<ChunkserverId, ServerView>,
    /// All copysets, by id.
    pub copysets: Vec<CopysetView>,
    /// Transfers of leadership in progress, each with its copyset and next leader.
    pub transfers: BTreeMap<CopysetId, ChunkserverId>,
}

/// A chunkserver at one moment.
#[derive(Clone, Debug)]
pub struct ServerView {
    /// Its failure zone.
    pub zone: String,
    /// Up, down or gone.
    pub state: ServerState,
    /// Time since its last message.
    pub silent_for: Duration,
    /// Time since it came up.
    pub up_for: Duration,
    /// It has no room for another chunk.
    pub full: bool,
    /// Bytes that chunks may still take.
    pub free: u64,
    /// How many others can not reach it.
    pub missed_by: usize,
}

/// A copyset at one moment.
#[derive(Clone, Debug)]
pub struct CopysetView {
    /// The copyset.
    pub id: CopysetId,
    /// Bytes that a replica takes.
    pub bytes: u64,
    /// The raft voters.
    pub members: Vec<ChunkserverId>,
    /// The leader, if it is known and up.
    pub leader: Option<ChunkserverId>,
    /// Members that the others can not reach.
    pub out_of_reach: Vec<ChunkserverId>,
    /// Members that are up, but have lost their replica.
    pub missing: Vec<ChunkserverId>,
    /// The replacement in progress.
    pub replacing: Option<Moving>,
}

/// A replacement. Both replicas may be on the same chunkserver, if a replica was lost there, or no other zone is free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moving {
    /// The chunkserver that gets the new replica.
    pub add: ChunkserverId,
    /// The new replica was lost, or has failed.
    pub is_lost: bool,
    /// The new replica is a member.
    pub has_joined: bool,
    /// The old replica is no longer a member.
    pub has_left: bool,
}

impl View {
    /// Combines replicated and soft state at the time `now`.
    pub fn of(
        state: &MetaState,
        topology: &Topology,
        transfers: BTreeMap<CopysetId, ChunkserverId>,
        now: Instant,
    ) -> Self {
        let servers = state.chunkservers().map(|server| {
            let view = ServerView {
                zone: server.zone.clone(),
                state: server_state(server.gone, topology.is_up(server.id, now)),
                silent_for: topology.silent_for(server.id, now),
                up_for: topology.up_for(server.id, now),
                full: topology.is_full(server.id),
                free: topology.free(server.id),
                missed_by: topology.missed_by(server.id, now),
            };
            (server.id, view)
        });
        let copysets = state.copysets().map(|(id, copyset)| {
            let members = copyset.servers();
            let those = |is_so: &dyn Fn(ChunkserverId) -> bool| -> Vec<_> {
                members.iter().copied().filter(|member| is_so(*member)).collect()
            };
            CopysetView {
                id,
                bytes: topology.bytes_of(id),
                out_of_reach: those(&|member| topology.is_out_of_reach(id, &members, member, now)),
                missing: (copyset.replicas.iter())
                    .filter(|replica| topology.has_lost(id, **replica))
                    .map(|replica| replica.chunkserver())
                    .collect(),
                leader: topology.leader(id, now).map(|leader| leader.chunkserver),
                replacing: copyset.replacing.map(|replacing| Moving {
                    add: replacing.add.chunkserver(),
                    is_lost: topology.is_absent(id, replacing.add),
                    has_joined: copyset.replicas.contains(&replacing.add),
                    has_left: !copyset.replicas.contains(&replacing.remove),
                }),
                members,
            }
        });
        Self { servers: servers.collect(), copysets: copysets.collect(), transfers }
    }

    /// Whether a chunkserver is up.
    pub fn is_up(&self, id: ChunkserverId) -> bool {
        self.servers.get(&id).is_some_and(|server| server.state == ServerState::Up)
    }

    /// Number of replicas on each chunkserver, including those that are being added.
    pub fn replicas(&self) -> BTreeMap<ChunkserverId, usize> {
        let mut counts = BTreeMap::new();
        for copyset in &self.copysets {
            let newcomer = copyset.replacing.map(|replacing| replacing.add);
            let newcomer = newcomer.filter(|add| !copyset.members.contains(add));
            for holder in copyset.members.iter().copied().chain(newcomer) {
                *counts.entry(holder).or_insert(0) += 1;
            }
        }
        counts
    }
}

/// The state of a chunkserver.
pub const fn server_state(gone: bool, up: bool) -> ServerState {
    match (gone, up) {
        (true, _) => ServerState::Gone,
        (false, true) => ServerState::Up,
        (false, false) => ServerState::Down,
    }
}
