//! How much a volume may still take of its pool and of its tenant's limit. Pure.
//!
//! One disk that is full refuses writes in all its copysets, and a volume has data in many. So a
//! pool has as much room as it can take until its fullest disk reaches the limit, if all disks fill
//! in proportion to their capacities. That is an estimate: chunkservers judge each write. The work
//! grows with the disks, not with the copysets or volumes.

use crate::copyset_members::usable_weight;
use crate::settings::Settings;
use crate::topology::Topology;
use spline_metadata::MetaState;
use spline_metadata::record::Chunkserver;
use spline_types::limits::CHUNK_PART_BYTES;
use spline_types::ordered::set_of;
use spline_types::space::Fill;
use spline_types::{PoolId, TenantId, VolumeId};
use std::time::Instant;

/// What may still be taken, in bytes of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// By guests.
    pub guests: u64,
    /// By work in the background.
    pub background: u64,
    /// Work in the background must pause, and garbage must go.
    pub is_nearly_full: bool,
    /// What holds space only for a while must give way.
    pub is_critical: bool,
    /// The disks have reported. Until then the other fields tell only what is known.
    pub is_known: bool,
}

/// A disk that is up, and has replicas of the pool.
struct Disk<'a> {
    zone: &'a str,
    capacity: u64,
    fill: Fill,
}

impl Room {
    /// That of a tenant without a limit.
    pub const UNLIMITED: Self = Self {
        guests: u64::MAX,
        background: u64::MAX,
        is_nearly_full: false,
        is_critical: false,
        is_known: true,
    };

    /// That of a volume of this pool and tenant.
    pub fn of(
        state: &MetaState,
        topology: &Topology,
        settings: &Settings,
        pool: PoolId,
        tenant: TenantId,
        now: Instant,
    ) -> Self {
        Self::of_pool(state, topology, settings, pool, now)
            .within(Self::of_tenant(state, topology, tenant))
    }

    /// That of a pool, for any tenant.
    pub fn of_pool(
        state: &MetaState,
        topology: &Topology,
        settings: &Settings,
        pool: PoolId,
        now: Instant,
    ) -> Self {
        let (mut disks, mut is_awaited) = (Vec::new(), false);
        for row in state.chunkservers().filter(|row| serves(state, topology, pool, row, now)) {
            let capacity = topology.capacity(row.id);
            match topology.fill(row.id, now) {
                Some(fill) if capacity > 0 || topology.is_full(row.id) => {
                    disks.push(Disk { zone: &row.zone, capacity, fill });
                }
                _ => is_awaited |= topology.is_starting(now),
            }
        }

        let room = Self::of_disks(&disks, settings.replicas_of(state.pools().get(pool)) as usize);
        Self { is_known: room.is_known && !is_awaited, ..room }
    }

    /// That of a tenant, in any pool.
    pub fn of_tenant(state: &MetaState, topology: &Topology, tenant: TenantId) -> Self {
        let fill = state.tenants().get(tenant).and_then(|row| topology.fill_of_tenant(row));
        fill.map_or(Self::UNLIMITED, Self::of_fill)
    }

    /// What both allow.
    #[must_use]
    pub fn within(self, other: Self) -> Self {
        Self {
            guests: self.guests.min(other.guests),
            background: self.background.min(other.background),
            is_nearly_full: self.is_nearly_full || other.is_nearly_full,
            is_critical: self.is_critical || other.is_critical,
            is_known: self.is_known && other.is_known,
        }
    }

    fn of_fill(fill: Fill) -> Self {
        Self {
            guests: fill.room(),
            background: fill.background_room(),
            is_nearly_full: fill.is_nearly_full(),
            is_critical: fill.is_critical(),
            is_known: true,
        }
    }

