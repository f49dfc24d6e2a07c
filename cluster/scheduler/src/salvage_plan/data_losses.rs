//! Decides with which shards a copyset goes on after a salvage, and which volumes then have data
//! that cannot be read. Pure. Invariant: `healthy_is_readable`.
//!
//! The metadata's table of shards is only what a leader has last reported. A survivor may never
//! have seen it, so its own inventory decides. Without one, the verdicts assume the worst.

use super::{Plan, Planner};
use crate::topology::ShardState;
use spline_metadata::record::Copyset;
use spline_metadata::record::salvage::{Start, Verdict};
use spline_metadata::refusal::Refusal;
use spline_types::coding::{DATA_FRAGMENTS, SHARDS, ShardChange, ShardId, ShardInventory};
use spline_types::{ChunkserverId, CopysetId, Level, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// The copysets in which a salvage changes shards, or leaves data that cannot be read.
pub type DataLosses = BTreeMap<CopysetId, DataLoss>;

/// What becomes of the data of one copyset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataLoss {
    /// The order to go on with other shards than the log of the copyset or its row names.
    pub adoption: Option<ShardChange>,
    /// The lost shards, if they are too many. Empty ones replace them.
    pub written_off: Vec<ShardId>,
    /// The volumes with data there that cannot be read.
    pub lost: BTreeSet<VolumeId>,
    /// The volumes that may have such data.
    pub doubted: BTreeSet<VolumeId>,
    /// Any volume may have such data.
    pub is_unknown: bool,
    /// A report is due that would tell more.
    pub awaits_report: bool,
}

impl DataLoss {
    /// `None` if all data of the volume in this copyset can be read.
    pub fn verdict(&self, volume: VolumeId) -> Option<Verdict> {
        if self.lost.contains(&volume) {
            Some(Verdict::Lost)
        } else {
            (self.is_unknown || self.doubted.contains(&volume)).then_some(Verdict::Unknown)
        }
    }
}

/// The state of the shards with which a copyset would go on.
#[derive(Default)]
struct Remains {
    lost: Vec<ShardId>,
    /// A shard on a disk that is down, and was not named.
    away: Option<ShardId>,
    /// The positions whose shards answer.
    serving: usize,
    /// Those, and the positions for which a shard may come back.
    possible: usize,
}

