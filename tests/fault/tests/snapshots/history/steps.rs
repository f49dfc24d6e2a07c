//! What happens to the cluster and its volumes while snapshots are cut.

use super::{Disk, Kept, STORE, Stage, late};
use crate::stage::close;
use anyhow::Context;
use rand::RngExt;
use rand::seq::IndexedRandom;
use spline_fault::failover::{replace_disk, wait_until_refilled};
use spline_fault::operator::pull_disk;
use spline_fault::stamps::StampLoad;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::Export;
use std::time::Instant;

/// Beyond so many backups, random ones are deleted.
const BACKUPS_MAX: usize = 3;

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    UpgradeGateway,
    KillGateway,
    /// The other gateway takes a volume by force.
    TakeOver,
    KillMetadataLeader,
    /// A chunkserver is killed, and misses some cuts.
    KillChunkserver,
    ReplaceDisk,
    LateWrite,
    /// A snapshot is deleted, so that its list reaches the copysets amid newer cuts.
    Delete,
    Rollback,
    /// A volume is deleted, and a clone of any snapshot takes its place.
    Clone,
    /// Likewise, and a worker is killed while the clone is flattened.
    Flatten,
    /// Two backups of a volume, one after the other.
    BackUp,
    /// A volume is deleted, and a lazy clone of any backup takes its place.
    Restore,
}

impl Step {
    pub(super) const ALL: [Self; 13] = [
        Self::UpgradeGateway,
        Self::KillGateway,
        Self::TakeOver,
        Self::KillMetadataLeader,
        Self::KillChunkserver,
        Self::ReplaceDisk,
        Self::LateWrite,
        Self::Delete,
        Self::Rollback,
        Self::Clone,
        Self::Flatten,
        Self::BackUp,
        Self::Restore,
    ];
}

impl Stage {
    pub(super) fn happen(&mut self, step: Step) -> anyhow::Result<()> {
        let (disk, server) = (self.random.random_range(0..2), self.random.random_range(0..3));
        match step {
            Step::UpgradeGateway => self.cut_beside(|stage| {
                let pid = stage.spline(&["gateway", "upgrade"])?["pid"].as_u64().context("a process id")?;
                stage.cluster.gateway.follow(pid.try_into()?, RECOVERY_LIMIT)
            }),
            Step::KillGateway => self.cut_beside(|stage| stage.cluster.gateway.restart()),
            Step::TakeOver => self.cut_beside(|stage| stage.take_over(disk)),
            Step::KillMetadataLeader => {
                let leader = self.cluster.metadata_leader()?;
                self.cut_beside(|stage| stage.cluster.metadata_server(leader).restart())
            }
            Step::KillChunkserver => {
                self.cut_beside(|stage| stage.cluster.chunkservers[server].kill9())?;
                self.cut_beside(|stage| stage.cluster.chunkservers[server].start())
            }
            Step::ReplaceDisk => {
                let before = self.cluster.chunkserver_id(server)?;
                pull_disk(&mut self.cluster, server)?;
                std::fs::create_dir(self.cluster.data_dir(server))?;
                replace_disk(&mut self.cluster, server, before)?;
                self.cut_beside(|_| Ok(()))?;
                self.cut_beside(|stage| wait_until_refilled(&stage.cluster, server, before))
            }
            Step::LateWrite => {
                let volume = self.name("late");
                self.cut_beside(|stage| late::stays_out(&stage.cluster, &stage.gateways[1], &volume))?;
                self.remove(&volume)
            }
            Step::Delete => {
                let kept = self.snapshot_of(disk)?;
                self.snapshots.retain(|other| other.name != kept.name);
                self.cut_beside(|stage| stage.spline(&["snapshot", "rm", &kept.name, "--yes"]).map(drop))
            }
            Step::Rollback => {
                let kept = self.snapshot_of(disk)?;
                let volume = self.stop(disk)?;
                self.spline(&["snapshot", "rollback", &kept.name, "--yes"])?;
                self.resume(disk, &volume, &kept)
            }
            Step::Clone | Step::Flatten => {
                let (kept, clone) = (self.snapshot_of(server % 2)?, self.name("clone"));
                self.spline(&["clone", &kept.name, &clone])?;
                self.replace(disk, &clone, &kept)?;
                self.cut_beside(|stage| match step {
                    Step::Flatten => stage
                        .spline(&["flatten", &clone, "--no-wait"])
                        .and_then(|_| stage.workers[disk].restart()),
                    _ => Ok(()),
                })
            }
            Step::BackUp => {
                let older = self.snapshot_of(disk)?;
                self.cut_beside(|stage| stage.back_up(older))?;
                let other = self.snapshot_of(disk)?;
                self.back_up(other)
            }
            Step::Restore => {
                let (newest, clone) = (self.snapshot_of(disk)?, self.name("restored"));
                self.back_up(newest)?;
                let kept = self.backups.choose(&mut self.random).context("a backup")?.clone();
                self.spline(&["backup", "restore", &kept.name, &clone, "--lazy"])?;
                self.replace(disk, &clone, &kept)?;
                self.cut_beside(|stage| stage.workers[disk].restart())
            }
        }
    }

