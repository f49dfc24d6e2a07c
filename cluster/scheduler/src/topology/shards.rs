//! What reports say of shards and stripes.

use super::{Heartbeat, ReplicaReport, Topology};
use spline_metadata::MetaState;
use spline_metadata::record::coding::Shards;
use spline_metadata::record::{Copyset, is_majority};
use spline_types::coding::{
    CodingReport, DATA_FRAGMENTS, HeldShard, SHARDS, ShardId, ShardInventory,
};
use spline_types::{ChunkserverId, CopysetId, ReplicaId, VolumeId};
use std::collections::HashMap;
use std::time::Instant;

/// Whether a shard serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardState {
    /// It has all its fragments.
    Whole,
    /// It lacks some, which its leader repairs.
    Incomplete,
    /// No leader has told this server which fragments it has.
    Unlisted,
    /// Its chunkserver is down, or its disk hangs.
    Away,
    /// Its data does not come back.
    Lost,
}

impl ShardState {
    /// Whether it answers reads.
    pub fn serves(self) -> bool {
        matches!(self, Self::Whole | Self::Incomplete | Self::Unlisted)
    }
}

#[derive(Debug, Default)]
pub(super) struct ShardReports {
    /// Of the last leader of each copyset.
    copysets: HashMap<CopysetId, CodingReport>,
    disks: HashMap<ChunkserverId, DiskShards>,
}

#[derive(Debug, Default)]
struct DiskShards {
    /// Sorted.
    held: Vec<HeldShard>,
    starts: u64,
    /// Of its replicas.
    inventories: HashMap<CopysetId, ShardInventory>,
}

impl ShardReports {
    /// Takes the shards out of a heartbeat.
    pub(super) fn take_held(&mut self, id: ChunkserverId, heartbeat: &mut Heartbeat) {
        let disk = self.disks.entry(id).or_default();
        disk.starts += u64::from(heartbeat.is_first);
        disk.held = std::mem::take(&mut heartbeat.shards);
        disk.held.sort_unstable();
    }

    /// Takes the inventories out of a heartbeat.
    pub(super) fn take_inventories(&mut self, id: ChunkserverId, heartbeat: &mut Heartbeat) {
        let told =
            heartbeat.replicas.iter_mut().filter_map(|it| Some((it.copyset, it.inventory.take()?)));
        self.disks.entry(id).or_default().inventories = told.collect();
    }

    /// Takes the shards out of a leader's report. What a new leader cannot know yet stays as its
    /// predecessor has told it.
    pub(super) fn take_coding(&mut self, leader: &mut ReplicaReport) {
        if let Some(kept) = self.copysets.get_mut(&leader.copyset).filter(|_| leader.is_behind) {
            // Its sweep does not wait for its count.
            let found = leader.coding.take().unwrap_or_default();
            kept.damaged_stripes = kept.damaged_stripes.max(found.damaged_stripes);
            kept.damage.merge(&found.damage);
            kept.incomplete.retain(|shard| !found.incomplete.contains(shard));
            kept.incomplete.extend(found.incomplete);
            return;
        }

        let earlier = self.copysets.remove(&leader.copyset).unwrap_or_default();
        let Some(mut report) = leader.coding.take() else { return };
        if report.unlisted.len() == SHARDS {
            report.damaged_stripes = report.damaged_stripes.max(earlier.damaged_stripes);
            report.damage.merge(&earlier.damage);
        }
        for &shard in &earlier.incomplete {
            if report.unlisted.contains(&shard) && !report.incomplete.contains(&shard) {
                report.incomplete.push(shard);
            }
        }
        report.unlisted.retain(|shard| !has_listed(&earlier, *shard));
        self.copysets.insert(leader.copyset, report);
    }
}

/// Whether a report tells if a shard is complete.
fn has_listed(report: &CodingReport, shard: ShardId) -> bool {
    report.table.iter().any(|named| named == shard) && !report.unlisted.contains(&shard)
}

impl Topology {
    /// What the last leader of a copyset has said of its shards, if it has ever had any.
    pub fn coding(&self, copyset: CopysetId) -> Option<&CodingReport> {
        self.shards.copysets.get(&copyset)
    }

    /// That report, if its leader is up and has counted all stripes.
    fn current_coding(&self, copyset: CopysetId, now: Instant) -> Option<&CodingReport> {
        self.leader(copyset, now).filter(|leader| !leader.is_behind).and(self.coding(copyset))
    }

    /// Whether a copyset has stripes, or is not known to have none.
    pub fn may_have_stripes(&self, copyset: CopysetId, row: &Copyset, now: Instant) -> bool {
        let report = self.current_coding(copyset, now);
        row.shards.table.shards.is_some() && report.is_none_or(|report| report.stripes > 0)
    }

    /// What a shard of a copyset takes on its disk.
    pub fn shard_bytes_of(&self, copyset: CopysetId) -> u64 {
        self.coding(copyset).map_or(0, |report| report.shard_bytes)
    }

    /// The coded bytes of each volume in a copyset.
    pub fn coded_in(&self, copyset: CopysetId) -> &[(VolumeId, u64)] {
        self.usage.coded_pairs(copyset)
    }

