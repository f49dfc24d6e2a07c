//! An export as a service of systemd: `spline-export@NAME.service` reads
//! `/run/spline-export/NAME.toml`, which is written here.
//!
//! Called by `guest_export` and `doctor`. Invariant: a service that may run has its config. Must
//! not know when an export may be replaced.

use super::SERVE_LIMIT;
use crate::config_file::{self, setting};
use crate::exports::nbd_client::NbdAddress;
use crate::exports::nebd::status::{ExportStatus, Kind};
use crate::exports::nebd::{Exposure, Listen, NebdSpec, files};
use crate::exports::systemctl;
use crate::flags;
use crate::ui::wait::Wait;
use anyhow::{Context, bail, ensure};
use std::fs;
use std::path::{Path, PathBuf};

/// The directory of the configs.
pub(super) const DIR: &str = "/run/spline-export";
/// The directory of the configs of exports that start at boot. Their services copy them to [`DIR`].
const BOOT_DIR: &str = "/etc/spline/export";
/// The line of a config whose export waits.
const MIGRATE: &str = "migrate = true\n";
/// The environment of a service that takes its volume from another host. nebd accepts that only as
/// a flag.
const FORCE: &str = "NEBD_FLAGS=--force\n";

/// Whether the services may write to this runtime directory.
pub(super) fn is_for(runtime_dir: &Path) -> bool {
    runtime_dir == Path::new(flags::RUNTIME_DIR)
}

/// The volume of a service that `export start --at-boot` has enabled.
pub(crate) fn volume_at_boot(unit: &str) -> Option<String> {
    let instance = unit.strip_prefix("spline-export@")?.strip_suffix(".service")?.to_owned();
    let text = fs::read_to_string(Unit { instance }.boot_config()).ok()?;
    config_file::value(&text, "volume")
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

    fn environment(&self) -> PathBuf {
        Path::new(DIR).join(format!("{}.env", self.instance))
    }

    /// Sets whether the service's next process takes the volume from another host.
    fn set_force(&self, force: bool) -> anyhow::Result<()> {
        let path = self.environment();
        let changed = match force {
            true => config_file::replace_shared(&path, FORCE),
            false if path.exists() => fs::remove_file(&path),
            false => Ok(()),
        };
        changed
            .with_context(|| format!("cannot change this file, use sudo: path={}", path.display()))
    }

    /// Replaces the config at once, because the service may restart at any time.
    fn configure(&self, text: &str) -> anyhow::Result<()> {
        config_file::replace_shared(&self.config(), text).with_context(|| {
            format!("can not write the config, use sudo: path={}", self.config().display())
        })
    }

    /// Starts the service, and waits until it serves. After an error the caller must stop it.
    pub(super) fn start(&self, spec: &NebdSpec, reach: Exposure) -> anyhow::Result<ExportStatus> {
        let unit = self.name();
        let wait = Wait::at_most(SERVE_LIMIT);
        self.configure(&toml(spec, reach)?)?;
        self.set_force(spec.force && !spec.migrate)?;
        systemctl::order(&["start", "--no-block", &unit])?;
        loop {
            let found = super::status_of(spec.listen.kind(), &spec.volume, &spec.runtime_dir)?;
            if let Some(found) = found.filter(|export| export.alive) {
                // A later process must not take the volume back.
                self.set_force(false)?;
                if self.boot_config().exists() {
                    self.save_config()?;
                }
                return Ok(found);
            }
            if systemctl::has_failed(&unit)? {
                let words = systemctl::last_words(&unit)
                    .unwrap_or_else(|| "nebd ended at its start".into());
                bail!("volume can not be exported: {words} log: journalctl --unit {unit}");
            }
            ensure!(
                wait.goes_on_blocking(),
                "nebd does not serve yet, check its gateway: waited={}s log: journalctl --unit \
                 {unit}",
                SERVE_LIMIT.as_secs()
            );
        }
    }

    fn boot_config(&self) -> PathBuf {
        Path::new(BOOT_DIR).join(format!("{}.toml", self.instance))
    }

    fn drop_in(&self) -> PathBuf {
        Path::new(systemctl::UNIT_DIR).join(format!("{}.d/at-boot.conf", self.name()))
    }

    /// After a boot, an export must not take its volume from another host.
    fn save_config(&self) -> anyhow::Result<()> {
        let text = fs::read_to_string(self.config())?;
        Ok(config_file::replace(&self.boot_config(), text.strip_suffix(MIGRATE).unwrap_or(&text))?)
    }

    /// Has the service, which is started, start at each boot too.
    pub(super) fn enable(&self) -> anyhow::Result<()> {
        self.save_config()?;
        // The + gives the command the rights of root. Guests start after this service, and must not
        // wait for ever if its volume is not to be had.
        let text = format!(
            "[Service]\nExecStartPre=+sh -c 'test -e {DIR}/%i.toml || cp -p {BOOT_DIR}/%i.toml \
             {DIR}'\nTimeoutStartSec=90\n\n[Install]\nWantedBy=spline.target\n"
        );
        config_file::replace(&self.drop_in(), &text)?;
        systemctl::order(&["enable", "spline.target", &self.name()])
    }

    /// Undoes [`Unit::enable`], also in part. Returns whether there was something to undo.
    pub(super) fn disable(kind: Kind, volume: &str, runtime_dir: &Path) -> anyhow::Result<bool> {
        let unit = Self::new(kind, volume, runtime_dir);
        let Some(unit) = unit.filter(|unit| unit.boot_config().exists()) else { return Ok(false) };
        systemctl::order(&["disable", &unit.name()])?;
        config_file::delete_with_directory(&unit.drop_in())?;
        systemctl::order(&["daemon-reload"])?;
        fs::remove_file(unit.boot_config())?;
        Ok(true)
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
        self.set_force(false)?;
        fs::remove_file(self.config())
            .with_context(|| format!("can not remove the config: path={}", self.config().display()))
    }
}

fn toml(spec: &NebdSpec, reach: Exposure) -> anyhow::Result<String> {
    let dir = spline_export::status::dir(&spec.runtime_dir);
    let socket = |key, path: &Path| {
        ensure!(
            path.starts_with(&dir),
            "the service can only listen in {}, choose another path with --socket: socket={}",
            dir.display(),
            path.display()
        );
        Ok(setting(key, path.to_string_lossy()))
    };

    let mut text = setting("gateway_socket", spec.gateway.to_string_lossy());
    text.extend(spec.metrics.map(|address| setting("metrics_listen", address.to_string())));
    text += &("[[export]]\n".to_owned() + &setting("volume", &*spec.volume));
    match &spec.listen {
        Listen::Nbd(NbdAddress::Unix(path)) => text += &socket("listen_unix", path)?,
        Listen::Nbd(NbdAddress::Tcp(address)) => {
            text += &setting("listen_tcp", address.to_string());
            text += &setting("allow_insecure", reach == Exposure::Insecure);
        }
        Listen::Vhost(device) => {
            text += &setting("vhost_queues", device.queues);
            text.extend(device.threads.map(|threads| setting("vhost_threads", threads)));
            text.extend(device.serial.iter().map(|serial| setting("serial", &**serial)));
            text += &socket("vhost_socket", &device.socket)?;
        }
        other @ Listen::Device(_) => bail!("a service needs a socket: at={other}"),
    }

    text += &setting("read_only", spec.read_only);
    text.extend(spec.shared.then(|| setting("shared", true)));
    text.extend(spec.migrate.then_some(MIGRATE));
    Ok(text)
}
