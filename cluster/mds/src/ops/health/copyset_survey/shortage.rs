//! Finds the missing replicas for which there is a disk but no room, and what must be freed.
//!
//! A part of [`super::Survey`]. It judges room as the scheduler does for a rebuild.

use super::{Health, Trouble};
use crate::ops::health::Scene;
use spline_metadata::record::Chunkserver;
use spline_scheduler::disk_space::replica_bytes;
use spline_types::space::Fill;
use spline_types::{ChunkserverId, CopysetId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The room that rebuilds lack.
#[derive(Debug, Default)]
pub(in crate::ops::health) struct Shortage {
    /// The copysets that can not be rebuilt for it.
    pub copysets: BTreeSet<CopysetId>,
    /// The bytes that each disk lacks for the replicas that it would take.
    pub disks: BTreeMap<ChunkserverId, u64>,
}

/// A disk that may take replicas.
struct Disk<'a> {
    row: &'a Chunkserver,
    /// What is left for further replicas.
    room: u64,
    /// By how much its own replicas exceed it.
    excess: u64,
}

impl Shortage {
    /// Gives each missing replica the disk with the most room, the largest replica first.
    pub(super) fn of(
        scene: &Scene,
        copysets: &[Health],
        hosts: &BTreeMap<ChunkserverId, &str>,
    ) -> Self {
        let mut shortage = Self::default();
        let is_short = |it: &&Health| it.state == "degraded" && it.living < it.wanted;
        let mut short = Vec::from_iter(copysets.iter().filter(is_short));
        if short.is_empty() {
            return shortage;
        }

        let mut disks = disks(scene);
        let is_changing = |id| scene.state.copyset(id).is_some_and(|row| row.change().is_some());
        short.sort_by_key(|it| (!is_changing(it.id), Reverse(scene.topology.bytes_of(it.id))));
        for health in short {
            if is_changing(health.id) {
                shortage.follow_change(scene, health.id, &mut disks);
            } else {
                shortage.place(scene, health, hosts, &mut disks);
            }
        }
        shortage
    }

    /// The bytes that are lacking on all disks.
    pub(in crate::ops::health) fn bytes(&self) -> u64 {
        self.disks.values().copied().fold(0, u64::saturating_add)
    }

    fn follow_change(
        &mut self,
        scene: &Scene,
        id: CopysetId,
        disks: &mut BTreeMap<ChunkserverId, Disk>,
    ) {
        let Some(row) = scene.state.copyset(id) else { return };
        for new in row.holders().skip(row.replicas.len()) {
            let Some(disk) = disks.get_mut(&new.chunkserver()) else { continue };
            let transfer = scene.topology.transfer(id, new, scene.now);
            if transfer.never_fits {
                let lacking = transfer.awaited.saturating_sub(disk.room);
                self.add(id, disk.row.id, lacking.max(1));
            }
            let coming = scene.topology.bytes_of(id).saturating_sub(transfer.held);
            disk.room = disk.room.saturating_sub(coming);
        }
    }

    fn place(
        &mut self,
        scene: &Scene,
        health: &Health,
        hosts: &BTreeMap<ChunkserverId, &str>,
        disks: &mut BTreeMap<ChunkserverId, Disk>,
    ) {
        let trouble = |id| health.troubles.iter().find(|it| it.0 == id).map(|it| it.1);
        let is_replaced_in_place =
            |id: ChunkserverId| matches!(trouble(id), Some(Trouble::Lost | Trouble::NoRoom));
        let too_small = (health.members.iter().copied())
            .filter(|id| is_replaced_in_place(*id))
            .filter_map(|id| disks.get(&id).map(|disk| (id, disk.excess)))
            .find(|(_, excess)| *excess > 0);

        // Nothing is rebuilt for a chunkserver in maintenance.
        let is_expected_back = |id: ChunkserverId| {
            trouble(id) != Some(Trouble::Gone) && !scene.maintained_for(id).is_zero()
        };
        let leaves = |id: ChunkserverId| {
            (trouble(id).is_some_and(Trouble::is_absence) && !is_expected_back(id))
                || too_small.is_some_and(|it| it.0 == id)
        };
        let staying = health.members.iter().filter(|id| !leaves(**id));
        let staying = Vec::from_iter(staying.filter_map(|id| scene.state.chunkserver(*id)));
        if staying.len() >= health.wanted {
            return;
        }

        let is_free = |row: &Chunkserver| {
            scene.state.pools().has(health.pool, row)
                && !health.members.contains(&row.id)
                && staying.iter().all(|member| member.zone != row.zone)
        };
        let is_apart = |id| staying.iter().all(|member| hosts.get(&member.id) != hosts.get(&id));
        let best = (disks.values_mut().filter(|disk| is_free(disk.row)))
            .max_by_key(|disk| (is_apart(disk.row.id), disk.room));

        let bytes = scene.topology.bytes_of(health.id);
        match (best, too_small) {
            (Some(disk), _) if disk.room >= bytes => disk.room -= bytes,
            (_, Some((id, excess))) => {
                self.copysets.insert(health.id);
                self.disks.insert(id, excess);
            }
            (Some(disk), None) => {
                self.add(health.id, disk.row.id, bytes - std::mem::take(&mut disk.room));
            }
            (None, None) => {}
        }
    }

    fn add(&mut self, copyset: CopysetId, disk: ChunkserverId, bytes: u64) {
        self.copysets.insert(copyset);
        let lacking = self.disks.entry(disk).or_default();
        *lacking = lacking.saturating_add(bytes);
    }
}

fn disks<'a>(scene: &Scene<'a>) -> BTreeMap<ChunkserverId, Disk<'a>> {
    let Scene { state, topology, now, .. } = *scene;
    let usable = state.chunkservers().filter(|row| !row.gone && !row.draining);
    let disk = |row: &'a Chunkserver| {
        let report = topology.last_report(row.id).filter(|_| topology.can_store(row.id, now))?;
        let fill = |used| Fill::for_replicas(used, report.capacity, report.spare);
        let own = fill(replica_bytes(state, topology, row.id));
        let room = if report.full { 0 } else { fill(report.used).room().min(own.room()) };
        Some((row.id, Disk { row, room, excess: own.used.saturating_sub(own.limit) }))
    };
    usable.filter_map(disk).collect()
}
