//! One host of a [`Testbed`](super::Testbed): a network namespace, a disk, and one server.

use super::{DiskFault, Fault};
use anyhow::Context;
use spline_harness::Process;
use spline_harness::network::Namespace;
use spline_harness::small_disk::SmallDisk;

/// The port on which every server listens.
pub(super) const PORT: u16 = 6800;

/// A host and its server. The fields are dropped in order: a process ends only when its disk
/// answers.
#[derive(Debug)]
pub struct Node {
    disk_fault: Option<DiskFault>,
    /// The server.
    pub process: Process,
    /// Has the server's data and its keys.
    pub disk: SmallDisk,
    /// Its network.
    pub network: Namespace,
}

impl Node {
    pub(super) fn start(
        process: Process,
        disk: SmallDisk,
        network: Namespace,
    ) -> anyhow::Result<Self> {
        let mut this = Self { disk_fault: None, process, disk, network };
        this.restart()?;
        Ok(this)
    }

    /// Kills its server if that runs, and starts it.
    ///
    /// # Errors
    /// If it does not start.
    pub fn restart(&mut self) -> anyhow::Result<()> {
        self.disk_fault = None;
        self.network.within(|| self.process.restart())
    }

    /// Where its server listens.
    pub fn address(&self) -> String {
        format!("{}:{PORT}", self.network.address())
    }

    /// Begins `fault` if it is one of the disk or of the process.
    pub(super) fn begin(&mut self, fault: Fault) -> anyhow::Result<()> {
        if fault == Fault::Suspended {
            self.process.stop()?;
        }
        self.disk_fault = None;
        self.disk_fault = fault.begin_on(&self.disk, self.process.id().context("does not run")?)?;
        Ok(())
    }

    pub(super) fn heal(&mut self) -> anyhow::Result<()> {
        self.disk_fault = None;
        if self.process.is_running()? { self.process.cont() } else { Ok(()) }
    }
}
