//! Chooses what leaves the trash before its time. Pure.
//!
//! A disk refuses writes when it is full, whatever room its pool has elsewhere. So the rule is
//! about disks: while one is full, or more than [`PURGE_PERCENT`] full, the volume with data there
//! that was deleted first is purged. Data that is on its way out does not count, so no more is
//! purged than is needed, however long the space takes to come back.

use crate::scheduler::topology::Topology;
use crate::state::MetaState;
use spline_types::limits::CHUNK_BYTES;
use spline_types::{ChunkserverId, CopysetId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// How full a disk may be while the trash has data there.
pub(crate) const PURGE_PERCENT: u64 = 90;

/// The volumes to purge now, the oldest first.
pub(crate) fn victims(state: &MetaState, topology: &Topology, now: Instant) -> Vec<VolumeId> {
    let mut excess = BTreeMap::<ChunkserverId, u64>::new();
    // By the time of deletion, what each volume has on each of those disks.
    let mut candidates = BTreeMap::<(u64, VolumeId), BTreeMap<ChunkserverId, u64>>::new();

    let stored = state.trash().filter(|(volume, _)| topology.bytes_of_volume(volume.id) > 0);
    let pools = BTreeSet::from_iter(stored.map(|(volume, _)| volume.attributes.pool));
    let mut contents = BTreeMap::new();

    for id in state.chunkservers().map(|it| it.id).filter(|id| topology.is_up(*id, now)) {
        let Some(report) = topology.last_report(id) else { continue };
        let mut limit = report.capacity / 100 * PURGE_PERCENT;
        if report.full {
            // Its spare space may be more than the rest.
            limit = limit.min(report.used.saturating_sub(CHUNK_BYTES.into()));
        }
        let held = || state.copysets_of(id).filter(|(_, row)| row.servers().contains(&id));
        if report.used <= limit || !held().any(|(_, row)| pools.contains(&row.pool)) {
            continue;
        }

        let mut staying = 0u64;
        for (copyset, _) in held() {
            let content =
                contents.entry(copyset).or_insert_with(|| Content::of(copyset, state, topology));
            staying = staying.saturating_add(content.staying);
            for (key, bytes) in &content.trash {
                let there = candidates.entry(*key).or_default().entry(id).or_default();
                *there = there.saturating_add(*bytes);
            }
        }
        excess.insert(id, staying.saturating_sub(limit));
    }

    let mut victims = Vec::new();
    for ((_, volume), disks) in candidates {
        if disks.keys().any(|id| excess[id] > 0) {
            victims.push(volume);
            for (id, bytes) in &disks {
                excess.entry(*id).and_modify(|left| *left = left.saturating_sub(*bytes));
            }
        }
    }
    victims
}

/// What a copyset holds.
#[derive(Default)]
struct Content {
    /// Bytes that are not on their way out.
    staying: u64,
    /// The bytes of each volume in the trash, with the time of its deletion.
    trash: Vec<((u64, VolumeId), u64)>,
}

impl Content {
    fn of(copyset: CopysetId, state: &MetaState, topology: &Topology) -> Self {
        let mut content = Self::default();
        for (volume, bytes) in topology.volumes_in(copyset) {
            if !is_leaving(state, *volume) {
                content.staying = content.staying.saturating_add(*bytes);
            }
            if let Some((_, trashed)) = state.in_trash(*volume) {
                content.trash.push(((trashed.deleted_ms, *volume), *bytes));
            }
        }
        content
    }
}

/// Whether a volume is deleted, and copysets may yet free some of its data.
fn is_leaving(state: &MetaState, id: VolumeId) -> bool {
    let snapshots = state.snapshots();
    state.owner(id).is_none_or(|volume| {
        volume.lineage.deleted
            && (!snapshots.pending_orders(id).is_empty() || snapshots.has_loose(id))
    })
}
