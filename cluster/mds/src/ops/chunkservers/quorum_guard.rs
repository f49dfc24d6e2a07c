//! Refuses to give up chunkservers without which data would have no quorum.

use crate::ops::health::volumes_at_risk::volumes_in;
use spline_metadata::MetaState;
use spline_metadata::record::is_majority;
use spline_metadata::refusal::Refusal;
use spline_scheduler::topology::Topology;
use spline_types::{ChunkserverId, CopysetId, ReplicaId};
use std::collections::BTreeSet;

/// The copysets that have no quorum when the `lost` chunkservers are given up.
pub(super) struct EndedQuorums {
    copysets: BTreeSet<CopysetId>,
    /// The chunkservers whose replicas they would lack.
    missing: BTreeSet<ChunkserverId>,
}

impl EndedQuorums {
    /// A member that is only down counts, because it may come back.
    pub(super) fn by(lost: &[ChunkserverId], state: &MetaState, topology: &Topology) -> Self {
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

    /// # Errors
    /// `Precondition` if a volume has data in one of the copysets.
    pub(super) fn ensure_unused(&self, state: &MetaState) -> Result<(), Refusal> {
        if self.copysets.is_empty() {
            return Ok(());
        }
        let Some(volumes) = volumes_in(state, &self.copysets) else { return Ok(()) };

        let ids = String::from_iter(self.missing.iter().map(|id| format!(" {id}")));
        Err(Refusal::precondition(format!(
            "{} copysets would have no quorum, and are then not rebuilt; bring a disk back, or see \
             what is lost without them with spline cluster salvage{ids}, or add --force: \
             volumes={volumes}",
            self.copysets.len()
        )))
    }
}
