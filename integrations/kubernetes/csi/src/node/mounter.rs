//! File systems and mounts, by Linux's usual programs.

use super::mount_table::{self, Entry};
use crate::capability::FileSystem;
use crate::program::{output, run, text};
use spline_nbd_device::Device;
use spline_types::ByteSize;
use std::path::{Path, PathBuf};
use tokio::process::Command;
use tonic::Status;

/// The exit status of `blkid` that has recognised nothing, or could not read.
const NOTHING_FOUND: i32 = 2;
/// The defaults of `mkfs.xfs` for Linux 5.15, all of which 5.14 knows too. Part of xfsprogs.
const XFS_FEATURES: &str = "options=/usr/share/xfsprogs/mkfs/lts_5.15.conf";
/// Before Linux 5.15, an ext4 with an orphan file can not be written after a newer node has died.
const EXT4_FEATURES: &str = "^orphan_file";

/// A file system on an NBD device, or such a device itself, at a path.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mount {
    /// Where it is.
    pub path: PathBuf,
    /// The device.
    pub device: Device,
    /// The type of its file system; `None` for the device itself.
    pub file_system: Option<String>,
    /// This mount refuses writes.
    pub is_read_only: bool,
    /// The file system refuses writes although this mount does not, as it does after an error.
    pub is_aborted: bool,
}

/// What the node does with devices. Tests without root have their own.
#[tonic::async_trait]
pub trait Mounter: Send + Sync {
    /// All mounts of NBD devices.
    fn mounts(&self) -> Result<Vec<Mount>, Status>;
    /// The size that the kernel knows.
    fn size(&self, device: Device) -> ByteSize;
    /// The type of what the device holds. `None` does not mean that it holds nothing.
    async fn probe(&self, device: Device) -> Result<Option<String>, Status>;
    /// Makes a file system, whatever the device holds.
    async fn format(&self, device: Device, kind: FileSystem) -> Result<(), Status>;
    /// Mounts a file system.
    async fn mount(
        &self,
        device: Device,
        kind: FileSystem,
        flags: &[String],
        at: &Path,
    ) -> Result<(), Status>;
    /// Makes a mounted file system, or a device, visible at another path too.
    async fn bind(&self, source: &Path, at: &Path) -> Result<(), Status>;
    /// Makes one mount refuse writes.
    async fn make_read_only(&self, at: &Path) -> Result<(), Status>;
    /// Ends the newest mount at a path.
    async fn unmount(&self, at: &Path) -> Result<(), Status>;
    /// Lets a mounted file system fill its device.
    async fn grow(&self, device: Device, kind: FileSystem, at: &Path) -> Result<(), Status>;
}

/// The real one.
#[derive(Debug)]
pub struct Linux;

#[tonic::async_trait]
impl Mounter for Linux {
    fn mounts(&self) -> Result<Vec<Mount>, Status> {
        Ok(mount_table::read()?.into_iter().filter_map(of_device).collect())
    }

    fn size(&self, device: Device) -> ByteSize {
        ByteSize(device.taken().map_or(0, |connection| connection.size))
    }

    async fn probe(&self, device: Device) -> Result<Option<String>, Status> {
        let mut blkid = Command::new("blkid");
        blkid.args(["--probe", "--match-tag", "TYPE", "--output", "value", &device.to_string()]);
        let output = output(&mut blkid).await?;
        if output.status.code() == Some(NOTHING_FOUND) {
            return Ok(None);
        }
        Ok(Some(text(&blkid, &output)?).filter(|found| !found.is_empty()))
    }

    async fn format(&self, device: Device, kind: FileSystem) -> Result<(), Status> {
        let mut mkfs = Command::new(format!("mkfs.{}", kind.as_str()));
        run(mkfs.args(format_flags(kind)).arg(device.to_string())).await.map(drop)
    }

