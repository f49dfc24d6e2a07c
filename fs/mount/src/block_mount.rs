//! Mounts with the type `fuseblk`, the only one to which Linux passes `sync`, `syncfs` and `umount`
//! on. That type needs a block device, so it gets an empty loop device, which the kernel detaches
//! when the mount ends.
//!
//! Called by `mount_point`, as root. Must not know the options.

use crate::sys;
use anyhow::{Context, ensure};
use rustix::fs::{MemfdFlags, memfd_create};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::{Component, Path};

/// The first release of Linux that sends `SYNCFS` to such a mount.
const FIRST_KERNEL: [u32; 2] = [6, 18];
const LOOP_CONTROL: &str = "/dev/loop-control";
/// Other programs may take a free loop device first.
const ATTACH_TRIES: usize = 64;

/// Calls `mount` while `name` is the relative path of a new loop device. The table of mounts then
/// shows the name as the source. Afterwards the working directory is the root.
pub(crate) fn with_device_at(
    name: &str,
    mount: impl FnOnce() -> io::Result<()>,
) -> anyhow::Result<()> {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    ensure!(sends_syncs(&release), "Linux {release} is older than 6.18");
    let name = Path::new(name);
    ensure!(name.components().all(|it| matches!(it, Component::Normal(_))), "the name is a path");

    let device = LoopDevice::attach().context("no loop device is available")?;
    let scratch = sys::detached_tmpfs().context("cannot make a tmpfs")?;
    rustix::process::fchdir(&scratch)?;
    let mounted = (|| {
        name.parent().map_or(Ok(()), fs::create_dir_all)?;
        std::os::unix::fs::symlink(&device.path, name)?;
        mount()
    })();
    // The mount may stand, so this must not fail it.
    let _ = std::env::set_current_dir("/");
    mounted.context("the kernel refuses the type fuseblk")
}

fn sends_syncs(release: &str) -> bool {
    let numbers = release.split(|sign: char| !sign.is_ascii_digit());
    numbers.map_while(|it| it.parse::<u32>().ok()).ge(FIRST_KERNEL)
}

/// It stays attached while it is open or mounted.
struct LoopDevice {
    path: String,
    _open: File,
}

impl LoopDevice {
    fn attach() -> anyhow::Result<Self> {
        let open = |path: &str| {
            let opened = File::options().read(true).write(true).open(path);
            opened.with_context(|| format!("cannot open {path}"))
        };
        let control = open(LOOP_CONTROL)?;
        let empty = memfd_create("spline-mount", MemfdFlags::CLOEXEC)?;

        for _ in 0..ATTACH_TRIES {
            let path = format!("/dev/loop{}", sys::free_loop_device(control.as_fd())?);
            let device = open(&path)?;
            match sys::attach_loop_device(device.as_fd(), empty.as_fd()) {
                Ok(()) => return Ok(Self { path, _open: device }),
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
                Err(error) => return Err(error).context(path),
            }
        }
        anyhow::bail!("other programs have taken {ATTACH_TRIES} in a row")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernels_are_compared_by_their_numbers() {
        for release in ["6.1.0-40-amd64", "6.9", "6.17.13", "5.19.0", ""] {
            assert!(!sends_syncs(release), "{release}");
        }
        for release in ["6.18.0-rc1", "6.18+deb14", "7.0.2", "10.1"] {
            assert!(sends_syncs(release), "{release}");
        }
    }
}
