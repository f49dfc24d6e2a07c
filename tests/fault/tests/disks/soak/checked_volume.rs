//! An exported volume that remembers what was written to each MiB.

use super::MIB;
use anyhow::{bail, ensure};
use spline_fault::volume_io;
use spline_harness::nbd::{Connection, Kind, errno};
use spline_harness::{Cluster, Export};
use std::collections::BTreeMap;
use std::ops::Range;

pub(super) struct CheckedVolume {
    client: Connection,
    export: Export,
    /// The stamp of each MiB whose last write was acknowledged.
    stamps: BTreeMap<u64, u64>,
}

impl CheckedVolume {
    /// `line` has the arguments of `spline volume create` after the name.
    pub(super) fn create(cluster: &Cluster, name: &str, line: &str) -> anyhow::Result<Self> {
        cluster.run(&format!("volume create {name} {line}"))?;
        let export = cluster.export(name, false)?;
        Ok(Self { client: export.connect()?, export, stamps: BTreeMap::new() })
    }

    pub(super) fn name(&self) -> &str {
        &self.export.volume
    }

    /// Returns false if the write is refused for want of space.
    pub(super) fn write_if_room(&mut self, mib: u64) -> anyhow::Result<bool> {
        let stamp = rand::random();
        match self.client.call(Kind::Write, mib * MIB, MIB as u32, &bytes(stamp))?.0 {
            0 => self.stamps.insert(mib, stamp),
            errno::ENOSPC => self.stamps.remove(&mib),
            other => bail!("neither written nor refused for want of space: errno={other}"),
        };
        Ok(self.stamps.contains_key(&mib))
    }

    pub(super) fn write(&mut self, mibs: Range<u64>) -> anyhow::Result<()> {
        for mib in mibs {
            ensure!(self.write_if_room(mib)?, "no space: volume={} mib={mib}", self.name());
        }
        Ok(())
    }

    pub(super) fn verify(&mut self) -> anyhow::Result<()> {
        for (mib, stamp) in &self.stamps {
            let found = self.client.read(mib * MIB, MIB as u32)?;
            ensure!(found == bytes(*stamp), "wrong data: volume={} mib={mib}", self.export.volume);
        }
        Ok(())
    }

    /// What it has now, if it was written without gaps.
    pub(super) fn content(&self) -> Vec<u8> {
        Vec::from_iter(self.stamps.values().map(|stamp| bytes(*stamp))).concat()
    }

    pub(super) fn delete(self, cluster: &Cluster) -> anyhow::Result<()> {
        let line = format!("volume rm {} --yes", self.name());
        self.client.close()?;
        volume_io::close(cluster, self.export)?;
        cluster.run(&line).map(drop)
    }
}

fn bytes(stamp: u64) -> Vec<u8> {
    stamp.to_le_bytes().repeat(MIB as usize / size_of::<u64>())
}
