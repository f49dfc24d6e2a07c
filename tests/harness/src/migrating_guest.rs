//! A small guest that moves from one QEMU process to another, in the steps that libvirt takes. The
//! caller can act between the steps.
//!
//! Called by tests and benchmarks of migration. Must never know: who serves the disks.

use crate::guest::{GUEST_LIMIT, Machine};
use crate::{Guest, Qmp, ports, wait_until};
use anyhow::{Context, ensure};
use serde_json::{Value, json};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Enough for Linux and fio. It is no multiple of 256 KiB: with such a size, QEMU 7.2 may miss
/// pages that an emulated processor writes to during a migration, whatever the disks are.
const MEMORY_KIB: u64 = (192 << 10) + 8;
const PAGE: usize = 4096;
/// Bytes per second at which the pre-copy outlasts every time limit of a test.
const CRAWL: u64 = 100 << 10;
/// Bytes per second that are no limit.
const FULL_SPEED: u64 = 100 << 30;

/// How QEMU reaches a disk.
#[derive(Clone, Debug)]
pub enum Disk {
    /// The socket of a vhost-user-blk device.
    Vhost(PathBuf),
    /// The URI of an NBD export.
    Nbd(String),
    /// A raw file that QEMU opens itself.
    File(PathBuf),
}

impl Disk {
    fn arguments(&self, id: &str) -> [String; 4] {
        let drive = |file: &str| {
            let drive = format!("if=none,id={id},file={file},format=raw,cache=none,werror=report");
            ["-drive".into(), drive, "-device".into(), format!("virtio-blk-pci,drive={id}")]
        };
        match self {
            Self::Vhost(socket) => [
                "-chardev".into(),
                format!("socket,id={id},path={},reconnect=1", socket.display()),
                "-device".into(),
                format!("vhost-user-blk-pci,chardev={id},num-queues=2"),
            ],
            Self::Nbd(uri) => drive(uri),
            Self::File(path) => drive(&path.to_string_lossy()),
        }
    }
}

/// A QEMU process that has the guest, waits for it, or has had it. Dropping it kills it.
#[derive(Debug)]
pub struct Qemu {
    /// The guest's script, while it runs in this process.
    pub guest: Guest,
    qmp: Qmp,
    /// Where it listens for the guest.
    incoming: Option<String>,
}

impl Qemu {
    /// Boots the guest with files in `dir`. `disks` are /dev/vdb, /dev/vdc and so on.
    ///
    /// # Errors
    /// If QEMU does not start.
    pub fn boot(dir: &Path, disks: &[Disk], script: &str) -> anyhow::Result<Self> {
        Self::start(dir, disks, script, None)
    }

    /// Like [`Qemu::boot`], but waits for the guest to arrive.
    ///
    /// # Errors
    /// If QEMU does not start.
    pub fn destination(dir: &Path, disks: &[Disk], script: &str) -> anyhow::Result<Self> {
        Self::start(dir, disks, script, Some(format!("tcp:{}", ports::free(1)?[0])))
    }

    fn start(
        dir: &Path,
        disks: &[Disk],
        script: &str,
        incoming: Option<String>,
    ) -> anyhow::Result<Self> {
        let disks =
            disks.iter().enumerate().flat_map(|(at, disk)| disk.arguments(&format!("moving{at}")));
        let listen = incoming.iter().flat_map(|uri| ["-S".into(), "-incoming".into(), uri.clone()]);
        let machine = Machine {
            cpus: 1,
            memory_kib: MEMORY_KIB,
            more: disks.chain(listen).collect(),
            ..Machine::new([])
        };
        let guest = Guest::start(dir, "moving", &machine, script)?;
        Ok(Self { qmp: guest.qmp()?, guest, incoming })
    }

    /// Begins the pre-copy, so slowly that it does not end.
    ///
    /// # Errors
    /// If QEMU refuses.
    pub fn begin(&mut self, destination: &Self) -> anyhow::Result<()> {
        self.migrate(destination, CRAWL, true)?;
        self.wait_for_migration("active")
    }

    /// Finishes the pre-copy. Afterwards the guest and its queues are stopped.
    ///
    /// # Errors
    /// If the migration fails.
    pub fn reach_switchover(&mut self) -> anyhow::Result<()> {
        self.execute("migrate-set-parameters", json!({ "max-bandwidth": FULL_SPEED }))?;
        self.wait_for_migration("pre-switchover")
    }