    /// The volumes with coded data in a copyset; `None` unless its present leader has told them.
    pub fn coded_volumes(&self, copyset: CopysetId, now: Instant) -> Option<Vec<VolumeId>> {
        let is_known = self.current_coding(copyset, now).is_some() && self.knows_usage(copyset);
        is_known.then(|| self.coded_in(copyset).iter().map(|(volume, _)| *volume).collect())
    }

    /// The coded bytes of a volume, with those of its snapshots.
    pub fn coded_of_volume(&self, volume: VolumeId) -> u64 {
        self.usage.coded_of_volume(volume)
    }

    /// The shards in the last report of a chunkserver.
    pub fn held_shards(&self, id: ChunkserverId) -> &[HeldShard] {
        self.shards.disks.get(&id).map_or(&[], |disk| &disk.held)
    }

    /// The shards of a copyset on running disks, sorted, if its replicas should take an inventory
    /// of them. That is so while it has no quorum, and while it has too few shards but disks have
    /// others.
    pub fn inventory_order(
        &self,
        state: &MetaState,
        copyset: CopysetId,
        row: &Copyset,
        now: Instant,
    ) -> Option<Vec<ShardId>> {
        // Only restored metadata may not know that a copyset has had shards.
        let has_had_shards = row.shards != Shards::default();
        if !has_had_shards && state.history() == 0 {
            return None;
        }

        let is_unheard = |id| {
            self.is_starting(now)
                && self.last_report(id).is_none()
                && state.chunkserver(id).is_some_and(|server| !server.gone)
        };
        let is_running = |id| {
            self.can_store(id, now) && state.chunkserver(id).is_some_and(|server| !server.gone)
        };
        let may_run = |replica: &&ReplicaId| {
            let id = replica.chunkserver();
            is_unheard(id) || (is_running(id) && !self.is_absent(copyset, **replica))
        };
        let has_majority = |voters: &Vec<ReplicaId>| {
            is_majority(voters.iter().filter(may_run).count(), voters.len())
        };
        let has_quorum = row.voter_sets().iter().all(has_majority);
        let may_serve = |shard: &ShardId| {
            is_unheard(shard.chunkserver) || self.shard_state(state, copyset, *shard, now).serves()
        };
        let has_enough = row.shards.table.shards.is_none()
            || row.shards.table.iter().filter(may_serve).count() >= DATA_FRAGMENTS;
        if has_quorum && has_enough {
            return None;
        }

        let mut held = Vec::new();
        for chunkserver in state.chunkservers().map(|server| server.id).filter(|id| is_running(*id))
        {
            let all = self.held_shards(chunkserver);
            let from = all.partition_point(|it| it.copyset < copyset);
            let own = all[from..].iter().take_while(|it| it.copyset == copyset);
            held.extend(own.map(|it| ShardId { chunkserver, number: it.number }));
        }
        held.retain(|shard| self.shard_state(state, copyset, *shard, now).serves());
        held.sort_unstable();

        let has_others = held.iter().any(|shard| row.shards.table.iter().all(|it| it != *shard));
        (has_others || (!has_quorum && has_had_shards)).then_some(held)
    }

    /// The inventory in the last report of a replica.
    pub fn inventory(&self, copyset: CopysetId, id: ChunkserverId) -> Option<&ShardInventory> {
        self.shards.disks.get(&id)?.inventories.get(&copyset)
    }

    /// Whether a copyset has coded blocks that cannot be read, of volumes that its report does not
    /// name.
    pub fn has_unnamed_coded_damage(&self, copyset: CopysetId) -> bool {
        self.coding(copyset).is_some_and(|report| {
            report.damage.has_more || (report.damaged_stripes > 0 && report.damage.is_empty())
        })
    }

    /// Whether a shard is known to have all its fragments, even if its disk is down now.
    pub fn is_complete(&self, copyset: CopysetId, shard: ShardId) -> bool {
        self.coding(copyset)
            .is_some_and(|report| has_listed(report, shard) && !report.incomplete.contains(&shard))
    }

    /// How often a chunkserver has started, as far as this server has seen.
    pub fn starts(&self, id: ChunkserverId) -> u64 {
        self.shards.disks.get(&id).map_or(0, |disk| disk.starts)
    }

    /// Whether a chunkserver has reported that its shard is gone, or a part of it.
    pub fn has_lost_shard(&self, copyset: CopysetId, shard: ShardId) -> bool {
        let lost = HeldShard { copyset, number: shard.number, is_lost: true };
        self.held_shards(shard.chunkserver).binary_search(&lost).is_ok()
    }

    /// Judges a shard of a copyset.
    pub fn shard_state(
        &self,
        state: &MetaState,
        copyset: CopysetId,
        shard: ShardId,
        now: Instant,
    ) -> ShardState {
        let is_written_off = |row: &Copyset| row.shards.written_off.contains(&shard);
        if state.chunkserver(shard.chunkserver).is_none_or(|server| server.gone)
            || self.has_lost_shard(copyset, shard)
            || state.copyset(copyset).is_some_and(is_written_off)
        {
            ShardState::Lost
        } else if !self.can_store(shard.chunkserver, now) {
            ShardState::Away
        } else if self.coding(copyset).is_some_and(|it| it.incomplete.contains(&shard)) {
            ShardState::Incomplete
        } else if self.is_complete(copyset, shard) {
            ShardState::Whole
        } else {
            ShardState::Unlisted
        }
    }
}
