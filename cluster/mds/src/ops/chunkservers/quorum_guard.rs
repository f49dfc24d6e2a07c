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
            // Also one whose disk is down now.
            let incomplete = topology.coding(id).map_or(&[][..], |report| &report.incomplete);
            let may_lack = |shard| leaves(shard) || incomplete.contains(&shard);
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::CodedCopyset;
    use spline_scheduler::topology::Heartbeat;
    use spline_types::coding::CodingReport;
    use std::time::Duration;

    /// Whether a copyset with shards on chunkservers 1 to 6 needs the last, which is down.
    fn needs_sixth(incomplete: &[u32], also_down: &[u32], stripes: u64) -> bool {
        needs_sixth_after(incomplete, also_down, stripes, false)
    }

    fn needs_sixth_after(
        incomplete: &[u32],
        also_down: &[u32],
        stripes: u64,
        is_behind: bool,
    ) -> bool {
        let CodedCopyset { state, copyset, table } = CodedCopyset::new();
        let id = ChunkserverId::new;
        let shard = |number| ShardId { chunkserver: id(number), number: 1 };

        let (start, down_after) = (Instant::now(), Duration::from_secs(5));
        let (mut topology, now) = (Topology::new(down_after, start), start + 2 * down_after);
        let incomplete = Vec::from_iter(incomplete.iter().copied().map(shard));
        for up in (2..=5).filter(|it| !also_down.contains(it)) {
            topology.report(id(up), Heartbeat::default(), now);
        }

        // The second leader knows only the shards that are up.
        let is_up = |it: &&ShardId| topology.is_up(it.chunkserver, now);
        let seen = Vec::from_iter(incomplete.iter().filter(is_up).copied());
        let silent = Vec::from_iter(table.iter().filter(|it| !is_up(&it)));
        for (term, incomplete, unlisted) in [(1, incomplete, Vec::new()), (2, seen, silent)] {
            let coding =
                Some(CodingReport { table, stripes, incomplete, unlisted, ..Default::default() });
            let leads = CodedCopyset::leader_report(term, coding, is_behind);
            topology.report(id(1), Heartbeat { replicas: vec![leads], ..Default::default() }, now);
        }

        Endangered::stripes(&[id(6)], &state, &topology, now).copysets.contains(&copyset)
    }

    #[test]
    fn a_disk_is_given_up_only_if_four_whole_shards_stay() {
        assert!(!needs_sixth(&[], &[], 1));
        assert!(!needs_sixth(&[5], &[], 1));
        assert!(needs_sixth(&[4, 5], &[], 1));
        assert!(!needs_sixth(&[5, 6], &[], 1), "its own shard counts once");
        assert!(!needs_sixth(&[5], &[4], 1), "a whole shard that is down may come back");
        assert!(needs_sixth(&[4, 5], &[4], 1), "an incomplete one comes back incomplete");
        assert!(!needs_sixth(&[4, 5], &[], 0), "there is nothing to lose");
    }

    #[test]
    fn a_leader_that_replays_its_log_does_not_show_that_there_are_no_stripes() {
        assert!(needs_sixth_after(&[4, 5], &[], 0, true));
    }
}
