//! A node of either kind, with a kubelet and containerd.
//!
//! `nodeN` is at 192.0.2.1N, and its pods are in 10.244.N.0/24. What it writes to any path but
//! `/dev` is its own; only `/var` is on a disk.

use super::emulated_node::EmulatedNode;
use super::host_node::HostNode;
use crate::network::Namespace;
use anyhow::{bail, ensure};
use std::cell::RefCell;
use std::net::Ipv4Addr;
use std::path::Path;

/// A node's number is one digit of its addresses.
const NODES_MAX: u8 = 9;
/// Lines of the console that are printed when a test fails.
const CONSOLE_TAIL_LINES: usize = 30;
/// Prints the ends of a node's logs.
const LOGS: &str = "tail -n 40 /var/log/*.log /var/log/pods/*/*/*.log 2>&1 || true";

/// Where a node runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeKind {
    /// On this machine's kernel, which need not have NBD.
    Host,
    /// In a QEMU guest with one processor and `/dev/nbdX`.
    Emulated,
}

#[derive(Debug)]
enum Backend {
    Host(HostNode),
    Emulated(EmulatedNode),
}

/// A running node. Dropping it kills it.
#[derive(Debug)]
pub struct Node {
    number: u8,
    backend: RefCell<Backend>,
}

impl Node {
    pub(super) fn start(
        kind: NodeKind,
        number: u8,
        switch: &Namespace,
        dir: &Path,
    ) -> anyhow::Result<Self> {
        ensure!(number <= NODES_MAX, "too many nodes: limit={NODES_MAX}");
        switch.shell(&format!("ip route add 10.244.{number}.0/24 via 192.0.2.1{number}"))?;

        let backend = match kind {
            NodeKind::Host => Backend::Host(HostNode::start(number, switch, dir)?),
            NodeKind::Emulated => Backend::Emulated(EmulatedNode::start(number, switch, dir)?),
        };
        Ok(Self { number, backend: backend.into() })
    }

    pub(super) fn wait_for_boot(&self) -> anyhow::Result<()> {
        match &mut *self.backend.borrow_mut() {
            Backend::Host(node) => node.wait_for_boot(),
            Backend::Emulated(node) => node.wait_for_boot(),
        }
    }

    /// Its name in Kubernetes, and its host name.
    pub fn name(&self) -> String {
        format!("node{}", self.number)
    }

    /// Its address.
    pub fn address(&self) -> Ipv4Addr {
        Ipv4Addr::new(192, 0, 2, 10 + self.number)
    }

    /// Runs a script with `sh -e` as root on the node, and returns its output. That of an emulated
    /// node includes standard error.
    ///
    /// # Errors
    /// The output, if it failed.
    pub fn shell(&self, script: &str) -> anyhow::Result<String> {
        match &mut *self.backend.borrow_mut() {
            Backend::Host(node) => node.shell(script),
            Backend::Emulated(node) => node.shell(script),
        }
    }

    /// Ends the node without warning, as a power cut does, and waits until it is gone.
    ///
    /// # Errors
    /// Those of the system.
    pub fn kill9(&self) -> anyhow::Result<()> {
        match &mut *self.backend.borrow_mut() {
            Backend::Host(node) => node.kill9(),
            Backend::Emulated(node) => node.kill9(),
        }
    }

    /// Shuts an emulated node down without draining it: SIGTERM to all processes, SIGKILL to those
    /// that stay, unmount, sync. Waits until it has powered off.
    ///
    /// # Errors
    /// If it hangs.
    pub fn shut_down(&self) -> anyhow::Result<()> {
        match &mut *self.backend.borrow_mut() {
            Backend::Host(_) => bail!("only an emulated node can shut down: node={}", self.name()),
            Backend::Emulated(node) => node.shut_down(),
        }
    }

    /// What the kernel of an emulated node has printed, also after its end.
    ///
    /// # Errors
    /// For a node of the other kind.
    pub fn console(&self) -> anyhow::Result<String> {
        match &*self.backend.borrow() {
            Backend::Host(_) => bail!("only an emulated node has a console: node={}", self.name()),
            Backend::Emulated(node) => node.console(),
        }
    }

    /// The ends of the logs of the kernel, the kubelet, containerd and all containers.
    pub(super) fn logs(&self) -> String {
        let logs = self.shell(LOGS).unwrap_or_else(|error| format!("{error:#}"));
        let console = self.console().unwrap_or_default();
        let console = Vec::from_iter(console.lines());
        let console = console[console.len().saturating_sub(CONSOLE_TAIL_LINES)..].join("\n");
        format!("---- {} ----\n{console}\n{logs}\n", self.name())
    }
}
