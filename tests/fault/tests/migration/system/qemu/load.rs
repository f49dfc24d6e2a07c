//! The test's side of what runs in the guest: `load.sh`, with fio and `src/bin/stamper.rs`.

use anyhow::{Context, Error, ensure};
use spline_fault::block;
use spline_harness::Tool;
use spline_harness::migrating_guest::{Disk, Qemu};
use std::path::Path;

pub(super) const SCRIPT: &str = include_str!("load.sh");
/// Disks that the script writes to. The next one has the [`program`].
pub(super) const DISKS: usize = 3;
pub(super) const DISK_BYTES: u64 = 48 << 20;
/// The offset of a block that the guest leaves alone.
pub(super) const UNUSED: u64 = 8 << 20;

/// A disk with the stamper.
pub(super) fn program(dir: &Path) -> anyhow::Result<Disk> {
    let (root, image) = (dir.join("program"), dir.join("program.img"));
    std::fs::create_dir(&root)?;
    Tool::new("strip")
        .args([env!("CARGO_BIN_EXE_stamper"), "-o"])
        .args([root.join("stamper")])
        .run()?;
    Tool::new("mkfs.ext4").args(["-q", "-d"]).args([&root, &image]).args(["16M"]).run()?;
    Ok(Disk::File(image))
}

/// Waits until the guest has checked each of its stamped blocks, and written it again.
pub(super) fn goes_on(qemu: &mut Qemu) -> anyhow::Result<()> {
    qemu.guest.ask("progress", "progressed").map(drop)
}

/// What a guest has left on its disks.
pub(super) struct WrittenData {
    /// For each disk, the offsets of blocks and their versions.
    blocks: Vec<Vec<(u64, u64)>>,
    verified_kib: u64,
}

/// Ends the guest, which must have found no error.
pub(super) fn finish(mut qemu: Qemu) -> anyhow::Result<WrittenData> {
    qemu.guest.tell("stop")?;
    let parse = |word: &str| {
        let (offset, version) = word.split_once('=').context("not OFFSET=VERSION")?;
        Ok((offset.parse()?, version.parse()?))
    };
    let disk = |_| qemu.guest.wait_for("written")?.split(' ').map(parse).collect();
    let blocks = (0..DISKS).map(disk).collect::<anyhow::Result<_>>()?;
    let verified_kib = qemu.guest.wait_for("verified")?.parse()?;
    qemu.guest.finish()?;
    Ok(WrittenData { blocks, verified_kib })
}

impl WrittenData {
    /// Checks that a disk has the last write to each block, and none to [`UNUSED`].
    pub(super) fn check(
        &self,
        disk: usize,
        mut read: impl FnMut(u64) -> anyhow::Result<Vec<u8>>,
    ) -> anyhow::Result<()> {
        for &(offset, wanted) in self.blocks[disk].iter().chain(&[(UNUSED, 0)]) {
            let found = block::read(offset, &read(offset)?).map_err(Error::msg)?;
            ensure!(
                found == wanted,
                "not the last write: disk={disk} offset={offset} found={found} wanted={wanted}"
            );
        }
        Ok(())
    }

    pub(super) fn summary(&self) -> String {
        let writes: u64 = self.blocks.iter().flatten().map(|(_, version)| version).sum();
        format!("{writes} stamped writes checked, {} MiB verified by fio", self.verified_kib >> 10)
    }
}
