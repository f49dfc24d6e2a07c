//! Events of chunkservers. Each begins with a healthy cluster, and leaves at least three zones.

use super::fixture::Fixture;
use rand::RngExt;
use spline_fault::operator::{forget, insist, maintain, pull_disk, retire, wait_for_replicas};
use std::collections::BTreeSet;

/// So little log that new replicas need a snapshot.
pub(crate) const CONFIG: &str = "checkpoint_log = \"1M\"\n";
/// Most chunkservers at a time, so that two processors are enough.
const DISKS_MAX: usize = 6;
/// Zones that new disks come to.
const ZONES: usize = 4;

/// A running chunkserver.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Disk {
    /// Its index in the cluster's processes.
    pub(crate) at: usize,
    pub(crate) id: u64,
    pub(crate) zone: usize,
}

impl Fixture {
    fn any_disk(&mut self) -> Disk {
        self.disks[self.random.random_range(0..self.disks.len())]
    }

    fn add_disk(&mut self, zone: usize) -> anyhow::Result<u64> {
        let at = self.cluster.add_chunkserver_in(zone, CONFIG)?;
        let id = self.cluster.chunkserver_id(at)?;
        self.disks.push(Disk { at, id, zone });
        Ok(id)
    }

    /// Picks a disk that will leave. Adds another one if its replicas would have no place.
    fn leaving_disk(&mut self) -> anyhow::Result<Disk> {
        let disk = self.any_disk();
        self.disks.retain(|other| other.at != disk.at);
        if self.disks.iter().map(|other| other.zone).collect::<BTreeSet<_>>().len() < 3 {
            self.add_disk(disk.zone)?;
        }
        Ok(disk)
    }

    fn make_room(&mut self) -> anyhow::Result<()> {
        while self.disks.len() >= DISKS_MAX {
            self.drain()?;
        }
        Ok(())
    }

    pub(crate) fn grow(&mut self) -> anyhow::Result<()> {
        self.make_room()?;
        let zone = self.random.random_range(1..=ZONES);
        let id = self.add_disk(zone)?;
        self.interrupt()?;
        // It is filled further during the next events.
        wait_for_replicas(&self.cluster, id, |count| count > 0)
    }

    fn begin_drain(&mut self) -> anyhow::Result<Disk> {
        let disk = self.leaving_disk()?;
        insist(&self.cluster, &["cluster", "drain", &disk.id.to_string()])?;
        let before = self.cluster.status()?.replicas_of(disk.id);
        wait_for_replicas(&self.cluster, disk.id, |count| count < before.max(1))?;
        self.interrupt()?;
        Ok(disk)
    }

    pub(crate) fn drain(&mut self) -> anyhow::Result<()> {
        let disk = self.begin_drain()?;
        retire(&mut self.cluster, disk.at, disk.id)
    }

    pub(crate) fn call_off_drain(&mut self) -> anyhow::Result<()> {
        self.make_room()?;
        let disk = self.begin_drain()?;
        insist(&self.cluster, &["cluster", "keep", &disk.id.to_string()])?;
        self.disks.push(disk);
        wait_for_replicas(&self.cluster, disk.id, |count| count > 0)
    }

    pub(crate) fn give_up_disk(&mut self) -> anyhow::Result<()> {
        let disk = self.leaving_disk()?;
        pull_disk(&mut self.cluster, disk.at)?;
        insist(&self.cluster, &["cluster", "rm", &disk.id.to_string(), "--lost"])?;
        self.ensure_rebuilt(disk)
    }

    pub(crate) fn lose_disk(&mut self) -> anyhow::Result<()> {
        let disk = self.leaving_disk()?;
        pull_disk(&mut self.cluster, disk.at)?;
        self.ensure_rebuilt(disk)
    }

    fn ensure_rebuilt(&mut self, disk: Disk) -> anyhow::Result<()> {
        self.interrupt()?;
        wait_for_replicas(&self.cluster, disk.id, |count| count == 0)?;
        forget(&self.cluster, disk.id)
    }

    pub(crate) fn maintain_zone(&mut self) -> anyhow::Result<()> {
        let zone = self.any_disk().zone;
        let servers: Vec<usize> =
            self.disks.iter().filter(|disk| disk.zone == zone).map(|disk| disk.at).collect();
        maintain(&mut self.cluster, &format!("zone=z{zone}"), &servers, |_| self.clients.go_on())
    }

    pub(crate) fn balance_leaders(&mut self) -> anyhow::Result<()> {
        insist(&self.cluster, &["cluster", "balance", "--leaders"]).map(drop)
    }

    pub(crate) fn restart_chunkserver(&mut self) -> anyhow::Result<()> {
        let at = self.any_disk().at;
        self.cluster.chunkservers[at].assert_running()?;
        self.cluster.chunkservers[at].restart()
    }
}
