//! What reports say of shards and stripes.

use super::{Heartbeat, ReplicaReport, Topology};
use spline_metadata::MetaState;
use spline_metadata::record::Copyset;
use spline_types::coding::{CodingReport, HeldShard, SHARDS, ShardId};
use spline_types::{ChunkserverId, CopysetId, VolumeId};
use std::collections::HashMap;
use std::time::Instant;

/// Whether a shard serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardState {
    /// It has all its fragments.
    Whole,
    /// It lacks some, which its leader repairs.
    Incomplete,
    /// Its chunkserver is down, or its disk hangs.
    Away,
    /// Its data does not come back.
    Lost,
}

impl ShardState {
    /// Whether it answers reads.
    pub fn serves(self) -> bool {
        matches!(self, Self::Whole | Self::Incomplete)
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
}

impl ShardReports {
    /// Takes the shards out of a heartbeat.
    pub(super) fn take_held(&mut self, id: ChunkserverId, heartbeat: &mut Heartbeat) {
        let disk = self.disks.entry(id).or_default();
        disk.starts += u64::from(heartbeat.is_first);
        disk.held = std::mem::take(&mut heartbeat.shards);
        disk.held.sort_unstable();
    }

    /// Takes the shards out of a leader's report. What a new leader cannot know yet stays as its
    /// predecessor has told it.
    pub(super) fn take_coding(&mut self, leader: &mut ReplicaReport) {
        if let Some(kept) = self.copysets.get_mut(&leader.copyset).filter(|_| leader.is_behind) {
            // Its sweep does not wait for its count.
            let found = leader.coding.take().unwrap_or_default();
            kept.damaged_stripes = kept.damaged_stripes.max(found.damaged_stripes);
            kept.incomplete.retain(|shard| !found.incomplete.contains(shard));
            kept.incomplete.extend(found.incomplete);
            return;
        }

        let earlier = self.copysets.remove(&leader.copyset).unwrap_or_default();
        let Some(mut report) = leader.coding.take() else { return };
        if report.unlisted.len() == SHARDS {
            report.damaged_stripes = report.damaged_stripes.max(earlier.damaged_stripes);
        }
        for shard in earlier.incomplete {
            if report.unlisted.contains(&shard) && !report.incomplete.contains(&shard) {
                report.incomplete.push(shard);
            }
        }
        self.copysets.insert(leader.copyset, report);
    }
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
        } else {
            ShardState::Whole
        }
    }
}
