//! Finds out from sysfs on which disk a directory lies, and what kind of disk that is.

use spline_types::DiskClass;
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Most devices that are stacked on one another, such as LVM on LUKS on RAID.
const DEPTH_MAX: usize = 8;

/// The slowest comes last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Kind {
    Nvme,
    Ssd,
    Hdd,
}

/// `nvme`, `ssd` or `hdd`. `None` if the file system has no block device of its own, as with tmpfs,
/// Btrfs and ZFS.
pub(crate) fn detect(dir: &Path) -> Option<DiskClass> {
    let name = match kind_of(&in_sysfs(fs::metadata(dir).ok()?.dev()), DEPTH_MAX)? {
        Kind::Nvme => "nvme",
        Kind::Ssd => "ssd",
        Kind::Hdd => "hdd",
    };
    name.parse().ok()
}

/// A name that all directories of this host share which lie on the same disk, also in different
/// partitions, logical volumes, subvolumes of Btrfs or datasets of ZFS.
pub(crate) fn device_of(dir: &Path) -> Option<String> {
    let device = fs::metadata(dir).ok()?.dev();
    let of_source = || {
        let mounts = fs::read_to_string("/proc/self/mounts").ok()?;
        match mount_of(&mounts, &fs::canonicalize(dir).ok()?)? {
            Mount { source, kind: "zfs" } => Some(format!("zfs:{}", source.split('/').next()?)),
            Mount { source, kind: "btrfs" } => {
                name_of(&in_sysfs(fs::metadata(source).ok()?.rdev()))
            }
            _ => None,
        }
    };
    Some(name_of(&in_sysfs(device)).or_else(of_source).unwrap_or_else(|| device.to_string()))
}

#[derive(PartialEq, Eq, Debug)]
struct Mount<'a> {
    source: &'a str,
    kind: &'a str,
}

/// Finds the mount of a directory in the text of `/proc/self/mounts`.
fn mount_of<'a>(mounts: &'a str, dir: &Path) -> Option<Mount<'a>> {
    let above = mounts.lines().filter_map(|line| {
        let mut words = line.split(' ');
        let source = words.next()?;
        let point = words.next()?.replace("\\040", " ");
        let kind = words.next()?;
        dir.starts_with(&point).then_some((point.len(), Mount { source, kind }))
    });
    above.max_by_key(|(length, _)| *length).map(|(_, mount)| mount)
}

fn in_sysfs(device: u64) -> PathBuf {
    format!("/sys/dev/block/{}:{}", libc::major(device), libc::minor(device)).into()
}

/// The whole disks of which a device is made.
fn disks_of(device: &Path, depth: usize) -> BTreeSet<PathBuf> {
    let Ok(mut disk) = fs::canonicalize(device) else { return BTreeSet::new() };
    if disk.join("partition").exists() {
        disk.pop();
    }

    let parts = fs::read_dir(disk.join("slaves")).into_iter().flatten().flatten();
    let below = parts.filter_map(|part| Some(disks_of(&part.path(), depth.checked_sub(1)?)));
    let below = BTreeSet::from_iter(below.flatten());
    if below.is_empty() { [disk].into() } else { below }
}

fn name_of(device: &Path) -> Option<String> {
    let disks = disks_of(device, DEPTH_MAX);
    let names = Vec::from_iter(disks.iter().filter_map(|disk| disk.file_name()?.to_str()));
    (!names.is_empty()).then(|| names.join("+"))
}

/// A device that is made of others is as slow as the slowest of them.
fn kind_of(device: &Path, depth: usize) -> Option<Kind> {
    let kind = |disk: &PathBuf| {
        Some(match fs::read_to_string(disk.join("queue/rotational")).ok()?.trim() {
            "1" => Kind::Hdd,
            _ if disk.file_name()?.to_str()?.starts_with("nvme") => Kind::Nvme,
            _ => Kind::Ssd,
        })
    };
    disks_of(device, depth).iter().filter_map(kind).max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn partitions_and_stacked_devices_have_the_kind_of_their_slowest_disk() {
        let sysfs = tempfile::tempdir().expect("tempdir");
        let at = |path: &str| sysfs.path().join(path);
        for (disk, rotational) in [("nvme0n1", 0), ("sda", 0), ("sdb", 1), ("dm-0", 1), ("md0", 0)]
        {
            for dir in ["queue", "slaves", "p1"] {
                fs::create_dir_all(at(disk).join(dir)).expect("made");
            }
            fs::write(at(disk).join("queue/rotational"), format!("{rotational}\n")).expect("made");
            fs::write(at(disk).join("p1/partition"), "1\n").expect("made");
        }
        for (part, link) in
            [("nvme0n1/p1", "dm-0/slaves/a"), ("dm-0", "md0/slaves/a"), ("sdb", "md0/slaves/b")]
        {
            symlink(at(part), at(link)).expect("made");
        }

        let kinds = ["nvme0n1/p1", "sda", "sdb/p1", "dm-0", "md0", "none"];
        assert_eq!(
            kinds.map(|device| kind_of(&at(device), DEPTH_MAX)),
            [Kind::Nvme, Kind::Ssd, Kind::Hdd, Kind::Nvme, Kind::Hdd]
                .map(Some)
                .into_iter()
                .chain([None])
                .collect::<Vec<_>>()[..]
        );
        let names = kinds.map(|device| name_of(&at(device)).unwrap_or_default());
        assert_eq!(names, ["nvme0n1", "sda", "sdb", "nvme0n1", "nvme0n1+sdb", ""]);
    }

    #[test]
    fn a_directory_lies_in_the_innermost_mount() {
        let mounts = "/dev/sda1 / ext4 rw 0 0\ntank/a /my\\040disks/1 zfs rw 0 0\n";
        let source = |dir: &str| mount_of(mounts, Path::new(dir)).map(|mount| mount.source);
        assert_eq!(source("/my disks/1/data"), Some("tank/a"));
        assert_eq!(source("/my disks/10"), Some("/dev/sda1"));
    }
}
