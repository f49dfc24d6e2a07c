//! An empty block device in a sparse file. Needs root.

use crate::tool;
use anyhow::Context;
use std::fs::File;
use std::process::Command;

/// A loop device. The kernel frees it when this is dropped and nothing else uses it.
#[derive(Debug)]
pub struct LoopDevice {
    path: String,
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
        Ok(Self { path, _open: open? })
    }

    /// Its node.
    pub fn path(&self) -> &str {
        &self.path
    }
}
