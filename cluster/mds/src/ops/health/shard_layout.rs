//! Finds the shards of a copyset that fail together.
//!
//! The scheduler keeps them apart when it places them. But a disk may be moved to another host, and
//! a rebuild may find no better place.

use super::copyset_survey::Health;
use super::{Scene, is_trial};
use spline_scheduler::survival::{Location, SHARDS_TOGETHER_MAX, Survival};
use spline_scheduler::topology::ShardState;
use spline_types::coding::SHARDS;
use spline_types::ordered::set_of;
use spline_types::{ChunkserverId, PoolId};
use std::collections::BTreeMap;

/// Where the chunkservers are.
pub(super) struct ShardLayout<'a> {
    scene: Scene<'a>,
    /// Empty in a trial on one machine, in which everything fails together anyway.
    hosts: BTreeMap<ChunkserverId, &'a str>,
}

impl<'a> ShardLayout<'a> {
    pub(super) fn of(scene: &Scene<'a>) -> Self {
        let state = scene.state;
        let has_shards = state.copysets().any(|(_, row)| row.shards.table.shards.is_some());
        let is_watched = has_shards && !is_trial(state);
        let hosts = if is_watched { state.hosts_by_chunkserver() } else { BTreeMap::new() };
        Self { scene: *scene, hosts }
    }

    fn place(&self, id: ChunkserverId) -> Option<Location<'a>> {
        Some(Location { host: self.hosts.get(&id)?, device: self.scene.topology.device(id) })
    }

    /// The chunkservers of the shards whose data still exists.
    fn holders(&self, copyset: &Health) -> Vec<ChunkserverId> {
        let is_left = |id: &ChunkserverId| {
            self.hosts.contains_key(id)
                && !copyset.shards.troubles.contains(&(*id, ShardState::Lost))
                && self.scene.state.chunkserver(*id).is_some_and(|server| !server.gone)
        };
        copyset.shards.disks.iter().copied().filter(is_left).collect()
    }

    /// A host or a zone whose loss alone would leave too few of six shards, for people.
    pub(super) fn crowded_domain(&self, copyset: &Health) -> Option<String> {
        let holders = self.holders(copyset);
        let crowded = |names: Vec<&'a str>| {
            let count = |name: &str| names.iter().filter(|other| **other == name).count();
            names.iter().copied().find(|name| count(name) > SHARDS_TOGETHER_MAX)
        };
        let hosts = holders.iter().filter_map(|id| self.hosts.get(id).copied());
        let zones = holders.iter().filter_map(|id| self.scene.state.chunkserver(*id));
        let host = crowded(hosts.collect()).map(|host| format!("host {host}"));
        host.or_else(|| Some(format!("zone {}", crowded(zones.map(|it| &*it.zone).collect())?)))
    }

    /// A device that is known to have two shards of a copyset.
    pub(super) fn shared_device(&self, copyset: &Health) -> Option<Location<'a>> {
        let places = self.holders(copyset).into_iter().filter_map(|id| self.place(id));
        let places = Vec::from_iter(places.filter(|place| !place.device.is_empty()));
        (1..places.len()).find(|at| places[..*at].contains(&places[*at])).map(|at| places[at])
    }

    /// Whether a pool has a device for each shard, if lost ones count too. With fewer, the operator
    /// was told from the start that shards share devices.
    pub(super) fn has_six_devices(&self, pool: PoolId) -> bool {
        let state = self.scene.state;
        let own = state.chunkservers().filter(|server| state.pools().has(pool, server));
        set_of(own.filter_map(|server| self.place(server.id))).len() >= SHARDS
    }

    /// Whether the loss of one more device may leave too few whole shards.
    pub(super) fn depends_on_one_device(&self, copyset: &Health) -> bool {
        let shards = &copyset.shards;
        let whole = shards.disks.iter().filter(|id| shards.troubles.iter().all(|it| it.0 != **id));
        let places = Vec::from_iter(whole.filter_map(|id| self.place(*id)));
        !places.is_empty() && Survival::of(&places).disks == 0
    }
}
