//! The root file system of machines: Debian with systemd. mmdebstrap creates it once, under
//! `target/`.

use crate::tool;
use anyhow::Context;
use rustix::fs::{FlockOperation, flock};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

/// What a root file system contains.
pub(super) struct Recipe {
    /// Change this together with the recipe, so that the file system is created again.
    version: &'static str,
    packages: &'static str,
}

/// systemd as init, and an NBD client for units of tests.
pub(super) const PLAIN: Recipe =
    Recipe { version: "machine-root-1", packages: "--include=systemd-sysv,libnbd-bin" };
/// The same, as a host of virtual machines.
pub(super) const LIBVIRT: Recipe = Recipe {
    version: "libvirt-root-1",
    packages: "--include=systemd-sysv,libnbd-bin,libvirt-daemon-system,libvirt-clients,\
               qemu-system-x86,dbus,iproute2",
};
const SUITE: &str = "bookworm";
/// Removes files that nothing reads, and the distribution's timers, which would start jobs at any
/// time.
const STRIP: &str = r#"--customize-hook=cd "$1" && rm -rf usr/share/doc/* usr/share/man/* usr/share/locale/* var/cache/apt var/lib/apt/lists &&
	chroot . systemctl mask apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer e2scrub_all.timer e2scrub_reap.service &&
	mkdir -p var/log/journal"#;

/// The directory of the root file system, which is created if it does not exist.
///
/// # Errors
/// If it can not be created. mmdebstrap needs the network.
pub(super) fn find(recipe: &Recipe) -> anyhow::Result<PathBuf> {
    let own = std::env::current_exe()?;
    // target/debug/deps/test
    let target = own.ancestors().nth(3).context("a test lies in target")?;
    let path = target.join(recipe.version);
    let lock = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(target.join("machine-root.lock"))?;
    flock(&lock, FlockOperation::LockExclusive)?;
    if !path.exists() {
        make(recipe, &path)?;
    }
    Ok(path)
}

fn make(recipe: &Recipe, path: &Path) -> anyhow::Result<()> {
    let partial = path.with_extension("partial");
    let _ = std::fs::remove_dir_all(&partial);
    let mut command = Command::new("mmdebstrap");
    command.args(["--quiet", "--variant=minbase", recipe.packages, STRIP, SUITE]).arg(&partial);
    tool::run(&mut command).context("making the root of a machine")?;
    Ok(std::fs::rename(&partial, path)?)
}
