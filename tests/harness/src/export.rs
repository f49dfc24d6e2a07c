//! A nebd process with an NBD export.

use crate::cluster::{START_LIMIT, configured};
use crate::nbd::Connection;
use crate::process::Process;
use crate::wait_until;
use anyhow::{Context, ensure};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A handshake may have to wait until killed servers have recovered, on a slow machine.
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(90);

/// A nebd process with an NBD export.
#[derive(Debug)]
pub struct Export {
    /// The process.
    pub nebd: Process,
    /// Its unix socket.
    pub socket: PathBuf,
    /// The volume, which is also the name of the export.
    pub volume: String,
}

/// Removes the records that killed nebds have left, so that the next one begins a new export, as
/// after `spline export stop`.
pub(crate) fn forget_sessions(runtime_dir: &Path) -> anyhow::Result<()> {
    for entry in std::fs::read_dir(runtime_dir.join("nebd")).into_iter().flatten() {
        let path = entry?.path();
        if path.extension().is_some_and(|ending| ending == "last" || ending == "turn") {
            std::fs::remove_file(path)?;
        }
    }
    Ok(())
}

impl Export {
    /// Starts a nebd with a socket in `dir`, and waits until it is ready.
    ///
    /// # Errors
    /// Why it does not serve.
    pub fn start(
        dir: &Path,
        gateway: &Path,
        volume: &str,
        read_only: bool,
    ) -> anyhow::Result<Self> {
        Self::start_from(None, dir, gateway, volume, read_only)
    }

    /// Like [`Export::start`], with the nebd in the directory `build`, if there is one.
    ///
    /// # Errors
    /// Why it does not serve.
    pub fn start_from(
        build: Option<&Path>,
        dir: &Path,
        gateway: &Path,
        volume: &str,
        read_only: bool,
    ) -> anyhow::Result<Self> {
        let mut export = Self::new(dir, "", gateway, volume, read_only)?;
        if let Some(build) = build {
            export.nebd.install(build);
        }

        export.started()
    }

    /// Like [`Export::start`], but takes the volume from the gateway that has it.
    ///
    /// # Errors
    /// Why it does not serve.
    pub fn start_by_force(dir: &Path, gateway: &Path, volume: &str) -> anyhow::Result<Self> {
        let mut export = Self::new(dir, "-forced", gateway, volume, false)?;
        export.nebd.add_arguments(&["--force"]);
        export.started()
    }

    /// Like [`Export::start`], for the destination of a live migration.
    ///
    /// # Errors
    /// Why it does not serve.
    pub fn start_as_destination(dir: &Path, gateway: &Path, volume: &str) -> anyhow::Result<Self> {
        let mut export = Self::new(dir, "", gateway, volume, false)?;
        export.nebd.add_arguments(&["--migrate"]);
        export.started()
    }

    /// Starts a nebd that the gateway must refuse. Returns its log.
    ///
    /// # Errors
    /// If it does not end.
    pub fn refused(dir: &Path, gateway: &Path, volume: &str) -> anyhow::Result<String> {
        Self::new(dir, "-refused", gateway, volume, false)?.log_of_refusal()
    }

    /// As [`Self::refused`], with `--force`.
    ///
    /// # Errors
    /// As there.
    pub fn refused_by_force(dir: &Path, gateway: &Path, volume: &str) -> anyhow::Result<String> {
        let mut export = Self::new(dir, "-forced", gateway, volume, false)?;
        export.nebd.add_arguments(&["--force"]);
        export.log_of_refusal()
    }

    fn log_of_refusal(mut self) -> anyhow::Result<String> {
        self.nebd.start()?;
        wait_until("nebd to be refused", START_LIMIT, || {
            ensure!(!self.nebd.is_running()?, "still runs:\n{}", self.nebd.log_tail());
            Ok(Some(()))
        })?;
        self.nebd.log()
    }

    pub(crate) fn new(
        dir: &Path,
        suffix: &str,
        gateway: &Path,
        volume: &str,
        read_only: bool,
    ) -> anyhow::Result<Self> {
        let read = if read_only { "-ro" } else { "" };
        let name = format!("nebd-{}{read}{suffix}", volume.replace(['/', ':'], "_"));
        let socket = dir.join(format!("{name}.sock"));
        forget_sessions(&dir.join(format!("run-{name}")))?;
        let text = format!(
            "gateway_socket = {gateway:?}\n\
             runtime_dir = {:?}\n\
             [[export]]\n\
             volume = {volume:?}\n\
             listen_unix = {socket:?}\n\
             read_only = {read_only}\n",
            dir.join(format!("run-{name}"))
        );
        let nebd = configured(dir, &name, "spline-nebd", &text)?;
        Ok(Self { nebd, socket, volume: volume.to_owned() })
    }

    /// Starts its nebd, and waits until it serves.
    pub(crate) fn started(mut self) -> anyhow::Result<Self> {
        self.nebd.start()?;
        self.wait_until_serving()?;
        Ok(self)
    }

    /// Waits until clients can connect to the export.
    ///
    /// # Errors
    /// Why they can not.
    pub fn wait_until_serving(&mut self) -> anyhow::Result<()> {
        wait_until("nebd to serve", START_LIMIT, || {
            self.nebd.assert_running()?;
            let connection = Connection::open(&self.socket, &self.volume, Duration::from_secs(10))?;
            connection.close()?;
            Ok(Some(()))
        })
        .with_context(|| self.nebd.log_tail())
    }

    /// Connects a client.
    ///
    /// # Errors
    /// If it is refused.
    pub fn connect(&self) -> anyhow::Result<Connection> {
        Connection::open(&self.socket, &self.volume, HANDSHAKE_LIMIT)
    }

    /// Its NBD URI.
    pub fn uri(&self) -> String {
        format!("nbd+unix:///{}?socket={}", self.volume, self.socket.display())
    }
}
