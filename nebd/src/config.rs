//! The config of one nebd process: where its gateway is, and the exports that it serves.
//!
//! Read and checked once by `main`. Everything after that uses [`ExportSettings`], one for each
//! export.

use crate::sys::user_switch::Account;
use anyhow::{Context, Error, bail, ensure};
use serde::{Deserialize, Serialize};
use spline_export::record::KnownSession;
use spline_export::status::Kind;
use spline_nbd_device::Device;
use spline_process::config::{address, duration, path};
use spline_types::VolumeName;
use spline_virtqueue::request::SERIAL_BYTES;
use spline_virtqueue::{QUEUE_SIZE_MAX, QUEUES_MAX};
use std::collections::HashSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// The TOML file. Flags override it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The gateway's unix socket.
    pub gateway_socket: PathBuf,
    /// Directory of the status files, `nebd/<volume>.json`.
    pub runtime_dir: PathBuf,
    /// TCP address for `GET /metrics`.
    #[serde(with = "address")]
    pub metrics_listen: Option<SocketAddr>,
    /// User to become once the sockets are bound, with the user's groups. Unset: keep the user that
    /// started nebd.
    pub user: Option<String>,
    /// Give up what this process does not need once it has its sockets: other files, other
    /// programs, most of the kernel interface.
    pub confine: bool,
    /// The exports, one `[[export]]` each.
    #[serde(rename = "export")]
    pub exports: Vec<ExportConfig>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            gateway_socket: "/run/spline/gateway.sock".into(),
            runtime_dir: "/run/spline".into(),
            metrics_listen: None,
            user: None,
            confine: true,
            exports: Vec::new(),
        }
    }
}

/// One volume, served over NBD, as a vhost-user-blk device, or both.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ExportConfig {
    /// The volume to serve.
    pub volume: String,
    /// Name of the NBD export. Empty: the volume's name. Clients may also ask for the empty name.
    pub name: String,
    /// Description that `nbdinfo --list` shows.
    pub description: String,
    /// Refuse writes.
    pub read_only: bool,
    /// Allow other writers on this host. Only for clients that coordinate, such as those of a
    /// cluster file system. Without it, NBD clients can only read a volume that is also served to a
    /// guest by `vhost_socket`.
    pub shared: bool,
    /// Take the volume, once at the start, from another gateway that serves it. Only a flag,
    /// because a config file would make nebd take the volume again at every restart.
    #[serde(skip)]
    pub force: bool,
    /// Be the destination of a live migration: only read while another gateway has the volume, and
    /// take it over at the first write.
    pub migrate: bool,
    /// Unix socket for NBD clients.
    pub listen_unix: Option<PathBuf>,
    /// TCP address for NBD clients. Must be loopback unless `allow_insecure` is set.
    #[serde(with = "address")]
    pub listen_tcp: Option<SocketAddr>,
    /// Allow TCP clients from other hosts. NBD without TLS is open to everybody who can reach the
    /// port.
    pub allow_insecure: bool,
    /// Most NBD clients at a time. Further clients are turned away.
    pub max_connections: usize,
    /// Seconds that an NBD client may take for its handshake.
    #[serde(deserialize_with = "duration::in_seconds")]
    pub handshake_seconds: u64,
    /// Seconds until the log names an NBD client as stuck. A client is stuck if it neither reads
    /// its replies nor continues a write, while it holds more memory than its share and other
    /// clients wait for that memory. It stays connected, because its guest may only be paused.
    #[serde(deserialize_with = "duration::in_seconds")]
    pub stuck_seconds: u64,
    /// Block device of this host through which the volume is used, such as `/dev/nbd0`. The only
    /// export of its process, which must run as root; `user` applies to the part that serves the
    /// volume. Empty: none.
    pub nbd_device: String,
    /// Unix socket for a vhost-user front-end, such as QEMU.
    pub vhost_socket: Option<PathBuf>,
    /// Most queues that a guest may use.
    pub vhost_queues: u16,
    /// Most descriptors of one queue, a power of two.
    pub vhost_queue_size_max: u16,
    /// Threads that serve the queues. Unset: one for each queue, but at most as many as there are
    /// cores, and at most 4.
    pub vhost_threads: Option<u16>,
    /// Serial number of the device, at most 20 printable ASCII characters. Empty: the volume's name
    /// if it fits, else a number derived from it ([`crate::frontend::vhost::serial_number`]).
    pub serial: String,
}

