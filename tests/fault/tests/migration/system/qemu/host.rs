//! A host in a network namespace of its own, and the guest's exports on it.

use super::load::{DISKS, UNUSED};
use anyhow::{Context, ensure};
use spline_fault::block;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::migrating_guest::Disk;
use spline_harness::nbd::errno::ESHUTDOWN;
use spline_harness::nbd::{Connection, Kind};
use spline_harness::network::Namespace;
use spline_harness::virtio::{OpenOptions, VirtioDisk};
use spline_harness::{Export, Host, VhostExport};

pub(super) struct IsolatedHost {
    pub(super) host: Host,
    pub(super) network: Namespace,
}

impl IsolatedHost {
    /// Runs `work` in this host's namespace.
    pub(super) fn on<T>(
        &mut self,
        work: impl FnOnce(&mut Host) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        self.network.within(|| work(&mut self.host))
    }
}

/// The first volume over NBD, the others over vhost-user.
pub(super) struct Exports {
    nbd: Export,
    /// A second client beside QEMU, which is connected for as long as the export runs.
    bystander: Connection,
    vhost: [VhostExport; DISKS - 1],
}

impl Exports {
    pub(super) fn start(
        host: &Host,
        volumes: &[String; DISKS],
        flags: &[&str],
    ) -> anyhow::Result<Self> {
        let nbd = host.nbd(&volumes[0], flags)?;
        let mut bystander = nbd.connect()?;
        bystander.read(UNUSED, block::BYTES as u32)?;
        Ok(Self {
            nbd,
            bystander,
            vhost: [host.vhost(&volumes[1], flags)?, host.vhost(&volumes[2], flags)?],
        })
    }

    /// The guest's disks.
    pub(super) fn disks(&self, program: &Disk) -> Vec<Disk> {
        let vhost = self.vhost.iter().map(|export| Disk::Vhost(export.socket.clone()));
        [Disk::Nbd(self.nbd.uri())].into_iter().chain(vhost).chain([program.clone()]).collect()
    }

    /// Checks that each export answers a write with an error (`one_writer`). QEMU must have ended:
    /// a device has one front-end.
    pub(super) fn refuse_writes(&mut self) -> anyhow::Result<()> {
        let data = block::fill(UNUSED, 1);
        let (errno, _) = self.bystander.call(Kind::Write, UNUSED, data.len() as u32, &data)?;
        ensure!(errno == ESHUTDOWN, "two writers: volume={} errno={errno}", self.nbd.volume);
        for export in &self.vhost {
            let result = write(export, &data).with_context(|| export.nebd.log_tail())?;
            ensure!(result != 0, "two writers: volume={}", export.volume);
        }
        Ok(())
    }

    pub(super) fn end(mut self) -> anyhow::Result<()> {
        drop(self.bystander);
        for nebd in self.vhost.iter_mut().map(|export| &mut export.nebd).chain([&mut self.nbd.nebd])
        {
            let status = nebd.terminate(RECOVERY_LIMIT)?;
            ensure!(status.success(), "{status}\n{}", nebd.log_tail());
        }
        Ok(())
    }
}

/// The result of a write by a new front-end.
fn write(export: &VhostExport, data: &[u8]) -> anyhow::Result<i32> {
    let options = OpenOptions { queues: 1, queue_size: 128, read_only: false, memory: data.len() };
    let mut disk = VirtioDisk::open(&export.socket, options)?;
    let (slot, mut answers) = (disk.buffer(0, &[data.len()])?, Vec::new());
    disk.fill(0, data)?;
    disk.write(0, UNUSED, &slot, 0);
    disk.reap(0, 1, RECOVERY_LIMIT, &mut answers)?;
    Ok(answers.first().context("no answer")?.result)
}
