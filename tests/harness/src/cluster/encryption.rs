//! A [`Cluster`] whose volumes are encrypted.

use super::Cluster;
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

    /// Directory of the wrapping keys.
    pub fn key_dir(&self) -> PathBuf {
        self.dir().join("keys")
    }

    /// The line of a gateway's config that names it.
    pub fn key_setting(&self) -> String {
        format!("key_dir = {:?}\n", self.key_dir())
    }
}
