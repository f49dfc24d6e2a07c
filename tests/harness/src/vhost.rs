//! A nebd process that exports a volume to a guest as a vhost-user-blk device.

pub use crate::cluster::START_LIMIT;
use crate::cluster::configured;
use crate::metrics;
use crate::process::Process;
use crate::{ports, wait_until};
use anyhow::{Context, ensure};
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Options of the device.
#[derive(Clone, Copy, Debug)]
pub struct DeviceOptions {
    /// Refuse writes.
    pub read_only: bool,
    /// Virtqueues.
    pub queues: u16,
}

impl Default for DeviceOptions {
    fn default() -> Self {
        Self { read_only: false, queues: 4 }
    }
}

/// Another export of the same nebd.
#[derive(Clone, Debug)]
pub struct Neighbour {
    /// The volume, which is also the name of the NBD export.
    pub volume: String,
    /// The socket for NBD clients.
    pub socket: PathBuf,
}

/// A nebd process with a vhost-user-blk export.
#[derive(Debug)]
pub struct VhostExport {
    /// The process.
    pub nebd: Process,
    /// The socket for the guest's front-end.
    pub socket: PathBuf,
    /// The volume.
    pub volume: String,
    /// Another volume that the same process exports over NBD, if requested.
    pub neighbour: Option<Neighbour>,
    metrics: SocketAddr,
}

impl VhostExport {
    /// Starts a nebd with sockets in `dir`, and waits until it is ready.
    ///
    /// # Errors
    /// Why it does not serve.
    pub fn start(
        dir: &Path,
        gateway: &Path,
        volume: &str,
        shown: DeviceOptions,
    ) -> anyhow::Result<Self> {
        Self::start_beside(dir, gateway, volume, shown, None)
    }

    /// Like [`VhostExport::start`], in a process that also exports another volume over NBD.
    ///
    /// # Errors
    /// Why it does not serve.
    pub fn start_beside(
        dir: &Path,
        gateway: &Path,
        volume: &str,
        shown: DeviceOptions,
        neighbour: Option<&str>,
    ) -> anyhow::Result<Self> {
        Self::new(dir, gateway, volume, shown, neighbour)?.started()
    }

    pub(crate) fn new(
        dir: &Path,
        gateway: &Path,
        volume: &str,
        shown: DeviceOptions,
        neighbour: Option<&str>,
    ) -> anyhow::Result<Self> {
        let base =
            Path::new(volume.trim_start_matches("file:")).file_stem().context("a volume's name")?;
        let name = format!("nebd-vhost-{}", base.to_string_lossy());
        let socket = dir.join(format!("{name}.sock"));
        let neighbour = neighbour.map(|volume| Neighbour {
            volume: volume.to_owned(),
            socket: dir.join(format!("{name}-nbd.sock")),
        });
        let metrics = ports::free(1)?[0];
        crate::export::forget_sessions(&dir.join(format!("run-{name}")))?;

        let mut text = format!(
            "gateway_socket = {gateway:?}\n\
             metrics_listen = \"{metrics}\"\n\
             runtime_dir = {:?}\n\
             [[export]]\n\
             volume = {volume:?}\n\
             vhost_socket = {socket:?}\n\
             vhost_queues = {}\n\
             read_only = {}\n",
            dir.join(format!("run-{name}")),
            shown.queues,
            shown.read_only,
        );
        if let Some(Neighbour { volume, socket }) = &neighbour {
            text += &format!("[[export]]\nvolume = {volume:?}\nlisten_unix = {socket:?}\n");
        }

        let nebd = configured(dir, &name, "spline-nebd", &text)?;
        Ok(Self { nebd, socket, volume: volume.to_owned(), neighbour, metrics })
    }

    /// Starts its nebd, and waits until it serves.
    pub(crate) fn started(mut self) -> anyhow::Result<Self> {
        self.nebd.start()?;
        self.wait_until_serving()?;
        Ok(self)
    }

    /// Kills the process, starts it again, and waits until it is ready.
    ///
    /// # Errors
    /// Why it does not serve.
    pub fn restart(&mut self) -> anyhow::Result<()> {
        self.nebd.restart()?;
        self.wait_until_serving()
    }

    /// Restarts nebd so that it lends each used queue to the gateway and recalls it, every 10 ms.
    ///
    /// # Errors
    /// Why it does not serve.
    pub fn recalling(mut self) -> anyhow::Result<Self> {
        self.nebd.set_variable("SPLINE_TEST_LOAN_MS", "10");
        self.restart().map(|()| self)
    }

    /// Waits until front-ends can connect.
    ///
    /// # Errors
    /// Why they can not.
    pub fn wait_until_serving(&mut self) -> anyhow::Result<()> {
        let (nebd, socket) = (&mut self.nebd, &self.socket);
        wait_until("nebd to serve a guest", START_LIMIT, || {
            nebd.assert_running()?;
            answers(socket).map(Some)
        })
        .with_context(|| self.nebd.log_tail())
    }

    /// Sum of a counter or gauge, over all series whose name and labels start with `name`.
    ///
    /// # Errors
    /// If it does not answer.
    pub fn metric(&self, name: &str) -> anyhow::Result<f64> {
        metrics::sum(self.metrics, name)
    }
}

/// Checks that a device listens at `socket` and reports its features (vhost-user,
/// `VHOST_USER_GET_FEATURES`).
///
/// # Errors
/// If nothing listens, or the answer is invalid.
pub fn answers(socket: &Path) -> anyhow::Result<()> {
    let mut stream = UnixStream::connect(socket).with_context(|| socket.display().to_string())?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    let words = [1u32, 1, 0];
    stream.write_all(&words.map(u32::to_le_bytes).concat())?;
    let mut reply = [0; 20];
    stream.read_exact(&mut reply)?;
    ensure!(reply[..12] == [1u32, 5, 8].map(u32::to_le_bytes).concat(), "no answer: {reply:?}");
    Ok(())
}
