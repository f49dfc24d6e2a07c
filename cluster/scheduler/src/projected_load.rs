//! What each chunkserver holds when the changes under way have ended, and what it copies until
//! then.

use super::cluster_view::Moving;
use super::{CopysetView, View};
use spline_metadata::record::Reason;
use spline_types::ChunkserverId;
use spline_types::coding::{ShardChange, ShardTable};
use std::collections::BTreeMap;

/// What a replica weighs besides its data. An empty one attracts new data too.
pub(super) const REPLICA_BYTES: u64 = 1 << 30;

/// The load of one chunkserver.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    pub(super) replicas: usize,
    pub(super) shards: usize,
    /// Bytes of its replicas and shards, and [`REPLICA_BYTES`] for each replica.
    pub(super) weight: u64,
    /// Bytes that have yet to arrive of the copies that it takes.
    pub(super) promised: u64,
    /// Copies that it takes.
    pub(super) takes: usize,
    /// Copies that it sends, as the leader.
    pub(super) gives: usize,
    pub(super) leads: usize,
}

impl Load {
    /// Bytes of its replicas and shards, when all have caught up.
    pub(super) fn bytes(self) -> u64 {
        self.weight.saturating_sub(self.replicas as u64 * REPLICA_BYTES)
    }
}

/// The loads of all chunkservers.
#[derive(Default)]
pub(super) struct Loads {
    loads: BTreeMap<ChunkserverId, Load>,
    /// How many copysets a chunkserver shares with each other one.
    shared: BTreeMap<ChunkserverId, BTreeMap<ChunkserverId, usize>>,
}

impl Loads {
    pub(super) fn new(view: &View) -> Self {
        let mut loads = Self::default();
        for copyset in &view.copysets {
            loads.hold(copyset, &copyset.members, 1);
            // A copy that never fits takes nothing, and must not keep others from their turn.
            if let Some(change) = copyset.change.as_ref().filter(|change| !change.never_fits()) {
                loads.change(copyset, &change.add, change.remove, change.reason);
            }
            loads.hold_shards(copyset, copyset.shards.row.table, 1);
            copyset.shards.row.change.iter().for_each(|it| loads.change_shards(copyset, it));
            if let Some(leader) = view.transfers.get(&copyset.id).copied().or(copyset.leader) {
                loads.at(leader).leads += 1;
            }
        }
        loads
    }

    pub(super) fn of(&self, id: ChunkserverId) -> Load {
        self.loads.get(&id).copied().unwrap_or_default()
    }

    pub(super) fn at(&mut self, id: ChunkserverId) -> &mut Load {
        self.loads.entry(id).or_default()
    }

    /// Counts a change.
    pub(super) fn change(
        &mut self,
        copyset: &CopysetView,
        add: &[ChunkserverId],
        remove: Option<ChunkserverId>,
        reason: Reason,
    ) {
        // An only member leaves with a second change.
        let remove =
            remove.or(copyset.members.first().copied().filter(|_| reason != Reason::Replicas));
        self.hold(copyset, &copyset.members, -1);
        self.hold(copyset, &copyset.after(add, remove), 1);

        let begun = copyset.change.as_ref();
        for id in add {
            let arrived = begun.and_then(|change| change.transfers.get(id)).map_or(0, |it| it.held);
            let load = self.at(*id);
            load.takes += 1;
            load.promised = load.promised.saturating_add(copyset.bytes.saturating_sub(arrived));
        }
        if let Some(leader) = copyset.leader.filter(|_| !begun.is_some_and(Moving::awaits_room)) {
            self.at(leader).gives += add.len();
        }
    }

    /// Counts a change of shards.
    pub(super) fn change_shards(&mut self, copyset: &CopysetView, change: &ShardChange) {
        let (table, bytes) = (copyset.shards.row.table, copyset.shards.bytes);
        self.hold_shards(copyset, table, -1);
        self.hold_shards(copyset, table.after(change).unwrap_or(table), 1);

        for shard in change.new_shards().filter(|_| bytes > 0) {
            let load = self.at(shard.chunkserver);
            load.takes += 1;
            load.promised = load.promised.saturating_add(bytes);
        }
        if let Some(leader) = copyset.leader.filter(|_| bytes > 0) {
            self.at(leader).gives += change.new_shards().count().min(1);
        }
    }

    fn hold_shards(&mut self, copyset: &CopysetView, table: ShardTable, sign: isize) {
        let step = if sign > 0 { u64::saturating_add } else { u64::saturating_sub };
        for shard in table.iter() {
            let load = self.at(shard.chunkserver);
            load.shards = load.shards.saturating_add_signed(sign);
            load.weight = step(load.weight, copyset.shards.bytes);
        }
    }

    fn hold(&mut self, copyset: &CopysetView, members: &[ChunkserverId], sign: isize) {
        for member in members {
            let load = self.at(*member);
            load.replicas = load.replicas.saturating_add_signed(sign);
            load.weight = match sign {
                1 => load.weight.saturating_add(copyset.weight()),
                _ => load.weight.saturating_sub(copyset.weight()),
            };
            let shared = self.shared.entry(*member).or_default();
            for other in members.iter().filter(|other| *other != member) {
                let count = shared.entry(*other).or_default();
                *count = count.saturating_add_signed(sign);
                if *count == 0 {
                    shared.remove(other);
                }
            }
        }
    }

    /// By how much chunkservers would exceed `width` partners if `id` joined `members`.
    pub(super) fn widening(
        &self,
        id: ChunkserverId,
        members: &[ChunkserverId],
        width: usize,
    ) -> usize {
        let excess = |of: &ChunkserverId| {
            (self.shared.get(of).map_or(0, BTreeMap::len) + 1).saturating_sub(width)
        };
        let is_new = |other: &&ChunkserverId| {
            self.shared.get(&id).is_none_or(|shared| !shared.contains_key(other))
        };
        members.iter().filter(is_new).map(|other| excess(other) + excess(&id)).sum()
    }
}