impl Default for ExportConfig {
    fn default() -> Self {
        Self {
            volume: String::new(),
            name: String::new(),
            description: String::new(),
            read_only: false,
            shared: false,
            force: false,
            migrate: false,
            listen_unix: None,
            listen_tcp: None,
            allow_insecure: false,
            max_connections: 64,
            handshake_seconds: 10,
            stuck_seconds: 30,
            nbd_device: String::new(),
            vhost_socket: None,
            vhost_queues: QUEUES_MAX,
            vhost_queue_size_max: QUEUE_SIZE_MAX,
            vhost_threads: None,
            serial: String::new(),
        }
    }
}

/// Most exports of one process: they share its descriptors and its memory, and end together if it
/// dies.
pub const EXPORTS_MAX: usize = 64;
/// Most NBD clients that a config may allow. Each may hold its own share of memory in addition to
/// the common one ([`crate::frontend::nbd::memory_budget`]).
const CONNECTIONS_MAX: usize = 1024;
/// Longest export name or description, bytes, so that every client can show it whole.
const TEXT_BYTES_MAX: usize = 256;
/// Least descriptors of one queue: a request takes three.
const QUEUE_SIZE_MIN: u16 = 4;
/// Most threads of a device by default: four keep a gateway busy.
const THREADS_DEFAULT_MAX: u16 = 4;

/// The checked config of one export, with what it needs from the config of its process.
#[derive(Clone, Debug)]
pub struct ExportSettings {
    /// The gateway's unix socket.
    pub gateway_socket: PathBuf,
    /// Directory of the status files.
    pub runtime_dir: PathBuf,
    /// The volume.
    pub volume: VolumeName,
    /// The export's name.
    pub name: String,
    /// One line for humans; may be empty.
    pub description: String,
    /// Refuse writes.
    pub read_only: bool,
    /// Other writers on this host are allowed.
    pub shared: bool,
    /// Take the volume from another gateway, once at the start.
    pub force: bool,
    /// Wait for the volume, and take it over once.
    pub migrate: bool,
    /// What the kernel knows of the volume, if this process takes over its device from another one.
    pub known: Option<KnownSession>,
    /// Served over NBD.
    pub nbd: Option<NbdSettings>,
    /// Served as a vhost-user-blk device. At least one of the two is set.
    pub vhost: Option<VhostSettings>,
}

impl ExportSettings {
    /// The block device of this host, if the volume is used through one.
    pub fn device(&self) -> Option<Device> {
        self.nbd.as_ref().and_then(|nbd| nbd.device)
    }

    /// Whether NBD clients can only read: because the config says so, or because a guest uses the
    /// volume as its disk. Two writers that do not know of each other destroy a file system.
    pub fn nbd_is_read_only(&self) -> bool {
        self.read_only || (self.vhost.is_some() && !self.shared)
    }
}

/// How an export is served over NBD.
#[derive(Clone, Debug)]
pub struct NbdSettings {
    /// Unix socket for clients.
    pub listen_unix: Option<PathBuf>,
    /// TCP address for clients.
    pub listen_tcp: Option<SocketAddr>,
    /// The block device whose only client is the kernel. At least one of the three is set; this one
    /// only alone.
    pub device: Option<Device>,
    /// Most clients at a time.
    pub max_connections: usize,
    /// How long a handshake may take.
    pub handshake_timeout: Duration,
    /// How long a client may hold memory that others wait for, without taking or sending anything,
    /// before the log names it.
    pub stuck_limit: Duration,
}

impl NbdSettings {
    /// How the volume is used.
    pub fn kind(&self) -> Kind {
        if self.device.is_some() { Kind::Device } else { Kind::Nbd }
    }
}

/// How an export is served as a vhost-user-blk device.
#[derive(Clone, Debug)]
pub struct VhostSettings {
    /// Unix socket for the front-end.
    pub socket: PathBuf,
    /// Most queues, 1 to 16.
    pub queues: u16,
    /// Most descriptors of one queue, a power of two up to 1024.
    pub queue_size_max: u16,
    /// Threads that serve them, 1 to `queues`.
    pub threads: u16,
    /// At most 20 bytes of printable ASCII. `None`: a serial number is derived from the volume.
    pub serial: Option<String>,
}

