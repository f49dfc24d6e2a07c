//! Chooses what leaves the trash before its time. Pure.
//!
//! A disk refuses writes when it is full, whatever room its pool has elsewhere. So the rule is
//! about disks: while one is more than [`PURGE_PERCENT`] full, the volume with data there that was
//! deleted first is purged. Data that is on its way out does not count, so no more is purged than
//! is needed, however long the space takes to come back.

use crate::scheduler::topology::Topology;
use crate::state::MetaState;
use spline_types::limits::CHUNK_BYTES;
use spline_types::{ChunkserverId, VolumeId};
use std::collections::BTreeMap;
use std::time::Instant;

/// How full a disk may be while the trash has data there.
pub(crate) const PURGE_PERCENT: u64 = 90;

/// The volumes to purge now, the oldest first.
pub(crate) fn victims(state: &MetaState, topology: &Topology, now: Instant) -> Vec<VolumeId> {
    let mut excess = BTreeMap::<ChunkserverId, u64>::new();
    // By the time of deletion, what each volume has on each of those disks.
    let mut candidates = BTreeMap::<(u64, VolumeId), BTreeMap<ChunkserverId, u64>>::new();

    for id in state.chunkservers().map(|it| it.id).filter(|id| topology.is_up(*id, now)) {
        let Some(report) = topology.last_report(id) else { continue };
        // A small disk is full earlier, when it has no room for another chunk.
        let limit = (report.capacity / 100 * PURGE_PERCENT)
            .min(report.capacity.saturating_sub(CHUNK_BYTES.into()));
        if report.used <= limit {
            continue;
        }

        let mut staying = 0u64;
        let held = state.copysets_of(id).filter(|(_, row)| row.servers().contains(&id));
        for (volume, bytes) in held.flat_map(|(copyset, _)| topology.volumes_in(copyset)) {
            staying = staying.saturating_add(if is_leaving(state, *volume) { 0 } else { *bytes });
            if let Some((_, trashed)) = state.in_trash(*volume) {
                let there = candidates.entry((trashed.deleted_ms, *volume)).or_default();
                there.insert(id, bytes.saturating_add(there.get(&id).copied().unwrap_or(0)));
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

/// Whether a volume is deleted, and copysets may yet free some of its data.
fn is_leaving(state: &MetaState, id: VolumeId) -> bool {
    let snapshots = state.snapshots();
    state.owner(id).is_none_or(|volume| {
        volume.lineage.deleted
            && (!snapshots.pending_orders(id).is_empty() || snapshots.has_loose(id))
    })
}
