//! The disks of a cluster's chunkservers, which a test swaps, replaces, unmounts and fills. Needs
//! root.
//!
//! One disk is small. A link leads to it, which is moved like the directories that stand for the
//! other disks.

use crate::failover::{replace_disk, wait_until_refilled};
use crate::retry;
use crate::wait::join;
use anyhow::{Context, bail, ensure};
use spline_harness::nbd::{Connection, Kind, errno};
use spline_harness::small_disk::SmallDisk;
use spline_harness::{Cluster, Export};
use std::fs;
use std::path::PathBuf;
use tempfile::TempDir;

/// Size of the small disk: the workloads alone never fill it.
pub const SMALL_BYTES: u64 = 1000 << 20;
/// Bytes of ballast that one request adds.
const BALLAST_STEP: u32 = 1 << 20;

/// The disks. Must be dropped after the cluster.
pub struct ServerDisks {
    small: SmallDisk,
    /// Has the data directory of the first chunkserver.
    first: TempDir,
}

impl ServerDisks {
    /// Mounts the small disk for the first chunkserver.
    ///
    /// # Errors
    /// As [`SmallDisk::mount`].
    pub fn new() -> anyhow::Result<Self> {
        let server_disks =
            Self { small: SmallDisk::mount(SMALL_BYTES)?, first: tempfile::tempdir()? };
        let data = server_disks.small.path().join("data");
        fs::create_dir(&data)?;
        std::os::unix::fs::symlink(data, server_disks.first_data_dir())?;
        Ok(server_disks)
    }

    /// The data directory that the first chunkserver must have.
    pub fn first_data_dir(&self) -> PathBuf {
        self.first.path().join("chunkserver1")
    }

    fn data_dir(&self, cluster: &Cluster, number: usize) -> PathBuf {
        if number == 0 { self.first_data_dir() } else { cluster.data_dir(number) }
    }

    /// Puts an empty directory in place of a data directory, or only of its `part`. With
    /// `is_mounted`, undoes that.
    ///
    /// # Errors
    /// Those of the system.
    pub fn mount(
        &self,
        cluster: &Cluster,
        number: usize,
        part: Option<&str>,
        is_mounted: bool,
    ) -> anyhow::Result<()> {
        let mut dir = self.data_dir(cluster, number).canonicalize()?;
        let away = dir.with_file_name("unmounted");
        dir.extend(part);
        if is_mounted {
            fs::remove_dir_all(&dir)?;
            return Ok(fs::rename(&away, &dir)?);
        }
        fs::rename(&dir, &away)?;
        Ok(fs::create_dir(&dir)?)
    }

    /// Kills a chunkserver and the next one, and starts each with the disk of the other.
    ///
    /// # Errors
    /// If they do not come back.
    pub fn swap(&self, cluster: &mut Cluster, number: usize) -> anyhow::Result<()> {
        cluster.wait_until_led()?;
        let both = [number, (number + 1) % cluster.chunkservers.len()];
        let [first, second] = both.map(|number| self.data_dir(cluster, number));
        let between = cluster.dir().join("swapped");
        both.iter().try_for_each(|number| cluster.chunkservers[*number].kill9())?;
        for (from, to) in [(&first, &between), (&second, &first), (&between, &second)] {
            fs::rename(from, to)?;
        }
        both.iter().try_for_each(|number| cluster.chunkservers[*number].start())?;
        cluster.wait_until_led()
    }

    /// Gives the small disk room if the majority will need it without chunkserver `number`. A
    /// replica that has been away may need room to catch up, and its copyset would rightly wait for
    /// that.
    ///
    /// # Errors
    /// Those of the system.
    pub fn keep_majority_without(&self, cluster: &Cluster, number: usize) -> anyhow::Result<()> {
        if self.data_dir(cluster, number).is_symlink() { Ok(()) } else { self.small.free() }
    }

    /// Gives a chunkserver an empty disk, and waits until its peers have filled it.
    ///
    /// # Errors
    /// If they do not.
    pub fn replace(&self, cluster: &mut Cluster, number: usize) -> anyhow::Result<()> {
        cluster.wait_until_led()?;
        // After a swap, the metadata server may not know yet who has which disk.
        cluster.wait_for_heartbeats()?;
        let before = cluster.status()?.server(number).context("server")?.id;
        cluster.chunkservers[number].kill9()?;
        let dir = self.data_dir(cluster, number);
        // Either this is the small disk, or the majority needs that.
        self.small.free()?;
        let dir = dir.canonicalize()?;
        fs::remove_dir_all(&dir)?;
        fs::create_dir(&dir)?;
        replace_disk(cluster, number, before)?;
        wait_until_refilled(cluster, number, before)
    }

    /// Fills the small disk as another program would. Then uses up the space that its chunkserver
    /// has kept ready, with ballast in `export` from `offset` on, until a write is refused.
    ///
    /// # Errors
    /// If none is.
    pub fn fill(&self, export: &Export, offset: u64) -> anyhow::Result<()> {
        self.small.fill()?;
        in_time("a write to be refused", export, move |client| {
            for at in (offset..offset + SMALL_BYTES).step_by(BALLAST_STEP as usize) {
                match client.call(Kind::WriteZeroesNoHole, at, BALLAST_STEP, &[])?.0 {
                    0 => {}
                    errno::ENOSPC => return Ok(()),
                    errno => bail!("neither written nor refused for want of room: errno={errno}"),
                }
            }
            bail!("nothing was refused on a full disk")
        })
    }

    /// Undoes [`ServerDisks::fill`], and waits until all chunkservers know that there is room.
    ///
    /// # Errors
    /// If one of them stays full.
    pub fn free(&self, cluster: &mut Cluster, export: &Export, offset: u64) -> anyhow::Result<()> {
        self.small.free()?;
        cluster.wait_until_led()?;
        retry("there to be room again", || {
            for number in 0..cluster.chunkservers.len() {
                ensure!(
                    cluster.metric(number, "spline_wal_segments_ready")? > 0.0,
                    "log is full: chunkserver={number}"
                );
            }
            cluster.wait_for_heartbeats()?;
            let servers = cluster.status()?.servers;
            ensure!(
                !servers.iter().any(|server| server.full && server.state == "up"),
                "{servers:?}"
            );
            Ok(())
        })?;
        // A chunkserver reports again only after it has taken in the answer to the report before.
        cluster.wait_for_heartbeats()?;
        cluster.wait_for_heartbeats()?;
        in_time("the ballast to be discarded", export, move |client| {
            client.succeed(Kind::Trim, offset, SMALL_BYTES as u32, &[]).map(drop)
        })
    }
}

/// Sends requests from another thread, so that a missing answer fails the test and does not hang
/// it.
fn in_time(
    what: &str,
    export: &Export,
    work: impl FnOnce(&mut Connection) -> anyhow::Result<()> + Send + 'static,
) -> anyhow::Result<()> {
    let mut client = export.connect()?;
    join(what, std::thread::spawn(move || work(&mut client)))
}
