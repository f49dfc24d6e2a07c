//! Turns Btrfs's copy-on-write off for a store.
//!
//! With it, each overwrite takes new space, and the disk fills although no data is added. Btrfs's
//! checksums go with it; the store has its own.

use libc::c_int;
use nix::errno::Errno;
use nix::sys::statfs::{BTRFS_SUPER_MAGIC, statfs};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

/// The attribute that `chattr +C` sets: ioctl_iflags(2).
const FS_NOCOW_FL: c_int = 0x0080_0000;

/// Whether files that are made in this directory are on Btrfs, and get its copy-on-write.
///
/// # Errors
/// If the attributes of a directory on Btrfs can not be read.
pub fn is_on(dir: &Path) -> io::Result<bool> {
    let is_btrfs = statfs(dir).is_ok_and(|found| found.filesystem_type() == BTRFS_SUPER_MAGIC);
    Ok(is_btrfs && attributes(&File::open(dir)?)? & FS_NOCOW_FL == 0)
}

/// Files and directories that are made in `dir` afterwards inherit the attribute.
pub(super) fn turn_off(dir: &Path) -> io::Result<()> {
    if is_on(dir)? {
        let dir = File::open(dir)?;
        let wanted = attributes(&dir)? | FS_NOCOW_FL;
        // SAFETY: the request reads one int, which outlives the call.
        Errno::result(unsafe {
            libc::ioctl(dir.as_raw_fd(), libc::FS_IOC_SETFLAGS, &raw const wanted)
        })?;
    }
    Ok(())
}

fn attributes(file: &File) -> io::Result<c_int> {
    let mut found: c_int = 0;
    // SAFETY: the request writes one int, which outlives the call.
    Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), libc::FS_IOC_GETFLAGS, &raw mut found) })?;
    Ok(found)
}