    fn take_over(&mut self, at: usize) -> anyhow::Result<()> {
        let mut old = self.disks.remove(at);
        let (side, begun) = (1 - old.side, Instant::now());
        let dir = self.cluster.dir().join(side.to_string());
        std::fs::create_dir_all(&dir)?;
        old.load.threaten();
        let export = Export::start_by_force(&dir, &self.gateways[side], &old.export.volume)?;
        let during = begun..=Instant::now();
        let mut timeline = old.load.finish()?;
        timeline.taken(&during);
        let load = StampLoad::start(&export, timeline, self.random.random())?;
        self.disks.insert(at, Disk { load, export, side });
        Ok(())
    }

    /// Any snapshot of a disk. Cuts until it has one.
    fn snapshot_of(&mut self, disk: usize) -> anyhow::Result<Kept> {
        let prefix = format!("{}@", self.disks[disk].export.volume);
        loop {
            let own: Vec<_> = self.snapshots.iter().filter(|kept| kept.name.starts_with(&prefix)).collect();
            match own.choose(&mut self.random) {
                Some(kept) => return Ok((*kept).clone()),
                None => self.cut_beside(|_| Ok(()))?,
            }
        }
    }

    /// Ends the clients of a disk and closes its volume, whose name is returned.
    fn stop(&mut self, at: usize) -> anyhow::Result<String> {
        let Disk { mut load, export, .. } = self.disks.remove(at);
        load.finish()?;
        let volume = export.volume.clone();
        close(&self.cluster, export).map(|()| volume)
    }

    fn resume(&mut self, at: usize, volume: &str, content: &Kept) -> anyhow::Result<()> {
        let disk = self
            .serve(volume, at, &content.stamps)
            .with_context(|| format!("volume={volume} from={}", content.name))?;
        self.disks.insert(at, disk);
        Ok(())
    }

    fn replace(&mut self, at: usize, clone: &str, content: &Kept) -> anyhow::Result<()> {
        let old = self.stop(at)?;
        self.remove(&old)?;
        self.resume(at, clone, content)
    }

    /// Deletes a volume with its snapshots.
    pub(super) fn remove(&mut self, volume: &str) -> anyhow::Result<()> {
        self.snapshots.retain(|kept| kept.name.split('@').next() != Some(volume));
        self.spline(&["volume", "rm", volume, "--snapshots", "delete", "--yes"]).map(drop)
    }

    fn back_up(&mut self, Kept { name, stamps }: Kept) -> anyhow::Result<()> {
        let name = self.spline(&["backup", "create", &name, "--to", STORE])?["id"]
            .as_str()
            .context("an id")?
            .to_owned();
        self.backups.retain(|kept| kept.name != name);
        self.backups.push(Kept { name, stamps });
        while self.backups.len() > BACKUPS_MAX {
            let backup = self.backups.swap_remove(self.random.random_range(0..self.backups.len()));
            self.retire(backup)?;
        }
        Ok(())
    }

    /// Checks that a backup restores, and deletes it.
    pub(super) fn retire(&mut self, Kept { name: id, stamps }: Kept) -> anyhow::Result<()> {
        let restored = Kept { name: self.name("restored"), stamps };
        self.spline(&["backup", "restore", &id, &restored.name, "--wait"])?;
        self.spline(&["backup", "rm", &id, "--yes"])?;
        self.spline(&["backup", "sweep", STORE, "--no-wait"])?;
        self.check_unchanged(&restored)?;
        self.remove(&restored.name)
    }
}
