//! A [`Cluster`] whose volumes are encrypted.

use super::{Cluster, START_LIMIT, Shape};
use crate::wait_until;
use std::fs;
use std::path::PathBuf;

impl Cluster {
    /// Raises the level, makes the wrapping key `main`, and lets the pool encrypt each new volume.
    ///
    /// # Errors
    /// Why that is refused.
    pub fn encrypted(self) -> anyhow::Result<Self> {
        let cluster = self.with_key_dir()?.upgraded()?;
        cluster.spline(&["key", "add", "main"])?;
        cluster.spline(&["pool", "set", "default", "--encrypt"])?;
        Ok(cluster)
    }

    /// Restarts the gateway with the setting `key_dir`, which older builds refuse.
    ///
    /// # Errors
    /// If it does not start.
    pub fn with_key_dir(mut self) -> anyhow::Result<Self> {
        let config = self.dir().join("gateway.toml");
        fs::write(&config, self.key_setting() + &fs::read_to_string(&config)?)?;
        self.gateway.restart()?;
        Ok(self)
    }

    /// Starts a cluster with a trash, the key `main`, and the pools `default` and `cold`. Each pool
    /// has one chunkserver.
    ///
    /// # Errors
    /// Names what did not start.
    pub fn for_moves() -> anyhow::Result<Self> {
        Self::with_two_pools("class = \"ssd\"\n", "")
    }

    /// The same with disks of 256 MiB.
    ///
    /// # Errors
    /// Names what did not start.
    pub fn for_moves_on_small_disks() -> anyhow::Result<Self> {
        Self::with_two_pools("class = \"ssd\"\ncapacity = \"256M\"\n", "capacity = \"256M\"\n")
    }

    /// The same with six disks and three replicas in the pool `default`, which codes at once.
    ///
    /// # Errors
    /// Names what did not start.
    pub fn for_moves_with_coding() -> anyhow::Result<Self> {
        Self::with_coded_pool("class = \"ssd\"\n", "")
    }

    /// The same with disks of 256 MiB.
    ///
    /// # Errors
    /// Names what did not start.
    pub fn for_moves_with_coding_on_small_disks() -> anyhow::Result<Self> {
        Self::with_coded_pool("class = \"ssd\"\ncapacity = \"256M\"\n", "capacity = \"256M\"\n")
    }

    fn with_coded_pool(
        chunkserver_config: &'static str,
        cold_config: &str,
    ) -> anyhow::Result<Self> {
        let shape = Shape {
            copysets: Some(2),
            chunkservers: Some(6),
            lease: "3s",
            // Without `local_tls`, a certificate would give all disks one named host, and such a
            // cluster refuses to turn coding on again.
            mds_config: "initial_chunkservers = 6\nlocal_tls = true\ntrash_time = \"1d\"\n",
            chunkserver_config,
            ..Shape::default()
        };
        let cluster = Self::start_as(&shape)?.with_cold_pool_of(cold_config)?.with_files("")?;
        cluster.run("pool set default --code 4+2 --code-after 1s").map(|_| cluster)
    }

    fn with_two_pools(chunkserver_config: &'static str, cold_config: &str) -> anyhow::Result<Self> {
        let shape = Shape {
            copysets: Some(2),
            chunkservers: Some(1),
            lease: "3s",
            mds_config: "replicas = 1\ntrash_time = \"1d\"\n",
            chunkserver_config,
            ..Shape::default()
        };
        Self::start_as(&shape)?.with_cold_pool_of(cold_config)?.with_files("")
    }

    /// Adds the key `main`, and the pool `cold` on a further chunkserver. The others must have the
    /// class `ssd`.
    ///
    /// # Errors
    /// Why that is refused.
    pub fn with_cold_pool(self) -> anyhow::Result<Self> {
        self.with_cold_pool_of("")
    }

    /// `more` has further lines of that chunkserver's config.
    fn with_cold_pool_of(self, more: &str) -> anyhow::Result<Self> {
        let mut cluster = self.with_key_dir()?.upgraded()?;
        cluster.spline(&["key", "add", "main"])?;
        cluster.spline(&["pool", "set", "default", "--class", "ssd"])?;
        cluster.add_chunkserver_in(4, &format!("class = \"hdd\"\n{more}"))?;
        wait_until("a pool", START_LIMIT, || {
            cluster
                .spline(&["pool", "create", "cold", "--class", "hdd", "--replicas", "1"])
                .map(Some)
        })?;
        Ok(cluster)
    }

    /// Directory of the wrapping keys.
    pub fn key_dir(&self) -> PathBuf {
        self.dir().join("keys")
    }

    /// The line of a gateway's config that names it.
    pub fn key_setting(&self) -> String {
        format!("key_dir = {:?}\n", self.key_dir())
    }
}
