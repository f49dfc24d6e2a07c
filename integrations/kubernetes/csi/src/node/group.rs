//! Gives a volume to a pod's `fsGroup`. The kubelet leaves that to the driver, and does not pass
//! `fsGroupChangePolicy` on. So nothing changes if the root directory fits, as with
//! `OnRootMismatch`.
//!
//! Pods may change the volume meanwhile. So each file is opened once, without following a link, and
//! is then reached only through its descriptor.

use crate::status::internal;
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::process::Gid;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use tonic::Status;

/// Owner and group read and write.
const FILE_BITS: u32 = 0o660;
/// They also search, and new files inherit the group.
const DIRECTORY_BITS: u32 = 0o2770;
/// Each level keeps two descriptors open.
const DEPTH_MAX: usize = 400;

/// What gets the group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Reach {
    /// Of a shared volume, whose files may belong to other pods and hosts.
    Root,
    AllFiles,
}

/// `root` is where the volume is mounted.
pub(super) async fn give(root: &Path, group: Gid, reach: Reach) -> Result<(), Status> {
    let path = root.to_owned();
    let given = tokio::task::spawn_blocking(move || give_unless_done(&path, group, reach));

    match given.await.map_err(internal)? {
        Err(error) if error.kind() != ErrorKind::ReadOnlyFilesystem => Err(internal(format!(
            "can not give the volume to the pod's fsGroup; to start without that, leave fsGroup \
             out: {error}: group={} path={}",
            group.as_raw(),
            root.display()
        ))),
        _ => Ok(()),
    }
}

fn give_unless_done(root: &Path, group: Gid, reach: Reach) -> io::Result<()> {
    let root = Inode::open(root)?;
    if root.fits(group) {
        return Ok(());
    }

    if reach == Reach::AllFiles {
        root.give_contents(group, 0)?;
    }
    // Last, so that the next call finishes a walk that was interrupted.
    root.give(group)
}

struct Inode {
    file: File,
    metadata: Metadata,
}

impl Inode {
    fn open(path: &Path) -> io::Result<Self> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
        Ok(Self { metadata: file.metadata()?, file })
    }

    /// Leads to this inode, whatever has become of its name.
    fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.file.as_raw_fd()).into()
    }

    fn mode_with_group(&self) -> u32 {
        self.metadata.mode() | if self.metadata.is_dir() { DIRECTORY_BITS } else { FILE_BITS }
    }

    fn fits(&self, group: Gid) -> bool {
        self.metadata.gid() == group.as_raw() && self.metadata.mode() == self.mode_with_group()
    }

    fn give_contents(&self, group: Gid, depth: usize) -> io::Result<()> {
        if depth == DEPTH_MAX {
            return Err(io::Error::other(format!("directories are nested {DEPTH_MAX} deep")));
        }

        for entry in fs::read_dir(self.path())? {
            match entry.and_then(|entry| self.give_child(&entry.path(), group, depth)) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                given => given?,
            }
        }
        Ok(())
    }

    fn give_child(&self, path: &Path, group: Gid, depth: usize) -> io::Result<()> {
        let child = Self::open(path)?;
        let is_other_mount = child.metadata.dev() != self.metadata.dev();
        if is_other_mount {
            return Ok(());
        }

        if child.metadata.is_dir() {
            child.give_contents(group, depth + 1)?;
        }
        if child.fits(group) { Ok(()) } else { child.give(group) }
    }

    fn give(&self, group: Gid) -> io::Result<()> {
        let changed = rustix::fs::chownat(&self.file, "", None, Some(group), AtFlags::EMPTY_PATH);
        // Root is refused only by a file that is immutable or append-only.
        if changed == Err(rustix::io::Errno::PERM) {
            tracing::warn!(inode = self.metadata.ino(), "an immutable file keeps its group");
            return Ok(());
        }
        changed?;

        if self.metadata.is_symlink() {
            return Ok(());
        }
        // This also brings back setuid and setgid, which the change of the group has cleared.
        fs::set_permissions(self.path(), Permissions::from_mode(self.mode_with_group()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn of_a_shared_volume_only_the_root_changes() -> anyhow::Result<()> {
        let root = tempfile::tempdir()?;
        let file = root.path().join("private");
        File::create(&file)?.set_permissions(Permissions::from_mode(0o600))?;
        fs::set_permissions(root.path(), Permissions::from_mode(0o755))?;

        give(root.path(), rustix::process::getegid(), Reach::Root).await?;
        assert_eq!(fs::metadata(root.path())?.mode() & 0o7777, 0o2775);
        assert_eq!(fs::metadata(file)?.mode() & 0o7777, 0o600);
        Ok(())
    }
}
