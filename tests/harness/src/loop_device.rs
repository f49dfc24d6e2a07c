//! Block devices in files. Needs root.

use crate::{Tool, tool};
use anyhow::Context;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A loop device. The kernel frees it when this is dropped and nothing else uses it.
#[derive(Debug)]
pub struct LoopDevice {
    path: String,
    image: File,
    _open: File,
}

impl LoopDevice {
    /// A device of so many bytes.
    ///
    /// # Errors
    /// Without root or loop devices.
    pub fn new(bytes: u64) -> anyhow::Result<Self> {
        let image = tempfile::NamedTempFile::new()?;
        image.as_file().set_len(bytes)?;
        let path = tool::run(Command::new("losetup").args(["--find", "--show"]).arg(image.path()))
            .context("this test needs loop devices: modprobe loop")?;
        let path = path.trim().to_owned();

        let open = File::open(&path);
        // Takes effect at the last close, so also if the test is killed.
        tool::run(Command::new("losetup").args(["--detach", &path]))?;
        Ok(Self { path, image: image.into_file(), _open: open? })
    }

    /// Makes each later request fail, as when a disk dies.
    ///
    /// # Errors
    /// Those of losetup.
    pub fn fail(&self) -> anyhow::Result<()> {
        self.image.set_len(0)?;
        tool::run(Command::new("losetup").args(["--set-capacity", &self.path])).map(drop)
    }

    /// Its node.
    pub fn path(&self) -> &str {
        &self.path
    }
}

/// A file as a block device, until this is dropped. It holds the path of the device.
#[derive(Debug)]
pub struct AttachedFile(pub PathBuf);

impl AttachedFile {
    /// Attaches `file`, with further `flags` for losetup.
    ///
    /// # Errors
    /// Without root or loop devices.
    pub fn new(file: &Path, flags: &[&str]) -> anyhow::Result<Self> {
        let shown = Tool::new("losetup").args(["--find", "--show"]).args(flags).args([file]).run();
        Ok(Self(shown.context("this test needs loop devices, as root")?.trim().into()))
    }
}

impl Drop for AttachedFile {
    fn drop(&mut self) {
        if let Err(error) = Tool::new("losetup").args(["--detach"]).args([&self.0]).run() {
            eprintln!("can not give a loop device back: {error:#}");
        }
    }
}
