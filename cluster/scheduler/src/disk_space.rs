//! What holds the space of one disk. Pure.
//!
//! Called for the warnings about a disk, and by [`crate::pool_space`].

use crate::topology::Topology;
use spline_metadata::MetaState;
use spline_types::ordered::set_of;
use spline_types::{ChunkserverId, CopysetId, VolumeId, VolumeName};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// So many volumes are named as the largest.
pub const LARGEST_MAX: usize = 3;

/// What a disk uses, by kind, in bytes.
#[derive(Clone, Debug, Default)]
pub struct Holders {
    /// What volumes hold.
    pub data: u64,
    /// What only snapshots hold, outside of the trash.
    pub snapshots: u64,
    /// What volumes in the trash hold.
    pub trash: u64,
    /// What nothing needs: deleted volumes, removed replicas, and old data of stale replicas.
    pub garbage: u64,
    /// What unfinished transfers have brought.
    pub transfers: u64,
    /// One of its volumes has a snapshot that an operator can delete.
    pub has_listed_snapshots: bool,
    /// The volumes that hold most, with their snapshots.
    pub largest: Vec<Holder>,
}

/// A volume, and what it holds.
#[derive(Clone, Debug)]
pub struct Holder {
    /// Its name.
    pub name: VolumeName,
    /// Its bytes.
    pub bytes: u64,
}

impl Holders {
    /// Reads the usage of each volume on the disk, so it is for the few disks that need explaining.
    pub fn of_disk(state: &MetaState, topology: &Topology, id: ChunkserverId) -> Self {
        let mut holders = Self { transfers: transfer_bytes(topology, id), ..Self::default() };
        let mut volumes = BTreeMap::<VolumeId, u64>::new();

        for copyset in memberships(state, id) {
            let deletions = set_of(state.deletions_in(copyset));
            let mut staying = topology.bytes_of(copyset);
            for (volume, bytes) in topology.volumes_in(copyset).iter().copied() {
                if state.in_trash(volume).is_some() {
                    holders.trash = holders.trash.saturating_add(bytes);
                } else if !deletions.contains(&volume) {
                    let sum = volumes.entry(volume).or_default();
                    *sum = sum.saturating_add(bytes);
                    continue;
                }
                staying = staying.saturating_sub(bytes);
            }
            let snapshots = topology.snapshot_bytes_of(copyset).min(staying);
            holders.snapshots = holders.snapshots.saturating_add(snapshots);
            holders.data = holders.data.saturating_add(staying - snapshots);
        }

        // Replicas that are behind may have less than their leaders report.
        let mut rest = topology.last_report(id).map_or(0, |report| report.used);
        for part in
            [&mut holders.transfers, &mut holders.data, &mut holders.snapshots, &mut holders.trash]
        {
            *part = rest.min(*part);
            rest -= *part;
        }

        let has_listed = |volume: &VolumeId| state.snapshots().listed_of(*volume).next().is_some();
        Self {
            garbage: rest,
            has_listed_snapshots: holders.snapshots > 0 && volumes.keys().any(has_listed),
            largest: largest(state, volumes),
            ..holders
        }
    }
}

/// Those of these volumes that hold most, except deleted ones.
pub fn largest(
    state: &MetaState,
    volumes: impl IntoIterator<Item = (VolumeId, u64)>,
) -> Vec<Holder> {
    let mut volumes = Vec::from_iter(volumes.into_iter().filter(|(_, bytes)| *bytes > 0));
    volumes.sort_by_key(|(_, bytes)| Reverse(*bytes));
    let named = volumes
        .into_iter()
        .filter_map(|(id, bytes)| Some(Holder { name: state.volume(id)?.name.clone(), bytes }));
    named.take(LARGEST_MAX).collect()
}

/// What the members on a disk take once they have caught up.
pub fn replica_bytes(state: &MetaState, topology: &Topology, id: ChunkserverId) -> u64 {
    memberships(state, id).map(|copyset| topology.bytes_of(copyset)).fold(0, u64::saturating_add)
}

/// What unfinished transfers have brought to a disk.
pub fn transfer_bytes(topology: &Topology, id: ChunkserverId) -> u64 {
    topology.held(id).map(|(_, held)| held.transfer.held).fold(0, u64::saturating_add)
}

fn memberships(state: &MetaState, id: ChunkserverId) -> impl Iterator<Item = CopysetId> {
    let all = state.copysets_of(id);
    all.filter(move |(_, row)| row.replicas.iter().any(|replica| replica.chunkserver() == id))
        .map(|(copyset, _)| copyset)
}
