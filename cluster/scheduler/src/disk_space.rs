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

        for holding in Holding::all_on(state, id) {
            let copyset = holding.copyset;
            let deletions = set_of(state.deletions_in(copyset));
            let mut staying = holding.bytes(topology);
            for (volume, bytes) in holding.volumes(topology) {
                if state.in_trash(volume).is_some() {
                    holders.trash = holders.trash.saturating_add(bytes);
                } else if !deletions.contains(&volume) {
                    let sum = volumes.entry(volume).or_default();
                    *sum = sum.saturating_add(bytes);
                    continue;
                }
                staying = staying.saturating_sub(bytes);
            }
            // What only snapshots hold is seldom coded.
            let snapshots = if holding.is_shard { 0 } else { topology.snapshot_bytes_of(copyset) };
            let snapshots = snapshots.min(staying);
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

/// What the members and shards on a disk take once they have caught up.
pub fn replica_bytes(state: &MetaState, topology: &Topology, id: ChunkserverId) -> u64 {
    Holding::all_on(state, id).map(|it| it.bytes(topology)).fold(0, u64::saturating_add)
}

/// What unfinished transfers have brought to a disk.
pub fn transfer_bytes(topology: &Topology, id: ChunkserverId) -> u64 {
    topology.held(id).map(|(_, held)| held.transfer.held).fold(0, u64::saturating_add)
}

/// A member or a shard of a copyset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Holding {
    pub(crate) copyset: CopysetId,
    is_shard: bool,
}

impl Holding {
    pub(crate) fn all_on(state: &MetaState, id: ChunkserverId) -> impl Iterator<Item = Self> {
        let members = (state.copysets_of(id))
            .filter(move |(_, row)| row.replicas.iter().any(|it| it.chunkserver() == id))
            .map(|(copyset, _)| Self { copyset, is_shard: false });
        members.chain(state.shards_of(id).map(|(copyset, _)| Self { copyset, is_shard: true }))
    }

    fn bytes(self, topology: &Topology) -> u64 {
        match self.is_shard {
            true => topology.shard_bytes_of(self.copyset),
            false => topology.bytes_of(self.copyset),
        }
    }

    /// The bytes of each volume. With stripes, that is an estimate: leaders tell only the sums.
    pub(crate) fn volumes(self, topology: &Topology) -> Vec<(VolumeId, u64)> {
        let coded = topology.coded_in(self.copyset);
        let mut shares =
            if self.is_shard { coded } else { topology.volumes_in(self.copyset) }.to_vec();
        if coded.is_empty() {
            return shares;
        }

        for (volume, bytes) in shares.iter_mut().filter(|_| !self.is_shard) {
            let at = coded.binary_search_by_key(volume, |pair| pair.0);
            *bytes = bytes.saturating_sub(at.map_or(0, |at| coded[at].1));
        }
        let sum = shares.iter().map(|(_, bytes)| u128::from(*bytes)).sum::<u128>().max(1);
        for (_, bytes) in &mut shares {
            *bytes = (u128::from(*bytes) * u128::from(self.bytes(topology)) / sum) as u64;
        }
        shares
    }
}
