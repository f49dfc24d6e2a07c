//! An export as a service of systemd: `spline-export@NAME.service` reads
//! `/run/spline-export/NAME.toml`, which is written here.
//!
//! Called by `guest_export`. Invariant: a service that may run has its config. Must not know when
//! an export may be replaced.

use super::SERVE_LIMIT;
use crate::exports::nbd_client::NbdAddress;
use crate::exports::nebd::status::{ExportStatus, Kind};
use crate::exports::nebd::{LOOK_EVERY, Listen, NebdSpec, files};
use crate::exports::systemctl;
use crate::flags;
use anyhow::{Context, bail, ensure};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// The directory of the configs.
pub(super) const DIR: &str = "/run/spline-export";
/// The line of a config whose export waits.
const MIGRATE: &str = "migrate = true\n";

/// Whether the services may write to this runtime directory.
pub(super) fn is_for(runtime_dir: &Path) -> bool {
    runtime_dir == Path::new(flags::RUNTIME_DIR)
}

/// The service of one export.
pub(super) struct Unit {
    instance: String,
}

impl Unit {
    fn new(kind: Kind, volume: &str, runtime_dir: &Path) -> Option<Self> {
        is_for(runtime_dir)
            .then(|| Self { instance: format!("{}.{}", files::plain(volume), kind.command()) })
    }

    /// The service, if this host can run it.
    pub(super) fn installed(kind: Kind, volume: &str, runtime_dir: &Path) -> Option<Self> {
        Self::new(kind, volume, runtime_dir).filter(|unit| systemctl::knows(&unit.name()))
    }

    /// The service, if it was started.
    pub(super) fn started(kind: Kind, volume: &str, runtime_dir: &Path) -> Option<Self> {
        Self::new(kind, volume, runtime_dir).filter(|unit| unit.config().exists())
    }

    pub(super) fn name(&self) -> String {
        format!("spline-export@{}.service", self.instance)
    }

    fn config(&self) -> PathBuf {
        Path::new(DIR).join(format!("{}.toml", self.instance))
    }

    /// Replaces the config at once, because the service may restart at any time. Its user can read
    /// it whatever the caller's umask is.
    fn configure(&self, text: &str) -> anyhow::Result<()> {
        let new = self.config().with_extension(std::process::id().to_string());
        fs::write(&new, text)
            .and_then(|()| fs::set_permissions(&new, Permissions::from_mode(0o644)))
            .and_then(|()| fs::rename(&new, self.config()))
            .with_context(|| {
                format!("can not write the config, use sudo: path={}", self.config().display())
            })
    }

    /// Starts the service, and waits until it serves. After an error the caller must stop it.
    pub(super) fn start(&self, spec: &NebdSpec) -> anyhow::Result<ExportStatus> {
        let unit = self.name();
        let deadline = Instant::now() + SERVE_LIMIT;
        self.configure(&toml(spec)?)?;
        systemctl::order(&["start", "--no-block", &unit])?;
        loop {
            let found = super::status_of(spec.listen.kind(), &spec.volume, &spec.runtime_dir)?;
            if let Some(found) = found.filter(|export| export.alive) {
                return Ok(found);
            }
            if systemctl::has_failed(&unit)? {
                let words = systemctl::last_words(&unit)
                    .unwrap_or_else(|| "nebd ended at its start".into());
                bail!("volume can not be exported: {words} log: journalctl --unit {unit}");
            }
            ensure!(
                Instant::now() < deadline,
                "nebd does not serve yet, check its gateway: waited={}s log: journalctl --unit \
                 {unit}",
                SERVE_LIMIT.as_secs()
            );
            std::thread::sleep(LOOK_EVERY);
        }
    }

    /// Makes later processes of the service ordinary exports, without the right to take the volume
    /// from another host.
    pub(super) fn end_migration(&self) -> anyhow::Result<()> {
        let text = fs::read_to_string(self.config())?;
        text.strip_suffix(MIGRATE).map_or(Ok(()), |ordinary| self.configure(ordinary))
    }

    /// Stops the service, and waits until it has ended.
    pub(super) fn stop(&self) -> anyhow::Result<()> {
        // At a shutdown the service is ordered after the one that stops the guests, which waits for
        // this command.
        systemctl::order(&["stop", "--job-mode=ignore-dependencies", &self.name()])?;
        fs::remove_file(self.config())
            .with_context(|| format!("can not remove the config: path={}", self.config().display()))
    }
}

fn toml(spec: &NebdSpec) -> anyhow::Result<String> {
    let line = |key: &str, value: &str| format!("{key} = {}\n", serde_json::Value::from(value));
    let mut text = line("gateway_socket", &spec.gateway.to_string_lossy())
        + "[[export]]\n"
        + &line("volume", &spec.volume);
    let (key, socket) = match &spec.listen {
        Listen::Nbd(NbdAddress::Unix(socket)) => ("listen_unix", socket),
        Listen::Vhost(device) => {
            text += &format!("vhost_queues = {}\n", device.queues);
            text.extend(device.serial.iter().map(|serial| line("serial", serial)));
            ("vhost_socket", &device.socket)
        }
        other => bail!("a service needs a unix socket: at={other}"),
    };
    let dir = spline_export::status::dir(&spec.runtime_dir);
    ensure!(
        socket.starts_with(&dir),
        "the service can only listen in {}, choose another path with --socket: socket={}",
        dir.display(),
        socket.display()
    );
    text += &line(key, &socket.to_string_lossy());
    text += &format!("read_only = {}\n", spec.read_only);
    text.extend(spec.migrate.then_some(MIGRATE));
    Ok(text)
}
