//! Refuses to give up chunkservers without which data would have no quorum, or too few shards.

use crate::ops::health::volumes_at_risk::volumes_in;
use spline_metadata::MetaState;
use spline_metadata::record::is_majority;
use spline_metadata::refusal::Refusal;
use spline_scheduler::topology::{ShardState, Topology};
use spline_types::coding::ShardId;
use spline_types::{ChunkserverId, CopysetId, ReplicaId};
use std::collections::BTreeSet;
use std::time::Instant;

/// The copysets that lose data when the `lost` chunkservers are given up.
pub(super) struct Endangered {
    copysets: BTreeSet<CopysetId>,
    /// The chunkservers whose replicas or shards they would lack.
    missing: BTreeSet<ChunkserverId>,
}

impl Endangered {
    /// Those without a quorum. A member that is only down counts, because it may come back.
    pub(super) fn quorums(lost: &[ChunkserverId], state: &MetaState, topology: &Topology) -> Self {
        let is_gone = |id| state.chunkserver(id).is_none_or(|server| server.gone);
        let is_new_loss = |id| lost.contains(&id) && !is_gone(id);
        let is_missing = |id| lost.contains(&id) || is_gone(id);

        let mut ended = Self { copysets: BTreeSet::new(), missing: BTreeSet::new() };
        for (id, row) in state.copysets() {
            let has_data = |replica: &ReplicaId| !topology.has_lost(id, *replica);
            let servers =
                || row.replicas.iter().copied().filter(has_data).map(|it| it.chunkserver());
            let left = servers().filter(|server| !is_missing(*server)).count();
            if servers().any(is_new_loss) && !is_majority(left, row.replicas.len()) {
                ended.copysets.insert(id);
                ended.missing.extend(servers().filter(|server| is_missing(*server)));
            }
        }
        ended
    }

    /// Those whose stripes could not be read. Likewise, a shard that is only down counts.
    pub(super) fn stripes(
        lost: &[ChunkserverId],
        state: &MetaState,
        topology: &Topology,
        now: Instant,
    ) -> Self {
        let mut ended = Self { copysets: BTreeSet::new(), missing: BTreeSet::new() };
        for (id, row) in lost.iter().flat_map(|id| state.shards_of(*id)) {
            let state_of = |shard| topology.shard_state(state, id, shard, now);
            let is_lost = |shard| state_of(shard) == ShardState::Lost;
            let leaves = |shard: ShardId| lost.contains(&shard.chunkserver);
            let may_lack = |shard| leaves(shard) || state_of(shard) == ShardState::Incomplete;
            if topology.may_have_stripes(id, row, now)
                && row.shards.table.iter().any(|shard| leaves(shard) && !is_lost(shard))
                && !row.shards.table.can_spare(may_lack, is_lost)
            {
                let missing = row.shards.table.iter().filter(|it| leaves(*it) || is_lost(*it));
                let missing =
                    missing.filter(|it| leaves(*it) || !topology.is_up(it.chunkserver, now));
                ended.copysets.insert(id);
                ended.missing.extend(missing.map(|shard| shard.chunkserver));
            }
        }
        ended
    }

    /// # Errors
    /// `Precondition` if a volume has data in one of the copysets.
    pub(super) fn ensure_unused(&self, state: &MetaState, lack: &str) -> Result<(), Refusal> {
        if self.copysets.is_empty() {
            return Ok(());
        }
        let Some(volumes) = volumes_in(state, &self.copysets) else { return Ok(()) };

        let ids = String::from_iter(self.missing.iter().map(|id| format!(" {id}")));
        Err(Refusal::precondition(format!(
            "{} copysets would have {lack}, and are then not rebuilt; bring a disk back, or see \
             what is lost without them with spline cluster salvage{ids}, or add --force: \
             volumes={volumes}",
            self.copysets.len()
        )))
    }
}
