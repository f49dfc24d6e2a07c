//! The health of a copyset's shards.

use crate::ops::health::Scene;
use spline_metadata::record::Copyset;
use spline_scheduler::topology::ShardState;
use spline_types::coding::{DATA_FRAGMENTS, SHARDS};
use spline_types::{ChunkserverId, CopysetId};

/// The shards of one copyset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ShardHealth {
    /// Their chunkservers, by position. Empty if it has none.
    pub disks: Vec<ChunkserverId>,
    /// Those that are not whole. Empty if it has no stripes.
    pub(in crate::ops::health) troubles: Vec<(ChunkserverId, ShardState)>,
    /// A salvage has listed what the lost ones had.
    is_written_off: bool,
}

impl ShardHealth {
    pub(super) fn of(scene: &Scene, id: CopysetId, row: &Copyset) -> Self {
        let Scene { state, topology, now, .. } = *scene;
        let shards = row.shards.table.iter().filter(|_| topology.may_have_stripes(id, row, now));
        let states = shards.map(|it| (it.chunkserver, topology.shard_state(state, id, it, now)));
        let troubles = Vec::from_iter(states.filter(|(_, state)| *state != ShardState::Whole));
        Self {
            disks: row.shards.table.iter().map(|shard| shard.chunkserver).collect(),
            is_written_off: troubles.len() == row.shards.written_off.len(),
            troubles,
        }
    }

    /// The shards that have all their fragments.
    pub(in crate::ops::health) fn whole(&self) -> usize {
        SHARDS - self.troubles.len()
    }

    /// The disks whose shards do not answer.
    pub(in crate::ops::health) fn absent(&self) -> impl Iterator<Item = ChunkserverId> {
        self.troubles.iter().filter(|(_, state)| !state.serves()).map(|(id, _)| *id)
    }

    /// Whether reads of coded data wait.
    pub(in crate::ops::health) fn waits(&self) -> bool {
        SHARDS - self.absent().count() < DATA_FRAGMENTS && !self.is_written_off
    }

    /// What is wrong, for people.
    pub(super) fn reason(&self) -> Option<String> {
        let disks = Vec::from_iter(self.troubles.iter().map(|(id, _)| id.to_string())).join(", ");
        (!disks.is_empty())
            .then(|| format!("it has {} of {SHARDS} shards, without {disks}", self.whole()))
    }
}
