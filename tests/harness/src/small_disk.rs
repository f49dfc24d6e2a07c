//! A small file system in a file behind a loop device, which a test can fill or freeze. Needs root.

use crate::tool;
use anyhow::{Context, ensure};
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

/// Bytes that [`SmallDisk::fill`] writes at once.
const PIECE_BYTES: usize = 1 << 20;

/// A kind of file system.
#[derive(Clone, Copy, Debug)]
pub enum FileSystem {
    /// ext4.
    Ext4,
    /// XFS.
    Xfs,
    /// Btrfs.
    Btrfs,
}

/// A mounted file system. Dropping it unmounts it. All processes that use it must have ended by
/// then.
#[derive(Debug)]
pub struct SmallDisk {
    image: PathBuf,
    mounted: PathBuf,
    /// Contains the image and the mount point.
    _dir: TempDir,
}

impl SmallDisk {
    /// Creates an ext4 file system of `bytes` in a sparse file and mounts it.
    ///
    /// # Errors
    /// Without root, loop devices or mkfs.ext4. The message says what is missing. The test must
    /// fail then, not pass.
    pub fn mount(bytes: u64) -> anyhow::Result<Self> {
        Self::mount_as(bytes, FileSystem::Ext4, 512)
    }

    /// Like [`SmallDisk::mount`], with any file system, on a disk with sectors of this size.
    ///
    /// # Errors
    /// As [`SmallDisk::mount`].
    pub fn mount_as(
        bytes: u64,
        file_system: FileSystem,
        sector_bytes: u32,
    ) -> anyhow::Result<Self> {
        Self::mount_with(bytes, file_system, &format!("--sector-size={sector_bytes}"))
    }

    /// Like [`SmallDisk::mount`], without the page cache between the device and the machine's disk.
    ///
    /// # Errors
    /// As [`SmallDisk::mount`].
    pub fn mount_direct(bytes: u64) -> anyhow::Result<Self> {
        Self::mount_with(bytes, FileSystem::Ext4, "--direct-io=on")
    }

    fn mount_with(
        bytes: u64,
        file_system: FileSystem,
        device_option: &str,
    ) -> anyhow::Result<Self> {
        ensure!(
            rustix::process::geteuid().is_root(),
            "this test mounts a file system on a loop device: run it as root"
        );
        let dir = tempfile::Builder::new().prefix("spline-disk-").tempdir()?;
        let (image, mounted) = (dir.path().join("image"), dir.path().join("mounted"));
        File::create(&image)?.set_len(bytes)?;
        std::fs::create_dir_all(&mounted)?;

        let (mkfs, options): (_, &[&str]) = match file_system {
            // Reserve no blocks for root, because the processes under test run as root.
            FileSystem::Ext4 => ("mkfs.ext4", &["-q", "-F", "-m", "0", "-E", "lazy_journal_init"]),
            FileSystem::Xfs => ("mkfs.xfs", &["-q"]),
            FileSystem::Btrfs => ("mkfs.btrfs", &["-q"]),
        };
        let device = tool::run(
            Command::new("losetup").args(["--find", "--show", device_option]).arg(&image),
        )
        .context(
            "this test needs loop devices: modprobe loop, or a container that may use /dev/loop*",
        )?;
        let made = tool::run(Command::new(mkfs).args(options).arg(device.trim()))
            .context("`make system-tools` installs mkfs");
        let made =
            made.and_then(|_| tool::run(Command::new("mount").arg(device.trim()).arg(&mounted)));
        // The kernel frees the device once it is unmounted.
        tool::run(Command::new("losetup").args(["--detach", device.trim()])).and(made)?;
        Ok(Self { image, mounted, _dir: dir })
    }

    /// Where it is mounted.
    pub fn path(&self) -> &Path {
        &self.mounted
    }

    /// Makes all writes hang, for as long as the result lives.
    ///
    /// # Errors
    /// Those of the system.
    pub fn freeze(&self) -> anyhow::Result<Frozen> {
        tool::run(Command::new("fsfreeze").arg("--freeze").arg(&self.mounted))?;
        Ok(Frozen(self.mounted.clone()))
    }

    /// Fills the file system completely with one file.
    ///
    /// # Errors
    /// If a write fails for another reason than missing space.
    pub fn fill(&self) -> anyhow::Result<()> {
        let mut filler = File::options().create(true).append(true).open(self.filler())?;
        // Much faster than writing. If it fails for another reason than missing space, so do the
        // writes.
        while fallocate(
            &filler,
            FallocateFlags::empty(),
            filler.metadata()?.len(),
            PIECE_BYTES as u64,
        )
        .is_ok()
        {}
        // Large pieces first, then small ones for the rest.
        for piece in [PIECE_BYTES, 4096] {
            let zeros = vec![0; piece];
            let full = loop {
                if let Err(error) = filler.write_all(&zeros).and_then(|()| filler.sync_data()) {
                    break error;
                }
            };
            ensure!(full.kind() == std::io::ErrorKind::StorageFull, "can not fill a disk: {full}");
        }
        Ok(())
    }

    /// Deletes the file of [`SmallDisk::fill`], if there is one.
    ///
    /// # Errors
    /// Those of the system.
    pub fn free(&self) -> anyhow::Result<()> {
        if self.filler().exists() {
            std::fs::remove_file(self.filler())?;
        }
        Ok(())
    }

    /// Makes the next reads come from the machine's disk. No process may use the file system
    /// meanwhile.
    ///
    /// # Errors
    /// Those of the system.
    pub fn empty_caches(&self) -> anyhow::Result<()> {
        tool::run(Command::new("umount").arg(&self.mounted))?;
        let image = File::open(&self.image)?;
        image.sync_all()?;
        fadvise(&image, 0, None, Advice::DontNeed)?;
        tool::run(Command::new("mount").args(["-o", "loop"]).arg(&self.image).arg(&self.mounted))
            .map(drop)
    }

    fn filler(&self) -> PathBuf {
        self.mounted.join("filler")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmounting also frees the loop device.
        if let Err(error) = tool::run(Command::new("umount").arg("-l").arg(&self.mounted)) {
            eprintln!("can not unmount: {error:#}");
        }
    }
}

/// See [`SmallDisk::freeze`].
#[derive(Debug)]
pub struct Frozen(PathBuf);

impl Drop for Frozen {
    fn drop(&mut self) {
        if let Err(error) = tool::run(Command::new("fsfreeze").arg("--unfreeze").arg(&self.0)) {
            eprintln!("can not unfreeze: {error:#}");
        }
    }
}
