//! The unit that mounts a disk where its chunkservers expect it. They require it, so they never
//! start on the root file system. It is also the record of what `disk add` was asked for.

use crate::exports::systemctl::UNIT_DIR;
use std::path::{Path, PathBuf};

/// Disk NAME is mounted at this path with NAME behind it.
pub(crate) const MOUNT_DIR: &str = "/var/lib/spline/chunkserver";
const PREFIX: &str = "var-lib-spline-chunkserver-";
const HEADER: &str = "# Written by spline disk add. spline disk rm deletes it.\n";

/// What is mounted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Source {
    /// A file system that was made for the disk. The `path` of its device may change at each boot.
    Device { uuid: String, path: String },
    /// A directory of the file system that is mounted at `mount_point`.
    Directory { path: String, mount_point: String },
}

/// The content of a unit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MountUnit {
    pub(crate) source: Source,
    /// How many share the disk.
    pub(crate) chunkservers: u8,
}

impl MountUnit {
    /// The name of a disk's unit.
    pub(crate) fn name(disk: &str) -> String {
        format!("{PREFIX}{disk}.mount")
    }

    pub(crate) fn path(disk: &str) -> PathBuf {
        Path::new(UNIT_DIR).join(Self::name(disk))
    }

    /// The disk whose unit has this name.
    pub(crate) fn disk_of(unit: &str) -> Option<&str> {
        unit.strip_prefix(PREFIX)?.strip_suffix(".mount")
    }

    /// Whether a path stands for itself in a unit.
    pub(crate) fn takes(path: &str) -> bool {
        let is_plain = |letter: char| letter.is_alphanumeric() || "/._-+:@, ".contains(letter);
        path.chars().all(is_plain) && path.trim() == path
    }

    /// With udev, systemd waits for the link to the file system. A container has neither, and its
    /// devices keep their names.
    pub(crate) fn text(&self, disk: &str, has_udev: bool) -> String {
        let (details, what, kind, option) = match &self.source {
            Source::Device { uuid, path } => {
                let what =
                    if has_udev { format!("/dev/disk/by-uuid/{uuid}") } else { path.clone() };
                (format!("X-Uuid={uuid}\nX-Device={path}"), what, "ext4", "noatime")
            }
            // ZFS mounts without units of systemd.
            Source::Directory { path, mount_point } => {
                let details =
                    format!("After=zfs-mount.service\nAssertPathIsMountPoint={mount_point}");
                (details, path.clone(), "none", "bind")
            }
        };
        format!(
            "{HEADER}[Unit]\nDescription=Spline disk {disk}\nX-Chunkservers={}\n{details}\n\n\
             [Mount]\nWhat={what}\nWhere={MOUNT_DIR}/{disk}\nType={kind}\n\
             Options={option},nofail\n",
            self.chunkservers
        )
    }

    /// `None` for a unit that somebody else has written.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let text = text.strip_prefix(HEADER)?;
        let value = |key| text.lines().find_map(|line| line.strip_prefix(key)).map(str::to_owned);

        let source = match value("X-Uuid=") {
            Some(uuid) => Source::Device { uuid, path: value("X-Device=")? },
            None => Source::Directory {
                path: value("What=")?,
                mount_point: value("AssertPathIsMountPoint=")?,
            },
        };
        Some(Self { source, chunkservers: value("X-Chunkservers=")?.parse().ok()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_has_its_golden_text_and_reads_back() {
        let source = Source::Device { uuid: "1-2".into(), path: "/dev/sdb".into() };
        let device = MountUnit { source, chunkservers: 2 };
        let golden = "# Written by spline disk add. spline disk rm deletes it.\n[Unit]\n\
                      Description=Spline disk disk3\nX-Chunkservers=2\nX-Uuid=1-2\n\
                      X-Device=/dev/sdb\n\n\
                      [Mount]\nWhat=/dev/disk/by-uuid/1-2\n\
                      Where=/var/lib/spline/chunkserver/disk3\nType=ext4\nOptions=noatime,nofail\n";
        assert_eq!(device.text("disk3", true), golden);

        let source =
            Source::Directory { path: "/srv/a b/c".into(), mount_point: "/srv/a b".into() };
        for unit in [device, MountUnit { source, chunkservers: 1 }] {
            for has_udev in [true, false] {
                assert_eq!(MountUnit::parse(&unit.text("disk3", has_udev)).as_ref(), Some(&unit));
            }
        }
        assert_eq!(MountUnit::parse(&golden[1..]), None);
    }

    #[test]
    fn a_path_that_systemd_would_read_otherwise_is_refused() {
        assert!(MountUnit::takes("/srv/größe 1/a-b"));
        for path in ["/srv/%H", "/srv/a\nType=nfs", "/srv/a\\", "/srv/a ", "/srv/\"a\""] {
            assert!(!MountUnit::takes(path), "{path}");
        }
    }
}
