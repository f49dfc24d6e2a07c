//! Asks systemd about the services that run a nebd.
//!
//! Called by `map`, `exports` and `setup`. Must not know what a service serves.

use anyhow::{Context, ensure};
use std::path::Path;
use std::process::{Command, Output, Stdio};

/// Where the units of an administrator are.
pub(crate) const UNIT_DIR: &str = "/etc/systemd/system";

/// Runs `systemctl`, which may fail.
pub(crate) fn systemctl(arguments: &[&str]) -> anyhow::Result<Output> {
    Command::new("systemctl").args(arguments).stdin(Stdio::null()).output().context("run systemctl")
}

/// Runs `systemctl`, which must succeed.
pub(crate) fn order(arguments: &[&str]) -> anyhow::Result<()> {
    let said = systemctl(arguments)?;
    ensure!(said.status.success(), "{}", String::from_utf8_lossy(&said.stderr).trim());
    Ok(())
}

/// Whether systemd runs here and knows the unit.
pub(crate) fn knows(unit: &str) -> bool {
    Path::new("/run/systemd/system").exists() && order(&["cat", unit]).is_ok()
}

/// Whether the unit's process has failed since the unit was started.
pub(crate) fn has_failed(unit: &str) -> anyhow::Result<bool> {
    let restarts = systemctl(&["show", "--value", "--property=NRestarts", unit])?;
    Ok(String::from_utf8_lossy(&restarts.stdout).trim() != "0")
}

/// The error with which the unit's nebd has last ended.
pub(crate) fn last_words(unit: &str) -> Option<String> {
    let log = Command::new("journalctl")
        .args(["--no-pager", "--output=cat", "--lines=20", "--unit", unit])
        .output()
        .ok()?;
    let log = String::from_utf8_lossy(&log.stdout);
    let mut errors = log.lines().filter_map(|line| line.strip_prefix("spline-nebd: "));
    errors.rfind(|line| !line.contains("nebd ended")).map(str::to_owned)
}
