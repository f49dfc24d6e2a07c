//! Finds out from sysfs what kind of disk a directory lies on.

use spline_types::DiskClass;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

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
    let device = fs::metadata(dir).ok()?.dev();
    let (major, minor) = (libc::major(device), libc::minor(device));
    let name = match kind_of(Path::new(&format!("/sys/dev/block/{major}:{minor}")), DEPTH_MAX)? {
        Kind::Nvme => "nvme",
        Kind::Ssd => "ssd",
        Kind::Hdd => "hdd",
    };
    name.parse().ok()
}

/// A device that is made of others is as slow as the slowest of them.
fn kind_of(device: &Path, depth: usize) -> Option<Kind> {
    let mut disk = fs::canonicalize(device).ok()?;
    if disk.join("partition").exists() {
        disk.pop();
    }

    let below = fs::read_dir(disk.join("slaves")).into_iter().flatten().flatten();
    let slowest = below.filter_map(|part| kind_of(&part.path(), depth.checked_sub(1)?)).max();
    slowest.or_else(|| {
        Some(match fs::read_to_string(disk.join("queue/rotational")).ok()?.trim() {
            "1" => Kind::Hdd,
            _ if disk.file_name()?.to_str()?.starts_with("nvme") => Kind::Nvme,
            _ => Kind::Ssd,
        })
    })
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
    }
}
