//! Creates builds of the gateway that fail during an upgrade, for the gateway under test.
//!
//! Called by tests of upgrades. The name of a build says how it fails; the program `broken_gateway`
//! reads it.

use crate::workload::RECOVERY_LIMIT;
use anyhow::Context;
use spline_harness::{binaries, wait_until};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

/// Creates the build that fails as `name` says in `dir`, where no other user may write. `program`
/// is the path of `broken_gateway`.
///
/// # Errors
/// Those of the system.
pub fn build(dir: &Path, program: &Path, name: &str) -> anyhow::Result<PathBuf> {
    let (path, own) = (dir.join(name), dir.join("broken_gateway"));
    if !own.exists() {
        symlink(binaries::trusted_copy(program, dir)?, &own)?;
    }
    let real = binaries::find("spline-gateway")?;
    std::fs::write(dir.join(format!("{name}.real")), real.to_str().context("a path of letters")?)?;
    symlink(&own, &path)?;
    Ok(path)
}

/// Waits until `build` has reached the message at which it waits. Returns the process id of the
/// real gateway that it has started.
///
/// # Errors
/// If it does not reach the message.
pub fn reached(build: &Path) -> anyhow::Result<u32> {
    let path = build.with_extension("reached");
    wait_until("the message", RECOVERY_LIMIT, || {
        let told = std::fs::read_to_string(&path).unwrap_or_default();
        // The number is complete once its line ends.
        told.strip_suffix('\n').map(|pid| pid.parse().context("process id")).transpose()
    })
}

/// Lets a build that waits continue.
///
/// # Errors
/// Those of the system.
pub fn go_on(build: &Path) -> anyhow::Result<()> {
    Ok(std::fs::write(build.with_extension("go"), "")?)
}
