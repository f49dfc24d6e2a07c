//! The disks of this host's chunkservers: their devices, why one has failed, and what SMART says.
//!
//! A disk may hang, so each look at one runs beside the reports, and only one at a time.

mod mount_table;
mod smart;

pub(crate) use smart::Smart;

use crate::service_configs::ServiceConfig;
use crate::services::units::Unit;
use crate::services::{Service, State};
use futures_util::FutureExt;
use mount_table::MountTable;
use std::collections::BTreeMap;
use std::io::Read;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// `spline disk add` mounts each disk below this directory, by a unit with the second prefix.
const MOUNT_DIR: &str = "/var/lib/spline/chunkserver";
const MOUNT_UNIT: &str = "/etc/systemd/system/var-lib-spline-chunkserver-";
const SMART_EVERY: Duration = Duration::from_mins(10);
/// As long as the kernel waits for a request to a disk.
const IO_LIMIT: Duration = Duration::from_secs(30);

/// The disk of one chunkserver.
#[derive(Debug)]
pub(crate) struct Disk {
    pub address: SocketAddr,
    pub name: String,
    /// Empty if it is unknown.
    pub device: String,
    /// Why its chunkserver can not use it.
    pub failure: Option<String>,
    pub smart: Option<Smart>,
}

/// A look at a device that is repeated, and its last result.
struct Probe<T> {
    running: Option<JoinHandle<Option<T>>>,
    begun: Instant,
    result: Option<T>,
}

impl<T: Clone> Probe<T> {
    fn new(first: JoinHandle<Option<T>>) -> Self {
        Self { running: Some(first), begun: Instant::now(), result: None }
    }

    /// Whether its last look has ended long ago, and nobody has asked for the result.
    fn is_abandoned(&self) -> bool {
        self.begun.elapsed() > IO_LIMIT && self.running.as_ref().is_none_or(JoinHandle::is_finished)
    }

    fn poll(&mut self, every: Duration, start: impl Fn() -> JoinHandle<Option<T>>) -> Option<T> {
        if let Some(ended) = self.running.take_if(|task| task.is_finished()) {
            self.result = ended.now_or_never().and_then(Result::ok).flatten();
        }
        if self.running.is_none() && self.begun.elapsed() >= every {
            (self.running, self.begun) = (Some(start()), Instant::now());
        }
        self.result.clone()
    }
}

/// The probes.
#[derive(Default)]
pub(crate) struct DiskWatch {
    /// By device.
    smart: BTreeMap<String, Probe<Smart>>,
    /// By disk, while one of its chunkservers does not run.
    io: BTreeMap<String, Probe<String>>,
}

impl DiskWatch {
    /// The disks of these units, with the results of the probes that have ended.
    pub(crate) fn probe_all(&mut self, units: &[Unit]) -> Vec<Disk> {
        let mounts = MountTable::of_host();
        let chunkservers = units.iter().filter(|unit| unit.service == Service::Chunkservers);
        let disks = Vec::from_iter(chunkservers.filter_map(|unit| self.disk(unit, &mounts)));

        // Another disk may get the name of a device.
        self.smart.retain(|device, _| disks.iter().any(|disk| disk.device == *device));
        self.io.retain(|name, probe| {
            disks.iter().any(|disk| disk.name == *name) && !probe.is_abandoned()
        });
        disks
    }

    fn disk(&mut self, unit: &Unit, mounts: &MountTable) -> Option<Disk> {
        let config = ServiceConfig::read(&unit.config)?;
        let shared = unit.instance.split('.').next()?;
        let has_unit = Path::new(&format!("{MOUNT_UNIT}{shared}.mount")).exists();
        let name = if has_unit { shared } else { &unit.instance }.to_owned();

        let own = Path::new(MOUNT_DIR).join(&name);
        let mount = mounts.holding(&config.data_dir).filter(|it| !has_unit || it.target == own);
        let device = mount.map(|it| it.source.clone()).filter(|it| it.starts_with("/dev/"));

        let failure = match mount {
            _ if matches!(unit.state, Some(State::Current | State::Outdated)) => None,
            None => has_unit.then(|| "it is not mounted".to_owned()),
            Some(mount) => self.try_io(&name, device.as_deref(), &config.data_dir).or_else(|| {
                mount.is_read_only.then(|| "its file system has become read-only".to_owned())
            }),
        };
        let smart = device.as_ref().and_then(|device| {
            let start = || tokio::spawn(smart::ask(device.clone()));
            let probe = self.smart.entry(device.clone()).or_insert_with(|| Probe::new(start()));
            probe.poll(SMART_EVERY, start)
        });
        let device = device.unwrap_or_default();
        Some(Disk { address: config.address()?, name, device, failure, smart })
    }

    /// Why a disk takes no requests.
    fn try_io(&mut self, name: &str, device: Option<&str>, data_dir: &Path) -> Option<String> {
        let start = || {
            let (device, dir) = (device.map(PathBuf::from), data_dir.to_owned());
            let try_both =
                move || device.and_then(|it| read_failure(&it)).or_else(|| sync_failure(&dir));
            tokio::task::spawn_blocking(try_both)
        };
        let probe = self.io.entry(name.to_owned()).or_insert_with(|| Probe::new(start()));
        let failure = probe.poll(Duration::ZERO, start);
        if probe.begun.elapsed() > IO_LIMIT { Some("it does not answer".into()) } else { failure }
    }
}

/// A file system that has given up may still be listed as writable.
fn sync_failure(dir: &Path) -> Option<String> {
    let error = std::fs::File::open(dir).and_then(|dir| dir.sync_all()).err()?;
    let faults = [libc::EIO, libc::EROFS, libc::EUCLEAN, libc::EBADMSG];
    faults.contains(&error.raw_os_error()?).then(|| format!("its file system says: {error}"))
}

fn read_failure(device: &Path) -> Option<String> {
    /// Direct IO needs aligned memory.
    #[repr(align(4096))]
    struct Block([u8; 4096]);

    let mut block = Block([0; 4096]);
    let opened = std::fs::File::options().read(true).custom_flags(libc::O_DIRECT).open(device);
    match opened.and_then(|mut device| device.read(&mut block.0)) {
        Ok(0) => Some("the device has no medium".into()),
        Ok(_) => None,
        Err(error) => {
            let faults = [libc::EIO, libc::ENXIO, libc::ENODEV, libc::ENOMEDIUM, libc::ENODATA];
            faults.contains(&error.raw_os_error()?).then(|| format!("it can not be read: {error}"))
        }
    }
}
