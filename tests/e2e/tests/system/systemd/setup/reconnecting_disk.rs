//! An NBD client that outlives its host: it sends unanswered requests again after the reboot.

use spline_conformance::disk::nbd::NbdDisk;
use spline_conformance::disk::{Answer, Disk, DiskProperties, Request};
use std::path::PathBuf;
use std::sync::mpsc::Receiver;

pub(super) struct ReconnectingDisk {
    disk: NbdDisk,
    /// The socket, once for each boot. A failure without a reboot waits until this is closed.
    paths: Receiver<PathBuf>,
}

impl ReconnectingDisk {
    pub(super) fn open(paths: Receiver<PathBuf>) -> anyhow::Result<Self> {
        Ok(Self { disk: NbdDisk::open(&paths.recv()?, "", 2)?, paths })
    }
}

impl Disk for ReconnectingDisk {
    fn properties(&self) -> DiskProperties {
        self.disk.properties()
    }

    fn queues(&self) -> usize {
        self.disk.queues()
    }

    fn all(&mut self, requests: Vec<(usize, Request)>) -> anyhow::Result<Vec<Answer>> {
        match self.disk.all(requests.clone()) {
            Ok(answers) if answers.iter().all(Result::is_ok) => Ok(answers),
            failed => {
                let Ok(path) = self.paths.recv() else { return failed };
                self.disk = NbdDisk::open(&path, "", 2)?;
                self.disk.all(requests)
            }
        }
    }
}
