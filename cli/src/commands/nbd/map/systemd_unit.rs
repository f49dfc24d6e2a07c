//! A device's nebd as a service of systemd: `spline-nbd@nbd0.service` reads
//! `/run/spline-nbd/nbd0.toml`, which is written here.
//!
//! Called by `map`. Must not know: the kernel's devices.

use crate::config_file::{self, setting};
use crate::exports::nebd::status::{ExportStatus, Kind};
use crate::exports::systemctl::{self, systemctl};
use crate::exports::{self, SERVE_LIMIT};
use crate::flags;
use crate::ui::wait::Wait;
use anyhow::{Context, bail};
use spline_nbd_device::{Device, RUN_DIR};
use std::path::{Path, PathBuf};

/// The user that serves the volume, where the package has made it.
const USER: &str = "spline-nebd";

fn name(device: Device) -> String {
    format!("spline-nbd@nbd{}.service", device.0)
}

fn config(device: Device) -> PathBuf {
    Path::new(RUN_DIR).join(format!("nbd{}.toml", device.0))
}

/// Whether systemd runs here and knows the unit.
pub(super) fn is_there() -> bool {
    systemctl::knows(&name(Device(0)))
}

/// Whether a unit runs for the device, which may not be connected yet.
pub(super) fn is_used(device: Device) -> bool {
    config(device).exists()
        && !systemctl(&["is-active", &name(device)]).is_ok_and(|said| {
            said.stdout.starts_with(b"inactive") || said.stdout.starts_with(b"failed")
        })
}

/// The volume of a device for which a unit runs.
pub(super) fn volume_of(device: Device) -> Option<String> {
    let text = std::fs::read_to_string(config(device)).ok().filter(|_| is_used(device))?;
    config_file::value(&text, "volume")
}

/// The device of a volume for which a unit runs.
pub(super) fn device_of(volume: &str) -> Option<Device> {
    let files =
        std::fs::read_dir(RUN_DIR).into_iter().flatten().flatten().map(|entry| entry.file_name());
    let mut devices =
        files.filter_map(|file| file.to_str()?.strip_suffix(".toml")?.parse::<Device>().ok());
    devices.find(|device| volume_of(*device).as_deref() == Some(volume))
}

/// Starts the unit. If `waits` is set, returns once the device is there.
///
/// # Errors
/// Why it does not start, in its own words.
pub(super) fn start(
    args: &flags::Export,
    device: Device,
    waits: bool,
) -> anyhow::Result<Option<ExportStatus>> {
    let user = args.user.as_deref().or_else(|| has_user().then_some(USER));
    let text = toml(args, device, user);
    std::fs::create_dir_all(RUN_DIR)
        .and_then(|()| std::fs::write(config(device), text))
        .context(RUN_DIR)?;
    // Not in the config, which is read again whenever the unit restarts.
    let once = config(device).with_extension("env");
    let _ = std::fs::remove_file(&once);
    if args.force {
        std::fs::write(&once, "FORCE=--force\n")?;
    } else if args.migrate {
        std::fs::write(&once, "MIGRATE=--migrate\n")?;
    }
    let unit = name(device);
    systemctl::order(&["start", "--no-block", &unit])?;
    if !waits {
        return Ok(None);
    }
    let served = wait(args, &unit);
    let _ = std::fs::remove_file(once);
    if served.is_err() {
        stop(device)?;
    }
    served.map(Some)
}

fn wait(args: &flags::Export, unit: &str) -> anyhow::Result<ExportStatus> {
    let wait = Wait::at_most(SERVE_LIMIT);
    loop {
        if let Some(found) =
            exports::serving(Kind::Device, &args.volume, &args.host.dir.runtime_dir, SERVE_LIMIT)?
        {
            return Ok(found);
        }
        if systemctl::has_failed(unit)? || !wait.goes_on_blocking() {
            bail!(
                "volume can not be mapped: {} log: journalctl --unit {unit}",
                systemctl::last_words(unit).as_deref().unwrap_or("its nebd does not serve yet")
            );
        }
    }
}

/// Stops the unit of a device, and forgets its config.
///
/// # Errors
/// If systemctl can not be run.
pub(super) fn stop(device: Device) -> anyhow::Result<()> {
    if is_used(device) {
        // Not waited for: at a shutdown, this runs while systemd stops the unit itself.
        systemctl(&["stop", "--no-block", &name(device)])?;
        let _ = std::fs::remove_file(config(device));
        let _ = std::fs::remove_file(config(device).with_extension("env"));
    }
    Ok(())
}

fn has_user() -> bool {
    let users = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    users.lines().any(|line| line.split(':').next() == Some(USER))
}

fn toml(args: &flags::Export, device: Device, user: Option<&str>) -> String {
    let mut text = setting("gateway_socket", args.host.gateway.to_string_lossy());
    text += &setting("runtime_dir", args.host.dir.runtime_dir.to_string_lossy());
    text.extend(user.map(|user| setting("user", user)));
    text.extend(args.metrics_listen.map(|address| setting("metrics_listen", address.to_string())));

    text += "[[export]]\n";
    text += &setting("volume", &*args.volume);
    text += &setting("nbd_device", device.to_string());
    text += &setting("read_only", args.read_only);
    text + &setting("shared", args.shared)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_text_of_a_config() {
        let dir = flags::RuntimeDir { runtime_dir: "/run/spline".into() };
        let host = flags::Host { gateway: "/run/spline/gateway.sock".into(), dir };
        let args = flags::Export { force: true, ..host.export("vm/web", true) };
        let expected = "gateway_socket = \"/run/spline/gateway.sock\"\n\
                        runtime_dir = \"/run/spline\"\n\
                        user = \"spline-nebd\"\n\
                        [[export]]\n\
                        volume = \"vm/web\"\n\
                        nbd_device = \"/dev/nbd2\"\n\
                        read_only = true\n\
                        shared = false\n";
        assert_eq!(toml(&args, Device(2), Some(USER)), expected);
    }
}
