//! Makes a disk slow for one process, by a control group. Needs root.

use crate::small_disk::SmallDisk;
use anyhow::Context;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Where the controller is with the first version of control groups, and with the second.
const ROOTS: [&str; 2] = ["/sys/fs/cgroup/blkio", "/sys/fs/cgroup"];

/// What a disk serves in a second, of reads and of writes each.
#[derive(Clone, Copy, Debug)]
pub enum Rate {
    /// Requests.
    Requests(u32),
    /// Bytes.
    Bytes(u32),
}

/// A limit. Dropping it lets all requests go on.
#[derive(Debug)]
pub struct Throttle {
    group: PathBuf,
    /// `MAJOR:MINOR`.
    device: String,
    /// `iops` or `bps`.
    unit: &'static str,
    pid: u32,
}

impl Throttle {
    /// Limits what the process `pid` gets of `disk`.
    ///
    /// # Errors
    /// Without root, or without the kernel's IO controller.
    pub fn new(disk: &SmallDisk, pid: u32, rate: Rate) -> anyhow::Result<Self> {
        let root = Path::new(ROOTS[usize::from(!Path::new(ROOTS[0]).exists())]);
        let device = disk.path().metadata()?.dev();
        let device = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        let (unit, number) = match rate {
            Rate::Requests(number) => ("iops", number),
            Rate::Bytes(number) => ("bps", number),
        };

        let this = Self { group: root.join(format!("spline-throttle-{pid}")), device, unit, pid };
        let made = std::fs::create_dir_all(&this.group)
            .and_then(|()| std::fs::write(this.group.join("cgroup.procs"), pid.to_string()))
            .and_then(|()| this.limit(Some(number)));
        made.context("this test needs root, and control groups with the controller blkio or io")?;
        Ok(this)
    }

    fn limit(&self, number: Option<u32>) -> std::io::Result<()> {
        let Self { group, device, unit, .. } = self;
        if group.join("io.max").exists() {
            let number = number.map_or_else(|| "max".to_owned(), |number| number.to_string());
            return std::fs::write(
                group.join("io.max"),
                format!("{device} r{unit}={number} w{unit}={number}"),
            );
        }
        ["read", "write"].into_iter().try_for_each(|kind| {
            let file = group.join(format!("blkio.throttle.{kind}_{unit}_device"));
            std::fs::write(file, format!("{device} {}", number.unwrap_or(0)))
        })
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        let lifted = self.limit(None);
        // The process may have ended.
        let _ = std::fs::write(self.group.with_file_name("cgroup.procs"), self.pid.to_string());
        if let Err(error) = lifted.and_then(|()| std::fs::remove_dir(&self.group)) {
            eprintln!("can not remove a control group: {error}");
        }
    }
}
