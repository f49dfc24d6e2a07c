//! Turns Btrfs's copy-on-write off for a store.
//!
//! With it, each overwrite takes new space, and the disk fills although no data is added. Btrfs's
//! checksums go with it; the store has its own.

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use std::fs::File;
use std::io;
use std::path::Path;

/// `BTRFS_SUPER_MAGIC` of statfs(2).
const BTRFS: u32 = 0x9123_683e;

/// Whether files that are made in this directory are on Btrfs, and get its copy-on-write.
///
/// # Errors
/// If the directory can not be read.
pub fn is_on(dir: &Path) -> io::Result<bool> {
    let dir = File::open(dir)?;
    let is_btrfs = rustix::fs::fstatfs(&dir)?.f_type as u32 == BTRFS;
    Ok(is_btrfs && !ioctl_getflags(&dir)?.contains(IFlags::NOCOW))
}

/// Files and directories that are made in `dir` afterwards inherit the attribute.
pub(super) fn turn_off(dir: &Path) -> io::Result<()> {
    if is_on(dir)? {
        let dir = File::open(dir)?;
        ioctl_setflags(&dir, ioctl_getflags(&dir)? | IFlags::NOCOW)?;
    }
    Ok(())
}
