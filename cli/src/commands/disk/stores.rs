//! The chunkservers' stores that are on a device or in a directory, and what the cluster knows of
//! them. Nothing is mounted or changed.

use crate::setup::block_device::BlockDevice;
use crate::setup::program::{self, LOOK_LIMIT};
use spline_admin::cluster::{Chunkserver, ClusterStatus};
use spline_chunkserver::data_dir::{IDENTITY, Identity};
use std::path::Path;

/// Most chunkservers that share a disk.
pub(super) const SHARES_MAX: u8 = 16;

/// One for each chunkserver of the disk: at its top, or in the directories 1, 2, and so on.
#[derive(Default)]
pub(super) struct Stores(Vec<Identity>);

impl Stores {
    pub(super) async fn on_device(device: &BlockDevice) -> anyhow::Result<Self> {
        if !device.has_ext4() {
            return Ok(Self::default());
        }

        Self::find(async |file| {
            // With -c it also reads a file system that was not unmounted.
            let request = format!("cat {file}");
            let line = ["debugfs", "-c", "-R", &request, &device.path];
            Ok(program::attempt(&line, LOOK_LIMIT).await?.stdout)
        })
        .await
    }

    pub(super) async fn in_directory(dir: &Path) -> anyhow::Result<Self> {
        Self::find(async |file| Ok(std::fs::read(dir.join(file)).unwrap_or_default())).await
    }

    async fn find(read: impl AsyncFn(String) -> anyhow::Result<Vec<u8>>) -> anyhow::Result<Self> {
        if let Ok(only) = serde_json::from_slice(&read(IDENTITY.to_owned()).await?) {
            return Ok(Self(vec![only]));
        }

        let mut shares = Vec::new();
        for number in 1..=SHARES_MAX {
            match serde_json::from_slice(&read(format!("{number}/{IDENTITY}")).await?) {
                Ok(identity) => shares.push(identity),
                Err(_) => break,
            }
        }
        Ok(Self(shares))
    }

    /// How many chunkservers shared the disk; `None` if it has no store.
    pub(super) fn count(&self) -> Option<u8> {
        u8::try_from(self.0.len()).ok().filter(|count| *count > 0)
    }

    /// The cluster's chunkservers that have their stores here, and do not run.
    pub(super) fn absent<'a>(&self, status: &'a ClusterStatus) -> Vec<&'a Chunkserver> {
        let is_here = |server: &&Chunkserver| {
            let is_same = |it: &Identity| {
                it.cluster_id == status.cluster_id && it.chunkserver_id == server.id
            };
            server.state != "up" && self.0.iter().any(is_same)
        };
        status.chunkservers.iter().filter(is_here).collect()
    }
}
