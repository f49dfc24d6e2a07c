//! A cluster with a worker and a directory store, and volumes whose content is known.

use crate::{retry, volume_io};
use anyhow::{Context, ensure};
use serde_json::Value;
use spline_harness::nbd::Connection;
use spline_harness::{Cluster, Process};
use std::path::{Path, PathBuf};

/// Bytes in a MiB.
pub const MIB: usize = 1 << 20;

/// The running processes.
pub struct BackupFixture {
    /// The only worker.
    pub worker: Process,
    /// A cluster of the newest level.
    pub cluster: Cluster,
    /// The directory of the store `local`.
    pub store: PathBuf,
}

impl BackupFixture {
    /// Starts them, with more lines in the config of the worker.
    pub fn start(worker_config: &str) -> anyhow::Result<Self> {
        let cluster = volume_io::start()?;
        let worker = cluster.start_worker(worker_config)?;
        Ok(Self { store: cluster.add_store("local")?, worker, cluster })
    }

    /// Starts them with the key `main`. The pool takes plain volumes too.
    pub fn with_key() -> anyhow::Result<Self> {
        let mut fixture = Self::start("")?;
        fixture.cluster = fixture.cluster.with_key_dir()?;
        fixture.says("volume create a 1M --encrypt", 1, "no wrapping key")?;
        fixture.run("key add main")?;
        Ok(fixture)
    }

    /// Runs a line of `spline`.
    pub fn run(&self, line: &str) -> anyhow::Result<Value> {
        self.cluster.run(line).with_context(|| self.worker.log_tail())
    }

    /// Runs a command that must exit with `status`, and say `words` on standard error.
    pub fn says(&self, line: &str, status: i32, words: &str) -> anyhow::Result<()> {
        let output = self.cluster.command(&line.split(' ').collect::<Vec<_>>())?.output()?;
        let is_said = String::from_utf8_lossy(&output.stderr).contains(words);
        ensure!(output.status.code() == Some(status) && is_said, "{line}: {output:?}");
        Ok(())
    }

    /// Returns the backup's id.
    pub fn back_up(&self, source: &str) -> anyhow::Result<String> {
        id_of(&self.run(&format!("backup create {source}"))?)
    }

    /// Restores a backup, and checks its content.
    pub fn restores_to(&self, id: &str, model: &Model) -> anyhow::Result<()> {
        let restored = self.run(&format!("backup restore {id} of-{id} --wait"))?;
        ensure!(restored["volume"]["layers"] == 0, "{restored}");
        model.ensure_in(&self.cluster, &format!("of-{id}"))
    }

    /// Pins and cancelled backups are cleaned up in the background, so one sweep may be too early.
    pub fn sweep_until_empty(&self) -> anyhow::Result<()> {
        retry("only marks of deletion to be left", || {
            self.run("backup sweep")?;
            let left =
                ["/d/", "/s/", "/b/", "/p/"].map(|folder| objects(&self.store, folder)).into_iter();
            let left = left.collect::<Result<Vec<_>, _>>()?.concat();
            ensure!(left.is_empty(), "{left:?}");
            Ok(())
        })
    }
}

/// The id of a backup in the output of `spline`.
pub fn id_of(backup: &Value) -> anyhow::Result<String> {
    Ok(backup["id"].as_str().with_context(|| format!("no id: {backup}"))?.to_owned())
}

/// The files of a store whose keys contain `part`, sorted.
pub fn objects(store: &Path, part: &str) -> anyhow::Result<Vec<PathBuf>> {
    let (mut found, mut left) = (Vec::new(), vec![store.to_owned()]);
    while let Some(path) = left.pop() {
        if path.is_dir() {
            for entry in path.read_dir()? {
                left.push(entry?.path());
            }
        } else if path.strip_prefix(store)?.to_string_lossy().contains(part) {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

/// What a volume must contain.
#[derive(Clone)]
pub struct Model(pub Vec<u8>);

impl Model {
    /// Creates a volume with noise in these ranges, each an offset and a length.
    pub fn create(
        cluster: &Cluster,
        volume: &str,
        size: usize,
        ranges: &[(usize, usize)],
    ) -> anyhow::Result<Self> {
        cluster.create_volume(volume, &size.to_string())?;
        Self(vec![0; size]).changed(cluster, volume, ranges)
    }

    /// Writes noise to a closed volume that has this content. Returns the new content.
    pub fn changed(
        &self,
        cluster: &Cluster,
        volume: &str,
        ranges: &[(usize, usize)],
    ) -> anyhow::Result<Self> {
        let export = cluster.export(volume, false)?;
        let (mut client, mut model) = (export.connect()?, self.clone());
        ranges.iter().try_for_each(|&(at, length)| model.write(&mut client, at, length))?;
        client.close()?;
        volume_io::close(cluster, export).map(|()| model)
    }

    /// Writes noise, which can not be compressed.
    pub fn write(
        &mut self,
        client: &mut Connection,
        at: usize,
        length: usize,
    ) -> anyhow::Result<()> {
        let part = &mut self.0[at..at + length];
        rand::fill(part);
        client.write(at as u64, part)
    }

    /// Reads a range, which must have this content.
    pub fn check(&self, client: &mut Connection, at: usize, length: usize) -> anyhow::Result<()> {
        let read = client.read(at as u64, length as u32)?;
        ensure!(read == self.0[at..at + length], "other data: offset={at} length={length}");
        Ok(())
    }

    /// Checks the whole of a snapshot, or of a closed volume.
    pub fn ensure_in(&self, cluster: &Cluster, name: &str) -> anyhow::Result<()> {
        let found = volume_io::content(cluster, name)?;
        ensure!(
            found == self.0,
            "other data: name={name} offset={:?}",
            found.iter().zip(&self.0).position(|(a, b)| a != b)
        );
        Ok(())
    }
}
