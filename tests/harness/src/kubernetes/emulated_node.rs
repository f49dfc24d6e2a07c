//! A node in a QEMU guest, which has a kernel of its own with `/dev/nbdX`.

use crate::guest::{GUEST_LIMIT, Machine, Suite};
use crate::network::Namespace;
use crate::{Guest, Tool, wait_until};
use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, kill_process};
use std::path::{Path, PathBuf};

const SCRIPT: &str = include_str!("scripts/emulated_node.sh");
const MEMORY_KIB: u64 = 3 << 20;
/// Stands for a newline, so that a command and its answer are one line each.
const NEWLINE: &str = "\u{1}";

/// The guest. Dropping it kills it.
#[derive(Debug)]
pub(super) struct EmulatedNode {
    guest: Guest,
    /// Has the id of QEMU.
    pid_file: PathBuf,
}

impl EmulatedNode {
    pub(super) fn start(number: u8, switch: &Namespace, dir: &Path) -> anyhow::Result<Self> {
        // Before the namespace is entered, because it may need the network.
        let recipe = concat!(env!("CARGO_MANIFEST_DIR"), "/../../qemu/guest-image");
        Tool::new("env").args(["SPLINE_GUEST_SUITE=trixie", recipe, "tools"]).run()?;

        // All guests start from one disk, and QEMU keeps the changes of each apart.
        let disk = dir.join("var.ext4");
        if !disk.exists() {
            let flags = "-q -O ^has_journal -d var var.ext4 16G";
            Tool::new("mkfs.ext4").args(flags.split(' ')).within(dir).run()?;
        }

        let (name, tap) = (format!("node{number}"), format!("tap{number}"));
        switch.shell(&format!("ip tuntap add {tap} mode tap; ip link set {tap} master eth0 up"))?;

        let pid_file = dir.join(format!("{name}.pid"));
        let more = [
            ["-pidfile", &pid_file.to_string_lossy()],
            ["-drive", &format!("if=none,id=var,file={},format=raw,snapshot=on", disk.display())],
            ["-device", "virtio-blk-pci,drive=var"],
            ["-netdev", &format!("tap,id=switch,ifname={tap},script=no,downscript=no")],
            ["-device", &format!("virtio-net-pci,netdev=switch,mac=02:00:00:00:01:0{number}")],
        ]
        .map(|pair| pair.map(str::to_owned))
        .concat();
        let (suite, memory_kib) = (Suite::Trixie, MEMORY_KIB);
        let machine = Machine { cpus: 1, suite, memory_kib, more, ..Machine::new([]) };

        let mut guest = switch.within(|| Guest::start(dir, &name, &machine, SCRIPT))?;
        guest.tell(&number.to_string())?;
        Ok(Self { guest, pid_file })
    }

    pub(super) fn wait_for_boot(&mut self) -> anyhow::Result<()> {
        self.guest.wait_for("booted").map(drop)
    }

    pub(super) fn shell(&mut self, script: &str) -> anyhow::Result<String> {
        let answer =
            self.guest.ask(&script.replace('\n', NEWLINE), "status")?.replace(NEWLINE, "\n");

        // The dot keeps white space at the end.
        let parts = answer.strip_suffix('.').and_then(|answer| answer.split_once(':'));
        let (status, output) = parts.with_context(|| format!("not an answer: {answer:?}"))?;
        ensure!(status == "0", "failed: {script:?} status={status}\n{output}");
        Ok(output.to_owned())
    }

    pub(super) fn kill9(&mut self) -> anyhow::Result<()> {
        let pid = Pid::from_raw(std::fs::read_to_string(&self.pid_file)?.trim().parse()?);
        kill_process(pid.context("no such process id")?, Signal::KILL)?;
        self.wait_for_end()
    }

    pub(super) fn shut_down(&mut self) -> anyhow::Result<()> {
        self.guest.tell("shut down")?;
        self.wait_for_end()?;

        let has_powered_off = self.console()?.contains("reboot: Power down");
        ensure!(has_powered_off, self.guest.shown("has ended without powering off"));
        Ok(())
    }

    pub(super) fn console(&self) -> anyhow::Result<String> {
        self.guest.console()
    }

    fn wait_for_end(&mut self) -> anyhow::Result<()> {
        wait_until("a node to end", GUEST_LIMIT, || Ok(self.guest.has_ended()?.then_some(())))
            .with_context(|| self.guest.shown("does not end"))
    }
}
