//! A chunkserver on XFS and Btrfs, and on disks with sectors of 4096 bytes.

use crate::partial_writes::survive_kills;
use spline_harness::Shape;
use spline_harness::small_disk::{FileSystem, SmallDisk};

fn survive_on(file_system: FileSystem, sector_bytes: u32) -> anyhow::Result<()> {
    let disk = SmallDisk::mount_as(2 << 30, file_system, sector_bytes)?;
    survive_kills(&Shape { first_data_dir: Some(disk.path().join("data")), ..Shape::default() })
}

#[test]
fn sectors_survive_on_xfs() -> anyhow::Result<()> {
    survive_on(FileSystem::Xfs, 512)
}

#[test]
fn sectors_survive_on_a_disk_with_large_sectors() -> anyhow::Result<()> {
    survive_on(FileSystem::Ext4, 4096)
}

mod soak {
    use super::*;
    use anyhow::ensure;
    use spline_harness::tool;
    use std::process::Command;

    #[test]
    fn sectors_survive_on_btrfs_and_are_overwritten_in_place() -> anyhow::Result<()> {
        let disk = SmallDisk::mount_as(2 << 30, FileSystem::Btrfs, 512)?;
        let data = disk.path().join("data");
        survive_kills(&Shape { first_data_dir: Some(data.clone()), ..Shape::default() })?;

        for part in ["pool", "raft"] {
            let mut find = Command::new("find");
            find.arg(data.join(part)).args(["-size", "+1M", "-exec", "lsattr", "-l", "{}", "+"]);
            let files = tool::run(&mut find)?;
            ensure!(!files.is_empty() && files.lines().all(|it| it.contains("No_COW")), "{files}");
        }
        Ok(())
    }
}
