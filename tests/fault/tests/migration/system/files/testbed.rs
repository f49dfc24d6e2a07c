//! Hosts that see one disk: as the same file, or each through a loop device with its own page cache
//! and locks, as on a SAN.

use anyhow::{Context, ensure};
use spline_fault::retry;
use spline_fault::wait::join;
use spline_fault::workload::{EXPORT_BYTES, RECOVERY_LIMIT};
use spline_harness::nbd::{Connection, Kind};
use spline_harness::{Export, Host, Tool};
use std::fs::File;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// Not whole sectors, so that ordinary requests pass through the page cache.
const OFFSET: u64 = 4000;
const LENGTH: u32 = 1000;

#[derive(Clone, Copy, Debug)]
pub(super) struct Access {
    pub(super) devices: bool,
    pub(super) lent: bool,
}

pub(super) struct Testbed {
    access: Access,
    dir: TempDir,
    /// Below /dev, for links to devices.
    links: TempDir,
}

/// A host, and its name for the disk.
pub(super) struct Side {
    pub(super) host: Host,
    pub(super) volume: String,
    /// Kept open, because the last close would sync the device and empty its cache.
    _device: Option<File>,
}

/// An export with a client.
pub(super) struct User {
    pub(super) export: Export,
    client: Connection,
}

impl Testbed {
    pub(super) fn new(access: Access) -> anyhow::Result<Self> {
        let testbed = Self {
            access,
            dir: spline_harness::tempdir()?,
            links: tempfile::tempdir_in("/dev/shm")?,
        };
        std::fs::create_dir(testbed.dir.path().join("records"))?;
        File::create(testbed.dir.path().join("d"))?.set_len(EXPORT_BYTES)?;
        Ok(testbed)
    }

    pub(super) fn side(&self, name: &str) -> anyhow::Result<Side> {
        self.side_with(name, &self.section(name))
    }

    fn directory(&self, name: &str) -> PathBuf {
        if self.access.devices { self.links.path().join(name) } else { self.dir.path().to_owned() }
    }

    pub(super) fn section(&self, name: &str) -> String {
        let (path, records) = (self.directory(name), self.dir.path().join("records"));
        format!("[[shared_files]]\npath = {path:?}\nrecords = {records:?}\n")
    }

    pub(super) fn side_with(&self, name: &str, more: &str) -> anyhow::Result<Side> {
        let (dir, lent, disk) = (self.dir.path(), self.access.lent, self.directory(name).join("d"));
        std::fs::create_dir_all(self.directory(name))?;
        let _device = self.access.devices.then(|| self.attach(&disk)).transpose()?;
        let config = format!(
            "mds = []\n\
             file_roots = [{dir:?}, \"/dev\"]\n\
             file_io = \"buffered\"\n\
             lend_files = {lent}\n\
             {more}"
        );
        Ok(Side {
            host: Host::start(dir, name, &config)?,
            volume: format!("file:{}", disk.display()),
            _device,
        })
    }

    fn attach(&self, link: &Path) -> anyhow::Result<File> {
        let shown =
            Tool::new("losetup").args(["--find", "--show"]).args([self.dir.path().join("d")]).run();
        let shown = shown.context("this test needs loop devices, as root")?;
        let device = File::open(shown.trim())?;
        // Takes effect at the last close.
        Tool::new("losetup").args(["--detach", shown.trim()]).run()?;
        std::os::unix::fs::symlink(shown.trim().replace("/dev", "../../.."), link)?;
        Ok(device)
    }

    pub(super) fn wait_for_record(&self, text: &str) -> anyhow::Result<()> {
        retry(text, || {
            let record = std::fs::read_to_string(self.dir.path().join("records/d"))?;
            ensure!(record.contains(text), "{record}");
            Ok(())
        })
    }
}

impl Side {
    pub(super) fn open(&self, flags: &[&str]) -> anyhow::Result<User> {
        let export = self.host.nbd(&self.volume, flags)?;
        Ok(User { client: export.connect()?, export })
    }

    pub(super) fn refuses(&self, flags: &[&str], why: &str) -> anyhow::Result<()> {
        let mut nebd = self.host.prepare_nbd(&self.volume, flags)?.nebd;
        nebd.start()?;
        ensure!(
            !nebd.wait_for_end(RECOVERY_LIMIT)?.success() && nebd.log()?.contains(why),
            "{}",
            nebd.log_tail()
        );
        Ok(())
    }
}

impl User {
    pub(super) fn write(&mut self, byte: u8) -> anyhow::Result<()> {
        self.client.write(OFFSET, &[byte; LENGTH as usize])
    }

    pub(super) fn flush(&mut self) -> anyhow::Result<()> {
        self.client.succeed(Kind::Flush, 0, 0, &[]).map(drop)
    }

    pub(super) fn reads(&mut self, byte: u8) -> anyhow::Result<()> {
        let data = self.client.read(OFFSET, LENGTH)?;
        ensure!(data == [byte; LENGTH as usize], "wanted={byte} first={}", data[0]);
        Ok(())
    }

    /// Takes over, by a write to another page.
    pub(super) fn take(&mut self) -> anyhow::Result<()> {
        self.client.write(65_536, &[1; 512])
    }

    /// Does something while the takeover is under way.
    pub(super) fn take_during(
        mut self,
        meanwhile: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        let mut client = self.export.connect()?;
        let write = std::thread::spawn(move || client.write(65_536, &[1; 512]));
        meanwhile()?;
        join("the takeover", write).with_context(|| self.export.nebd.log_tail())?;
        self.export.nebd.assert_running()?;
        Ok(self)
    }

    pub(super) fn ensure_fenced(&mut self) -> anyhow::Result<()> {
        ensure!(self.write(0xff).is_err(), "an export that has lost its file writes it");
        self.export.nebd.assert_running()
    }

    pub(super) fn end(mut self) -> anyhow::Result<()> {
        drop(self.client);
        self.export.nebd.terminate(RECOVERY_LIMIT).map(drop)
    }
}
