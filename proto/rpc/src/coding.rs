//! What heartbeats say about erasure coding and damage, to and from its messages.

use crate::mds as pb;
use spline_types::coding::{
    CodingOrder, CodingOrders, CodingReport, HeldShard, SHARDS, ShardAssignment, ShardChange,
    ShardId, ShardInventory, ShardTable,
};
use spline_types::damage::{Damage, Unreadable};
use spline_types::{ChunkserverId, CopysetId, VolumeId};
use std::time::Duration;

fn list<A, B: From<A>>(all: impl IntoIterator<Item = A>) -> Vec<B> {
    all.into_iter().map(B::from).collect()
}

fn six(told: Vec<pb::ShardId>) -> Option<[ShardId; SHARDS]> {
    list::<_, ShardId>(told).try_into().ok()
}

impl From<ShardId> for pb::ShardId {
    fn from(ShardId { chunkserver, number }: ShardId) -> Self {
        Self { chunkserver: chunkserver.get(), number }
    }
}

impl From<pb::ShardId> for ShardId {
    fn from(pb::ShardId { chunkserver, number }: pb::ShardId) -> Self {
        Self { chunkserver: ChunkserverId::new(chunkserver), number }
    }
}

impl From<HeldShard> for pb::HeldShard {
    fn from(HeldShard { copyset, number, is_lost }: HeldShard) -> Self {
        Self { copyset: copyset.get(), number, lost: is_lost }
    }
}

impl From<pb::HeldShard> for HeldShard {
    fn from(pb::HeldShard { copyset, number, lost }: pb::HeldShard) -> Self {
        Self { copyset: CopysetId::new(copyset), number, is_lost: lost }
    }
}

impl From<Damage> for pb::Damage {
    fn from(damage: Damage) -> Self {
        let unreadable = |it: &Unreadable| pb::Unreadable {
            volume_id: it.volume.get(),
            offset: it.offset,
            bytes: it.bytes,
            only_in_snapshots: it.only_in_snapshots,
        };
        let volumes = damage.volumes().iter().map(unreadable).collect();
        Self { volumes, has_more: damage.has_more }
    }
}

impl From<pb::Damage> for Damage {
    fn from(told: pb::Damage) -> Self {
        let unreadable = |it: pb::Unreadable| Unreadable {
            volume: VolumeId::new(it.volume_id),
            offset: it.offset,
            bytes: it.bytes,
            only_in_snapshots: it.only_in_snapshots,
        };
        let mut damage = Self::from_iter(told.volumes.into_iter().map(unreadable));
        damage.has_more |= told.has_more;
        damage
    }
}

impl From<ShardInventory> for pb::ShardInventory {
    fn from(inventory: ShardInventory) -> Self {
        Self {
            listed: list(inventory.listed),
            version: inventory.table.version,
            shards: list(inventory.table.iter()),
            best: list(inventory.best.into_iter().flatten()),
            lost_volumes: inventory.lost.into_iter().map(VolumeId::get).collect(),
            doubted_volumes: inventory.doubted.into_iter().map(VolumeId::get).collect(),
        }
    }
}

impl From<pb::ShardInventory> for ShardInventory {
    fn from(told: pb::ShardInventory) -> Self {
        Self {
            listed: list(told.listed),
            table: ShardTable { version: told.version, shards: six(told.shards) },
            best: six(told.best),
            lost: told.lost_volumes.into_iter().map(VolumeId::new).collect(),
            doubted: told.doubted_volumes.into_iter().map(VolumeId::new).collect(),
        }
    }
}

impl From<CodingReport> for pb::CodingReport {
    fn from(report: CodingReport) -> Self {
        Self {
            version: report.table.version,
            shards: list(report.table.iter()),
            settled: report.is_settled,
            stripes: report.stripes,
            replica_bytes: report.replica_bytes,
            shard_bytes: report.shard_bytes,
            incomplete: list(report.incomplete),
            damaged_stripes: report.damaged_stripes,
            trouble: report.trouble,
            unlisted: list(report.unlisted),
            damage: (!report.damage.is_empty()).then(|| report.damage.into()),
            waste_bytes: report.waste_bytes,
            held_back_bytes: report.held_back_bytes,
            held_back_by: report.held_back_by.into_iter().map(ChunkserverId::get).collect(),
        }
    }
}