impl Config {
    /// Makes all paths absolute.
    ///
    /// # Errors
    /// If the current directory is not known, or a socket's path is too long.
    pub fn expand_paths(&mut self) -> anyhow::Result<()> {
        path::expand_socket("gateway_socket", &mut self.gateway_socket)?;
        path::expand("runtime_dir", &mut self.runtime_dir)?;
        for export in &mut self.exports {
            if let Some(socket) = &mut export.listen_unix {
                path::expand_socket("listen_unix", socket)?;
            }
            if let Some(socket) = &mut export.vhost_socket {
                path::expand_socket("vhost_socket", socket)?;
            }
        }
        Ok(())
    }

    /// Checks values that their types do not limit. Returns at least one export; no two have the
    /// same volume or socket.
    ///
    /// # Errors
    /// The first mistake, and how to correct it.
    pub fn check(&self) -> anyhow::Result<Vec<ExportSettings>> {
        ensure!(
            !self.exports.is_empty(),
            "no volume given: use --volume, or [[export]] with volume = \"disk0\""
        );
        ensure!(
            self.exports.len() <= EXPORTS_MAX,
            "too many exports for one process, start a second process: exports={} \
             limit={EXPORTS_MAX}",
            self.exports.len()
        );
        if let Some(user) = &self.user {
            ensure!(
                !user.is_empty(),
                "user must not be empty; leave it out to keep the user that started nebd"
            );
            Account::find(user)?.check().context("user")?;
        }

        let mut checked = Vec::new();
        for export in &self.exports {
            let context = || format!("export of volume={:?}", export.volume);
            checked.push(export.check(self).with_context(context)?);
        }
        ensure!(
            checked.len() == 1 || checked.iter().all(|export| export.device().is_none()),
            "an export with nbd_device needs a process of its own: exports={}",
            checked.len()
        );

        distinct("volume", self.exports.iter().map(|export| &export.volume))?;
        distinct(
            "socket",
            (self
                .exports
                .iter()
                .flat_map(|export| export.listen_unix.iter().chain(&export.vhost_socket)))
            .chain([&self.gateway_socket]),
        )?;
        let mut listening = vec![("metrics_listen", self.metrics_listen)];
        listening.extend(self.exports.iter().map(|export| ("listen_tcp", export.listen_tcp)));
        address::check_distinct(&listening).map_err(Error::msg)?;
        Ok(checked)
    }
}

fn distinct<T: Eq + std::hash::Hash + std::fmt::Debug>(
    key: &str,
    values: impl Iterator<Item = T>,
) -> anyhow::Result<()> {
    let mut seen = HashSet::new();
    for value in values {
        if let Some(twice) = seen.replace(value) {
            bail!("{key} is used twice, each needs its own: {key}={twice:?}");
        }
    }
    Ok(())
}

impl ExportConfig {
    fn check(&self, process: &Config) -> anyhow::Result<ExportSettings> {
        if self.volume.is_empty() {
            bail!("no volume given: set volume, such as volume = \"disk0\"");
        }
        let volume: VolumeName = self.volume.parse().map_err(Error::msg).context("volume")?;

        let listens =
            self.listen_unix.is_some() || self.listen_tcp.is_some() || self.vhost_socket.is_some();
        match (self.nbd_device.as_str(), listens) {
            ("", false) => {
                bail!("nowhere to listen: set listen_unix, listen_tcp, vhost_socket or nbd_device")
            }
            (device, true) if !device.is_empty() => bail!(
                "a volume that is a block device of this host can not be served in other ways \
                 too: nbd_device={device}"
            ),
            _ => {}
        }

        for (key, text) in [("name", &self.name), ("description", &self.description)] {
            let plain = text.len() <= TEXT_BYTES_MAX && !text.chars().any(char::is_control);
            ensure!(
                plain,
                "{key} must have at most {TEXT_BYTES_MAX} bytes and no control characters"
            );
        }

        let others =
            [("force", self.force), ("shared", self.shared), ("read_only", self.read_only)];
        for (key, is_set) in others {
            ensure!(
                !(self.migrate && is_set),
                "migrate is for the only writer of a guest's disk, and can not be combined with \
                 {key}; leave one of them out"
            );
        }
        let has_both = self.vhost_socket.is_some()
            && (self.listen_unix.is_some() || self.listen_tcp.is_some());
        ensure!(
            !(self.migrate && has_both),
            "with migrate a volume is served in one way only; leave out vhost_socket, or \
             listen_unix and listen_tcp"
        );

        Ok(ExportSettings {
            gateway_socket: process.gateway_socket.clone(),
            runtime_dir: process.runtime_dir.clone(),
            volume,
            name: if self.name.is_empty() { self.volume.clone() } else { self.name.clone() },
            description: self.description.clone(),
            read_only: self.read_only,
            shared: self.shared,
            force: self.force,
            migrate: self.migrate,
            known: None,
            nbd: self.check_nbd()?,
            vhost: self.check_vhost()?,
        })
    }