    /// Sends the rest. Afterwards both processes have the whole guest, and one of them may
    /// [`Qemu::resume`] it.
    ///
    /// # Errors
    /// If the migration fails.
    pub fn complete(&mut self, destination: &mut Self) -> anyhow::Result<()> {
        self.execute("migrate-continue", json!({ "state": "pre-switchover" }))?;
        self.wait_for_arrival(destination).map(drop)
    }

    /// All steps up to [`Qemu::complete`] without a pause. Returns the downtime that QEMU reports.
    ///
    /// # Errors
    /// If the migration fails.
    pub fn send(&mut self, destination: &mut Self) -> anyhow::Result<Duration> {
        self.migrate(destination, FULL_SPEED, false)?;
        self.wait_for_arrival(destination)
    }

    /// Cancels a migration that is not complete. The guest goes on here.
    ///
    /// # Errors
    /// If QEMU refuses.
    pub fn cancel(&mut self) -> anyhow::Result<()> {
        self.execute("migrate_cancel", json!({}))?;
        self.wait_for_migration("cancelled")
    }

    /// Starts the guest's queues and its processor.
    ///
    /// # Errors
    /// If QEMU refuses.
    pub fn resume(&mut self) -> anyhow::Result<()> {
        self.execute("cont", json!({})).map(drop)
    }

    /// Checks that both processes have the same memory of the stopped guest. A page differs if its
    /// writer has not marked it as dirty.
    ///
    /// # Errors
    /// The pages that differ.
    pub fn compare_memory(&self, other: &Self) -> anyhow::Result<()> {
        let (here, there) = (self.memory()?, other.memory()?);
        let (mut ours, mut theirs, mut stale) = ([0; PAGE], [0; PAGE], Vec::new());
        for address in (0..MEMORY_KIB << 10).step_by(PAGE) {
            here.read_exact_at(&mut ours, address)?;
            there.read_exact_at(&mut theirs, address)?;
            stale.extend((ours != theirs).then_some(address));
        }
        ensure!(
            stale.is_empty(),
            "pages of the guest have not arrived: count={} addresses={stale:x?}",
            stale.len()
        );
        Ok(())
    }

    fn memory(&self) -> anyhow::Result<File> {
        let is_memory = |path: &PathBuf| {
            path.read_link()
                .is_ok_and(|name| name.to_string_lossy().starts_with("/memfd:memory-backend"))
        };
        let descriptors = std::fs::read_dir(format!("/proc/{}/fd", self.qmp.process()?))?;
        let path = descriptors.flatten().map(|entry| entry.path()).find(is_memory);
        Ok(File::open(path.context("qemu has no shared memory")?)?)
    }

    fn migrate(&mut self, destination: &Self, speed: u64, pauses: bool) -> anyhow::Result<()> {
        let pause = json!({ "capability": "pause-before-switchover", "state": pauses });
        self.execute("migrate-set-capabilities", json!({ "capabilities": [pause] }))?;
        // With a limit of 0, QEMU sends all memory once, stops the guest, and sends what is dirty.
        // That ends on a busy machine too.
        self.execute(
            "migrate-set-parameters",
            json!({ "max-bandwidth": speed, "downtime-limit": 0 }),
        )?;
        self.execute("migrate", json!({ "uri": destination.incoming })).map(drop)
    }

    fn wait_for_arrival(&mut self, destination: &mut Self) -> anyhow::Result<Duration> {
        self.wait_for_migration("completed")
            .with_context(|| destination.guest.shown("has not arrived"))?;
        destination.wait_for_migration("completed")?;
        // The source sets its figures and its state a little later.
        wait_until("the source to be done", GUEST_LIMIT, || {
            Ok((self.execute("query-status", json!({}))?["status"] == "postmigrate").then_some(()))
        })?;
        let told = self.execute("query-migrate", json!({}))?;
        told["downtime"]
            .as_u64()
            .map(Duration::from_millis)
            .with_context(|| format!("no downtime: {told}"))
    }

    fn wait_for_migration(&mut self, status: &str) -> anyhow::Result<()> {
        let told =
            wait_until(&format!("the migration to be {status}"), GUEST_LIMIT, || {
                match self.execute("query-migrate", json!({})) {
                    Ok(told) if told["status"] != status && told["status"] != "failed" => {
                        anyhow::bail!("{told}")
                    }
                    ended => Ok(Some(ended)),
                }
            })??;
        ensure!(told["status"] == status, self.guest.shown(&format!("does not move: {told}")));
        Ok(())
    }

    fn execute(&mut self, command: &str, arguments: Value) -> anyhow::Result<Value> {
        self.qmp
            .execute(command, arguments)
            .with_context(|| self.guest.shown(&format!("can not {command}")))
    }
}