impl From<pb::CodingReport> for CodingReport {
    fn from(told: pb::CodingReport) -> Self {
        Self {
            table: ShardTable { version: told.version, shards: six(told.shards) },
            is_settled: told.settled,
            stripes: told.stripes,
            replica_bytes: told.replica_bytes,
            shard_bytes: told.shard_bytes,
            incomplete: list(told.incomplete),
            damaged_stripes: told.damaged_stripes,
            trouble: told.trouble,
            unlisted: list(told.unlisted),
            damage: told.damage.map(Into::into).unwrap_or_default(),
            waste_bytes: told.waste_bytes,
            held_back_bytes: told.held_back_bytes,
            held_back_by: told.held_back_by.into_iter().map(ChunkserverId::new).collect(),
        }
    }
}

impl From<CodingOrders> for pb::CodingOrders {
    fn from(orders: CodingOrders) -> Self {
        let change = |it: ShardChange| pb::ShardChange {
            version: it.version,
            targets: it.targets.map(|id| id.map_or(0, ChunkserverId::get)).into(),
            removes_all: it.removes_all,
            adopted: list(it.adopted.into_iter().flatten()),
        };
        let order = |it: CodingOrder| pb::CodingOrder {
            copyset: it.copyset.get(),
            after_ms: it.after.map(|after| after.as_millis() as u64),
            short_of_space: it.is_short_of_space,
            paused: it.is_paused,
            lost: list(it.lost),
            starts: it.starts,
            change: it.change.map(change),
            given_up: it.given_up.into_iter().map(ChunkserverId::get).collect(),
            inventory: it.inventory.map(|shards| pb::ShardList { shards: list(shards) }),
        };
        let assignment = |it: ShardAssignment| pb::ShardAssignment {
            copyset: it.copyset.get(),
            number: it.number,
            joins: it.joins,
            members: it.members.into_iter().map(ChunkserverId::get).collect(),
        };

        Self {
            copysets: orders.copysets.into_iter().map(order).collect(),
            excluded_volumes: orders.excluded.into_iter().map(VolumeId::get).collect(),
            shards: orders.shards.into_iter().map(assignment).collect(),
            removed: list(orders.removed),
        }
    }
}

impl From<pb::CodingOrders> for CodingOrders {
    fn from(told: pb::CodingOrders) -> Self {
        let change = |it: pb::ShardChange| ShardChange {
            version: it.version,
            targets: std::array::from_fn(|position| {
                it.targets.get(position).copied().filter(|id| *id > 0).map(ChunkserverId::new)
            }),
            removes_all: it.removes_all,
            adopted: six(it.adopted),
        };
        let order = |it: pb::CodingOrder| CodingOrder {
            copyset: CopysetId::new(it.copyset),
            after: it.after_ms.map(Duration::from_millis),
            is_short_of_space: it.short_of_space,
            is_paused: it.paused,
            lost: list(it.lost),
            starts: it.starts,
            change: it.change.map(change),
            given_up: it.given_up.into_iter().map(ChunkserverId::new).collect(),
            inventory: it.inventory.map(|told| list(told.shards)),
        };
        let assignment = |it: pb::ShardAssignment| ShardAssignment {
            copyset: CopysetId::new(it.copyset),
            number: it.number,
            joins: it.joins,
            members: it.members.into_iter().map(ChunkserverId::new).collect(),
        };

        Self {
            copysets: told.copysets.into_iter().map(order).collect(),
            excluded: told.excluded_volumes.into_iter().map(VolumeId::new).collect(),
            shards: told.shards.into_iter().map(assignment).collect(),
            removed: list(told.removed),
        }
    }
}
