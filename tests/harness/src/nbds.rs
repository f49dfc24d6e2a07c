//! `spline-nbds` on loopback, with its keys and the exports behind it.
//!
//! Called by tests and benchmarks of NBD over TLS. [`client`] speaks to it.

pub mod client;

use crate::cluster::{START_LIMIT, configured};
use crate::{Export, Process, Rig, binaries, ports, tool};
use serde_json::Value;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A server. Dropping it kills the listener; the process of a client ends with its connection.
#[derive(Debug)]
pub struct Nbds {
    /// The listener. Its log also has the lines of the clients' processes.
    pub process: Process,
    /// Where it listens.
    pub address: SocketAddr,
    /// Its config directory and runtime directory, with a directory for each client.
    pub dir: PathBuf,
}

impl Nbds {
    /// A server in the new directory `dir`, without keys and not started yet.
    ///
    /// # Errors
    /// Those of the system.
    pub fn new(dir: PathBuf) -> anyhow::Result<Self> {
        std::fs::create_dir(&dir)?;
        let (address, shown) = (ports::free(1)?[0], dir.display());
        let flags = [
            format!("--listen={address}"),
            format!("--access={shown}/nbd-access.toml"),
            format!("--certificate={shown}/nbd/server.pem"),
            format!("--runtime-dir={shown}"),
        ];
        let process = Process::new(
            "nbds",
            binaries::find("spline-nbds")?,
            flags.map(Into::into).into(),
            &dir,
        );
        Ok(Self { process, address, dir })
    }

    /// Starts it with further flags, and waits until it listens.
    ///
    /// # Errors
    /// If it does not.
    pub fn start(&mut self, flags: &[&str]) -> anyhow::Result<()> {
        self.process.add_arguments(flags);
        self.process.start()?;
        self.logs("ready: nbds://")
    }

    /// Waits until the log has this text.
    ///
    /// # Errors
    /// If it does not get it.
    pub fn logs(&self, text: &str) -> anyhow::Result<()> {
        self.process.wait_for_log(text, START_LIMIT)
    }

    /// Runs `spline nbd` with these arguments on this server's files.
    ///
    /// # Errors
    /// The output, if it failed.
    pub fn spline(&self, arguments: &[&str]) -> anyhow::Result<Value> {
        let mut command = Command::new(binaries::find("spline")?);
        command
            .current_dir(&self.dir)
            .args(["--json", "nbd"])
            .args(arguments)
            .arg("--config-dir")
            .arg(&self.dir);
        tool::json(&mut command)
    }

    /// Adds a client, and returns the directory of its keys.
    ///
    /// # Errors
    /// As [`Nbds::spline`].
    pub fn add(&self, name: &str, flags: &[&str]) -> anyhow::Result<PathBuf> {
        Ok(serde_json::from_value(
            self.spline(&[&["client", "add", name], flags].concat())?["dir"].take(),
        )?)
    }

    /// Creates a volume and exports it where this server finds it, with `more` lines in its
    /// `[[export]]`.
    ///
    /// # Errors
    /// Why it is not served.
    pub fn serve(&self, rig: &Rig, name: &str, bytes: u64, more: &str) -> anyhow::Result<Export> {
        let (volume, socket) = (rig.create(name, bytes)?, self.dir.join(format!("{name}.sock")));
        let text = format!(
            "gateway_socket = {:?}\n\
             runtime_dir = {:?}\n\
             [[export]]\n\
             volume = {volume:?}\n\
             listen_unix = {socket:?}\n\
             {more}",
            rig.gateway_socket(),
            self.dir
        );
        Export { nebd: configured(&self.dir, name, "spline-nebd", &text)?, socket, volume }
            .started()
    }

    /// The URI for libnbd's tools.
    pub fn uri(&self, volume: &str, keys: &Path) -> String {
        format!("nbds://{}/{volume}?tls-certificates={}", self.address, keys.display())
    }
}
