//! Portals of NVMe over TCP for a [`Cluster`].

use super::{Cluster, START_LIMIT, configured};
use crate::process::proc_file;
pub use crate::process::signal;
use crate::{Process, ports, wait_until};
use anyhow::Context;
use rustix::process::Signal;
use std::net::SocketAddr;
use std::path::Path;

/// A running `spline-nvme`. Its nebds write to its log, and end with it.
#[derive(Debug)]
pub struct Portal {
    /// Its process.
    pub process: Process,
    /// Where initiators connect.
    pub address: SocketAddr,
}

impl Cluster {
    /// Starts a portal in front of a gateway, and waits until the metadata leader knows it.
    ///
    /// # Errors
    /// If it does not start.
    pub fn start_portal(&self, name: &str, gateway_socket: &Path) -> anyhow::Result<Portal> {
        let address = ports::free(1)?[0];
        let text = format!(
            "mds = {:?}\nlisten = \"{address}\"\ngateway_socket = {gateway_socket:?}\n",
            self.mds_servers.addresses()
        );
        let process = configured(self.dir(), name, "spline-nvme", &text)?;

        let mut portal = Portal { process, address };
        portal.start()?;
        Ok(portal)
    }
}

impl Portal {
    /// Starts it again, and waits until the metadata leader knows it.
    ///
    /// # Errors
    /// If it does not start.
    pub fn start(&mut self) -> anyhow::Result<()> {
        let earlier = self.process.log().unwrap_or_default().len();
        self.process.start()?;

        wait_until("the leader to know a portal", START_LIMIT, || {
            Ok(self.process.log()?[earlier..].contains("knows this portal").then_some(()))
        })
        .with_context(|| self.process.log_tail())
    }

    /// The process id of the nebd of an exported volume, as soon as there is one.
    ///
    /// # Errors
    /// If there is none.
    pub fn nebd_of(&self, volume: &str) -> anyhow::Result<u32> {
        self.child(&format!("\0--volume\0{volume}\0"))
    }

    /// The process id of its listener, as soon as there is one.
    ///
    /// # Errors
    /// If there is none.
    pub fn listener(&self) -> anyhow::Result<u32> {
        self.child("\0--nvme\0listener\0")
    }

    /// Kills it together with its nebds, which get no time to give their volumes back.
    ///
    /// # Errors
    /// If it does not run.
    pub fn kill_with_nebds(&mut self) -> anyhow::Result<()> {
        self.process.stop()?;
        self.children()?.into_iter().try_for_each(|child| signal(child, Signal::KILL))?;
        self.process.kill9()
    }

    fn child(&self, arguments: &str) -> anyhow::Result<u32> {
        let has_them = |pid: &u32| proc_file(*pid, "cmdline").contains(arguments);
        wait_until("a portal's nebd", START_LIMIT, || {
            Ok(self.children()?.into_iter().find(has_them))
        })
    }

    fn children(&self) -> anyhow::Result<Vec<u32>> {
        let parent = format!("\nPPid:\t{}\n", self.process.id().context("the portal has ended")?);
        let entries = std::fs::read_dir("/proc")?.flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        Ok(pids.filter(|pid| proc_file(*pid, "status").contains(&parent)).collect())
    }
}