    async fn mount(
        &self,
        device: Device,
        kind: FileSystem,
        flags: &[String],
        at: &Path,
    ) -> Result<(), Status> {
        let mut mount = Command::new("mount");
        mount.args(["--no-mtab", "--types", kind.as_str()]);
        // A clone has the UUID of its source, which may be mounted here too.
        let nouuid = (kind == FileSystem::Xfs).then_some("nouuid");
        for flag in flags.iter().map(String::as_str).chain(nouuid) {
            mount.arg(format!("--options={flag}"));
        }
        run(mount.arg(device.to_string()).arg(at)).await.map(drop)
    }

    async fn bind(&self, source: &Path, at: &Path) -> Result<(), Status> {
        run(Command::new("mount").args(["--no-mtab", "--bind"]).args([source, at])).await.map(drop)
    }

    async fn make_read_only(&self, at: &Path) -> Result<(), Status> {
        let flags = ["--no-mtab", "--options=remount,bind,ro"];
        run(Command::new("mount").args(flags).arg(at)).await.map(drop)
    }

    async fn unmount(&self, at: &Path) -> Result<(), Status> {
        run(Command::new("umount").args(["--no-mtab", "--no-canonicalize"]).arg(at)).await.map(drop)
    }

    async fn grow(&self, device: Device, kind: FileSystem, at: &Path) -> Result<(), Status> {
        match kind {
            FileSystem::Ext4 => run(Command::new("resize2fs").arg(device.to_string())).await,
            FileSystem::Xfs => run(Command::new("xfs_growfs").arg("-d").arg(at)).await,
        }
        .map(drop)
    }
}

/// Blocks of 4 KiB, which the cluster writes fastest, and only features that the oldest supported
/// kernel knows, because a volume may move to any node. There is nothing to discard.
fn format_flags(kind: FileSystem) -> &'static [&'static str] {
    match kind {
        FileSystem::Ext4 => {
            &["-q", "-F", "-b", "4096", "-m", "0", "-E", "nodiscard", "-O", EXT4_FEATURES]
        }
        FileSystem::Xfs => &["-q", "-f", "-s", "size=4096", "-K", "-c", XFS_FEATURES],
    }
}

/// `None` if the mount is not of an NBD device.
fn of_device(entry: Entry) -> Option<Mount> {
    let is_device = matches!(&*entry.kind, "devtmpfs" | "tmpfs");
    let device = if is_device { entry.root.strip_prefix('/')? } else { &entry.source };
    Some(Mount {
        device: device.parse().ok()?,
        path: entry.path,
        file_system: (!is_device).then_some(entry.kind),
        is_read_only: entry.is_read_only,
        is_aborted: entry.is_file_system_read_only && !entry.is_read_only,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount_of(line: &str) -> Option<Mount> {
        mount_table::parse(line).and_then(of_device)
    }

    #[test]
    fn new_file_systems_suit_the_oldest_kernel() {
        assert!(format_flags(FileSystem::Ext4).ends_with(&["-O", "^orphan_file"]));
        assert!(format_flags(FileSystem::Xfs).ends_with(&["-c", XFS_FEATURES]));

        let recipe = include_str!("../../../../../packaging/build-image");
        assert!(
            recipe.contains(XFS_FEATURES.trim_start_matches("options=/")),
            "it checks the file"
        );
    }

    #[test]
    fn file_systems_and_bound_devices_are_found() {
        let files = mount_of("31 24 43:0 / /a\\040b rw,noatime shared:5 - ext4 /dev/nbd0 ro");
        let files = files.expect("a mount");
        assert_eq!((files.path, files.device), ("/a b".into(), Device(0)));
        assert_eq!((files.is_read_only, files.is_aborted), (false, true));

        let raw = mount_of("32 24 0:5 /nbd12 /c ro - devtmpfs udev rw,size=1k").expect("a mount");
        assert_eq!((raw.device, raw.file_system, raw.is_read_only), (Device(12), None, true));

        for other in
            ["1 0 0:5 / /dev rw - devtmpfs udev rw", "2 1 8:1 /nbd0 /d rw - xfs /dev/sda rw"]
        {
            assert_eq!(mount_of(other), None);
        }
    }
}
