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
    /// Those that are known not to be whole. Empty if it has no stripes.
    pub(in crate::ops::health) troubles: Vec<(ChunkserverId, ShardState)>,
    /// A salvage has listed what the lost ones had.
    is_written_off: bool,
    /// It has stripes, and no leader has told yet whether some running shard is complete.
    pub(in crate::ops::health) has_unlisted: bool,
}

impl ShardHealth {
    pub(super) fn of(scene: &Scene, id: CopysetId, row: &Copyset) -> Self {
        let Scene { state, topology, now, .. } = *scene;
        let shards = row.shards.table.iter().filter(|_| topology.may_have_stripes(id, row, now));
        let states = shards.map(|it| (it.chunkserver, topology.shard_state(state, id, it, now)));
        let mut troubles = Vec::from_iter(states.filter(|(_, state)| *state != ShardState::Whole));
        let has_unlisted = troubles.iter().any(|(_, state)| *state == ShardState::Unlisted);
        troubles.retain(|(_, state)| *state != ShardState::Unlisted);
        Self {
            disks: row.shards.table.iter().map(|shard| shard.chunkserver).collect(),
            is_written_off: troubles.len() == row.shards.written_off.len(),
            troubles,
            has_unlisted,
        }
    }

    /// The shards that are not known to lack fragments.
    pub(in crate::ops::health) fn whole(&self) -> usize {
        SHARDS - self.troubles.len()
    }

    /// The disks whose shards do not answer.
    pub(in crate::ops::health) fn absent(&self) -> impl Iterator<Item = ChunkserverId> {
        self.troubles.iter().filter(|(_, state)| !state.serves()).map(|(id, _)| *id)
    }

    /// Whether too few shards answer to read any stripe.
    pub(in crate::ops::health) fn are_too_few(&self) -> bool {
        SHARDS - self.absent().count() < DATA_FRAGMENTS
    }

    /// Whether reads of coded data wait.
    pub(in crate::ops::health) fn waits(&self) -> bool {
        self.are_too_few() && !self.is_written_off
    }

    /// What is wrong, for people.
    pub(super) fn reason(&self) -> Option<String> {
        let disks = Vec::from_iter(self.troubles.iter().map(|(id, _)| id.to_string())).join(", ");
        (!disks.is_empty())
            .then(|| format!("it has {} of {SHARDS} shards, without {disks}", self.whole()))
    }
}