    fn check_nbd(&self) -> anyhow::Result<Option<NbdSettings>> {
        if let Some(address) = self.listen_tcp
            && !address.ip().is_loopback()
            && !self.allow_insecure
        {
            bail!(
                "plain NBD has no encryption and no passwords, so it listens on loopback only; \
                 serve other hosts over TLS (docs/guides/nbd-tls.md), or, on a network that you \
                 trust, use --allow-insecure or allow_insecure = true: listen_tcp={address}"
            );
        }
        ensure!(
            (1..=CONNECTIONS_MAX).contains(&self.max_connections),
            "max_connections must be 1 to {CONNECTIONS_MAX}: max_connections={}",
            self.max_connections
        );
        for (key, seconds) in
            [("handshake_seconds", self.handshake_seconds), ("stuck_seconds", self.stuck_seconds)]
        {
            ensure!((1..=3600).contains(&seconds), "{key} must be 1 to 3600: {key}={seconds}");
        }

        let device = Some(self.nbd_device.as_str()).filter(|device| !device.is_empty());
        let device = device.map(str::parse).transpose().context("nbd_device")?;
        if self.listen_unix.is_none() && self.listen_tcp.is_none() && device.is_none() {
            return Ok(None);
        }
        Ok(Some(NbdSettings {
            device,
            listen_unix: self.listen_unix.clone(),
            listen_tcp: self.listen_tcp,
            max_connections: self.max_connections,
            handshake_timeout: Duration::from_secs(self.handshake_seconds),
            stuck_limit: Duration::from_secs(self.stuck_seconds),
        }))
    }

    fn check_vhost(&self) -> anyhow::Result<Option<VhostSettings>> {
        let Self { vhost_queues: queues, vhost_queue_size_max: size, serial, .. } = self;
        ensure!(
            (1..=QUEUES_MAX).contains(queues),
            "vhost_queues must be 1 to {QUEUES_MAX}: vhost_queues={queues}"
        );
        ensure!(
            (QUEUE_SIZE_MIN..=QUEUE_SIZE_MAX).contains(size) && size.is_power_of_two(),
            "vhost_queue_size_max must be a power of two from {QUEUE_SIZE_MIN} to \
             {QUEUE_SIZE_MAX}: vhost_queue_size_max={size}"
        );
        if let Some(threads) = self.vhost_threads {
            ensure!(
                (1..=*queues).contains(&threads),
                "vhost_threads must be 1 to the number of queues: vhost_threads={threads} \
                 vhost_queues={queues}"
            );
        }
        ensure!(
            serial.len() <= SERIAL_BYTES
                && serial.chars().all(|c| c == ' ' || c.is_ascii_graphic()),
            "serial must have at most {SERIAL_BYTES} printable ASCII characters: serial={serial:?}"
        );

        let Some(socket) = self.vhost_socket.clone() else { return Ok(None) };
        let threads = self.vhost_threads.unwrap_or_else(|| default_threads(*queues));
        let serial = Some(serial.clone()).filter(|serial| !serial.is_empty());
        Ok(Some(VhostSettings { socket, queues: *queues, queue_size_max: *size, threads, serial }))
    }
}

fn default_threads(queues: u16) -> u16 {
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get());
    queues.min(THREADS_DEFAULT_MAX).min(u16::try_from(cores).unwrap_or(u16::MAX))
}

#[cfg(test)]
mod tests;
