//! What replicas report of the blocks in their slots that no peer could repair.

use super::{Heartbeat, Topology};
use spline_types::damage::Damage;
use spline_types::{ChunkserverId, CopysetId, Level};
use std::collections::{BTreeMap, HashMap};

type ByCopyset = BTreeMap<CopysetId, Damage>;

#[derive(Debug, Default)]
pub(super) struct DamageReports {
    current: HashMap<ChunkserverId, ByCopyset>,
    /// A restart makes a chunkserver forget what it has found, but repairs nothing.
    before_restart: HashMap<ChunkserverId, ByCopyset>,
}

impl DamageReports {
    /// Keeps the damage in a heartbeat.
    pub(super) fn take(&mut self, id: ChunkserverId, heartbeat: &Heartbeat) {
        let earlier = self.current.remove(&id).unwrap_or_default();
        if heartbeat.unsound.is_complete {
            self.before_restart.remove(&id);
        } else if heartbeat.is_first && !earlier.is_empty() {
            self.before_restart.insert(id, earlier);
        }

        let mut found = self.before_restart.get(&id).cloned().unwrap_or_default();
        for replica in heartbeat.replicas.iter().filter(|replica| !replica.damage.is_empty()) {
            found.entry(replica.copyset).or_default().merge(&replica.damage);
        }
        if !found.is_empty() {
            self.current.insert(id, found);
        }
    }
}

impl Topology {
    /// The blocks of a copyset that its replica on a chunkserver could not repair.
    pub fn replica_damage(&self, copyset: CopysetId, id: ChunkserverId) -> Option<&Damage> {
        self.damage.current.get(&id)?.get(&copyset)
    }

    /// Whether a chunkserver has blocks beyond repair, but its build does not say where.
    pub fn has_unnamed_damage(&self, id: ChunkserverId) -> bool {
        self.unsound(id).blocks > 0 && self.newest_level(id) < Level::BLOCK_REPAIR
    }
}