impl Planner<'_> {
    /// What the copysets lose, except for stripes that an earlier salvage has listed.
    ///
    /// # Errors
    /// `Precondition` if that depends on a chunkserver that is down and is not named, or if a shard
    /// could be used only at a newer level.
    pub fn data_losses(&self, plan: &Plan) -> Result<DataLosses, Refusal> {
        let mut all = DataLosses::new();
        for (id, row) in self.state.copysets() {
            let loss = match plan.get(&id).map(|planned| planned.restart.start) {
                // Its volumes lose all that they had there.
                Some(Start::Empty(_)) => continue,
                Some(Start::Survivor(replica)) => {
                    let mut loss = self.lost_stripes(id, row, Some(replica.chunkserver()))?;
                    self.add_damage(&mut loss, id, replica.chunkserver());
                    loss
                }
                None => self.lost_stripes(id, row, None)?,
            };
            if loss != DataLoss::default() {
                all.insert(id, loss);
            }
        }
        Ok(all)
    }

    /// Adds the bad blocks that are known. No other replica is left to repair those of a survivor.
    fn add_damage(&self, loss: &mut DataLoss, id: CopysetId, survivor: ChunkserverId) {
        let topology = self.topology;
        loss.is_unknown |=
            topology.has_unnamed_damage(survivor) || topology.has_unnamed_coded_damage(id);
        if let Some(damage) = topology.replica_damage(id, survivor) {
            loss.lost.extend(damage.volumes().iter().map(|it| it.volume));
            loss.is_unknown |= damage.has_more;
        }
        // Guests may have overwritten these since the last leader has reported them.
        if let Some(report) = topology.coding(id) {
            loss.doubted.extend(report.damage.volumes().iter().map(|it| it.volume));
        }
    }

    /// Without a `survivor`, the copyset has a quorum.
    fn lost_stripes(
        &self,
        id: CopysetId,
        row: &Copyset,
        survivor: Option<ChunkserverId>,
    ) -> Result<DataLoss, Refusal> {
        let Self { state, topology, now, .. } = *self;
        let reader = survivor.or(topology.leader(id, now).map(|leader| leader.chunkserver));
        let asked = topology.inventory_order(state, id, row, now);
        let inventory = reader.and_then(|reader| topology.inventory(id, reader));
        let inventory = inventory.filter(|inventory| Some(&inventory.listed) == asked.as_ref());
        let lacks_inventory = inventory.is_none() && asked.is_some();
        let awaits_report = lacks_inventory
            && reader.is_none_or(|reader| topology.newest_level(reader) >= Level::BLOCK_REPAIR);

        let shards = match inventory {
            Some(inventory) => inventory.best,
            None if topology.may_have_stripes(id, row, now) => row.shards.table.shards,
            None if lacks_inventory && survivor.is_some() => {
                return Ok(DataLoss { is_unknown: true, awaits_report, ..DataLoss::default() });
            }
            None => None,
        };
        let Some(shards) = shards else { return Ok(DataLoss::default()) };

        let remains = self.remains(id, row, shards, inventory);
        let lacks_fragments = remains.serving < DATA_FRAGMENTS
            || inventory.is_some_and(|it| !it.lost.is_empty() || !it.doubted.is_empty());
        if let Some(away) = remains.away
            && lacks_fragments
            && remains.possible >= DATA_FRAGMENTS
        {
            let is_named = |shard: ShardId| self.lost.contains(&shard.chunkserver);
            if survivor.is_none() && !row.shards.table.iter().any(is_named) {
                return Ok(DataLoss::default());
            }
            return Err(Refusal::precondition(format!(
                "coded data needs the shard on chunkserver {}, which does not run: start that \
                 chunkserver; name it too only if its data is lost: copyset={id}",
                away.chunkserver
            )));
        }

        let mut loss = match inventory {
            Some(inventory) => self.by_inventory(id, row, inventory, &remains)?,
            None => self.without_inventory(id, row, survivor.is_some(), &remains),
        };
        loss.awaits_report |= awaits_report;
        if remains.possible < DATA_FRAGMENTS {
            loss.written_off = remains.lost;
        }

        // With a quorum, there is only something to do about shards that are too few.
        let is_listed = loss.written_off.is_empty() || loss.written_off == row.shards.written_off;
        if survivor.is_none() && loss.adoption.is_none() && is_listed {
            return Ok(DataLoss::default());
        }
        Ok(loss)
    }

    fn remains(
        &self,
        id: CopysetId,
        row: &Copyset,
        shards: [ShardId; SHARDS],
        inventory: Option<&ShardInventory>,
    ) -> Remains {
        let state_of = |shard: ShardId| {
            let state = self.topology.shard_state(self.state, id, shard, self.now);
            let is_deleted =
                state.serves() && inventory.is_some_and(|it| !it.listed.contains(&shard));
            let is_lost = is_deleted || self.lost.contains(&shard.chunkserver);
            if is_lost { ShardState::Lost } else { state }
        };
        let tables = [inventory.map(|it| it.table).unwrap_or_default(), row.shards.table];

        let mut remains = Remains::default();
        for (position, shard) in shards.into_iter().enumerate() {
            let mut holders = tables.iter().filter_map(|table| table.iter().nth(position));
            let away = holders.find(|holder| state_of(*holder) == ShardState::Away);
            let state = state_of(shard);
            remains.away = remains.away.or(away);
            remains.serving += usize::from(state.serves());
            remains.possible += usize::from(state.serves() || away.is_some());
            if state == ShardState::Lost {
                remains.lost.push(shard);
            }
        }
        remains
    }

    fn by_inventory(
        &self,
        id: CopysetId,
        row: &Copyset,
        inventory: &ShardInventory,
        remains: &Remains,
    ) -> Result<DataLoss, Refusal> {
        let mut loss = DataLoss::default();
        loss.lost.extend(&inventory.lost);
        loss.doubted.extend(&inventory.doubted);

        let needs_others = inventory.best != inventory.table.shards;
        if self.state.level() >= Level::BLOCK_REPAIR {
            if needs_others || inventory.best != row.shards.table.shards {
                let numbers = inventory.listed.iter().map(|shard| shard.number);
                let versions = [row.shards.next_table().version, inventory.table.version];
                let version = numbers.chain(versions).max().unwrap_or(0).saturating_add(1);
                loss.adoption = Some(ShardChange {
                    version,
                    adopted: inventory.best,
                    ..ShardChange::default()
                });
            }
        } else if needs_others && remains.serving >= DATA_FRAGMENTS {
            let own = inventory.table.iter().filter(|shard| inventory.listed.contains(shard));
            if own.count() < DATA_FRAGMENTS {
                return Err(Refusal::precondition(format!(
                    "coded data needs a shard that its last replica does not know, and only a \
                     newer level of the cluster can use that: when all remaining servers and \
                     gateways run this build, run spline cluster upgrade, then try again: \
                     copyset={id} level={} needed={}",
                    self.state.level(),
                    Level::BLOCK_REPAIR
                )));
            }
            // The inventory is about other shards than those with which the copyset goes on.
            loss.is_unknown = true;
        }
        Ok(loss)
    }

    fn without_inventory(
        &self,
        id: CopysetId,
        row: &Copyset,
        is_restarted: bool,
        remains: &Remains,
    ) -> DataLoss {
        let mut loss = DataLoss::default();
        if remains.possible < DATA_FRAGMENTS {
            match self.topology.coded_volumes(id, self.now) {
                Some(volumes) => loss.lost.extend(volumes),
                None => {
                    loss.is_unknown = true;
                    loss.awaits_report = !is_restarted;
                }
            }
        } else if is_restarted {
            // Before this level, no fragment is deleted that the log of any member names.
            let keeps_named = self.state.level() < Level::BLOCK_REPAIR;
            let table = row.shards.table;
            let report = self.topology.coding(id);
            let is_settled = report.is_some_and(|it| it.is_settled && it.table == table);
            let is_whole = |shard: &ShardId| {
                let state = self.topology.shard_state(self.state, id, *shard, self.now);
                state == ShardState::Whole && !self.lost.contains(&shard.chunkserver)
            };
            let has_enough = table.iter().filter(is_whole).count() >= DATA_FRAGMENTS;
            loss.is_unknown = !(keeps_named && is_settled && has_enough);
        }
        loss
    }
}