    fn of_disks(disks: &[Disk], replicas: usize) -> Self {
        if disks.is_empty() {
            return Self { is_known: false, ..Self::UNLIMITED };
        }

        // With too few zones, each holds all data.
        let zones = || disks.iter().map(|disk| disk.zone);
        let replicas = replicas.min(set_of(zones()).len()).max(1);
        let parts = |disk: &Disk| (disk.capacity / u64::from(CHUNK_PART_BYTES)) as usize;
        let weights = Vec::from_iter(disks.iter().map(parts));
        let usable = (usable_weight(zones(), &weights, replicas) / replicas) as u128;

        let of_disk = |disk: &Disk| {
            // A disk gets at most one replica of each byte.
            let scaled = |bytes: u64| {
                let all = u128::from(bytes) * usable / parts(disk).max(1) as u128;
                u64::try_from(all).unwrap_or(u64::MAX).max(bytes)
            };
            let own = Self::of_fill(disk.fill);
            Self { guests: scaled(own.guests), background: scaled(own.background), ..own }
        };
        disks.iter().map(of_disk).fold(Self::UNLIMITED, Self::within)
    }
}

/// Whether a new leader has yet to hear how much a volume stores.
pub fn awaits_usage(
    state: &MetaState,
    topology: &Topology,
    volume: VolumeId,
    now: Instant,
) -> bool {
    let mut copysets = state.segments(volume).flat_map(|(_, segment)| segment.turns());
    topology.is_starting(now) && copysets.any(|copyset| !topology.knows_usage(*copyset))
}

/// Whether a disk has replicas of a pool. Those that are leaving a disk of another pool matter only
/// if it holds them up.
fn serves(
    state: &MetaState,
    topology: &Topology,
    pool: PoolId,
    row: &Chunkserver,
    now: Instant,
) -> bool {
    !row.gone
        && (state.pools().has(pool, row) || topology.is_nearly_full(row.id, now))
        && state
            .copysets_of(row.id)
            .chain(state.shards_of(row.id))
            .any(|(_, copyset)| copyset.pool == pool)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::Heartbeat;
    use spline_metadata::row_key::Key;
    use spline_types::{ChunkserverId, CopysetId};
    use std::time::Duration;

    const UNIT: u64 = 100 << 20;

    /// The room for guests and for the background on disks of these zones, capacities and uses.
    fn rooms(replicas: usize, all: &[(&str, u64, u64)]) -> [u64; 2] {
        let disks = all.iter().map(|&(zone, capacity, used)| Disk {
            zone,
            capacity: capacity * UNIT,
            fill: Fill::of_disk(used * UNIT, capacity * UNIT, 0),
        });
        let room = Room::of_disks(&Vec::from_iter(disks), replicas);
        [room.guests / UNIT, room.background / UNIT]
    }

    #[test]
    fn the_fullest_disk_decides() {
        assert_eq!(rooms(3, &[("a", 100, 60), ("b", 100, 60), ("c", 100, 60)]), [40, 30]);
        assert_eq!(rooms(1, &[("a", 100, 60), ("b", 100, 60), ("c", 100, 60)]), [120, 90]);
        assert_eq!(rooms(1, &[("a", 100, 95), ("b", 100, 0), ("c", 100, 0)]), [15, 0]);
        assert_eq!(rooms(3, &[("a", 100, 60), ("b", 100, 60), ("c", 1000, 60)]), [40, 30]);
    }

    #[test]
    fn a_disk_that_is_down_or_has_no_replica_takes_no_room() {
        let servers = (1..=3).map(|id| {
            let row = format!(
                r#"{{"id":{id},"store_uuid":"u","zone":"z{id}","gone":false,"registered_ms":1}}"#
            );
            (Key::Chunkserver(ChunkserverId::new(id)), row.into())
        });
        let row = r#"{"members":[1,2],"led":true,"term":1,"index":1}"#.to_owned();
        let copyset = (Key::Copyset(CopysetId::new(1)), row.into());
        let state = MetaState::from_rows(servers.chain([copyset])).expect("sound");

        let (start, down_after) = (Instant::now(), Duration::from_secs(5));
        let mut topology = Topology::new(down_after, start);
        let mut report = |id, used, now| {
            let report =
                Heartbeat { capacity: 100 * UNIT, used: used * UNIT, ..Default::default() };
            topology.report(ChunkserverId::new(id), report, now);
            Room::of_pool(&state, &topology, &Settings::default(), PoolId::DEFAULT, now)
        };

        assert!(!report(1, 50, start).is_known);
        let room = report(2, 100, start);
        assert_eq!((room.guests, room.is_critical, room.is_known), (0, true, true));

        report(3, 100, start + down_after);
        let room = report(1, 50, start + down_after);
        assert_eq!((room.guests, room.is_nearly_full, room.is_known), (50 * UNIT, false, true));
    }
}
