//! Two clients that verify their data while the servers of a cluster change: one needs only
//! chunkservers, the other keeps allocating. Neither may get an error or lose its connection.

use crate::allocating_load::{self, AllocatedBlocks, AllocatingLoad};
use crate::retry;
use crate::workload::{self, RECOVERY_LIMIT, Workload};
use anyhow::Context;
use spline_harness::{Cluster, Export};

/// Requests in flight: few, so that a dozen servers get their time on two processors.
const DEPTH: usize = 4;
/// Answers that count as progress: enough to reach each copyset of the volume.
const PROGRESS: u64 = 40;

/// The running clients.
pub struct Clients {
    /// Reads and writes one segment.
    pub steady: Workload,
    /// Writes to new segments.
    pub spread: AllocatingLoad,
    exports: [Export; 2],
}

impl Clients {
    /// Creates two volumes whose names end with `seed`, and waits until both clients are at work.
    ///
    /// # Errors
    /// If they are not served.
    pub fn start(cluster: &Cluster, seed: u64) -> anyhow::Result<Self> {
        let serve =
            |kind: &str, bytes: u64| cluster.serve(&format!("{kind}-{seed}"), &bytes.to_string());
        let exports = [
            serve("steady", workload::EXPORT_BYTES)?,
            serve("spread", allocating_load::EXPORT_BYTES)?,
        ];
        let steady = Workload::shallow(DEPTH, &exports[0], seed).paced();
        let clients = Self { steady, spread: AllocatingLoad::start(&exports[1], seed)?, exports };
        clients.go_on()?;
        Ok(clients)
    }

    /// The names of the volumes.
    pub fn volumes(&self) -> [String; 2] {
        self.exports.each_ref().map(|export| export.volume.clone())
    }

    /// The epochs of the volumes' sessions.
    ///
    /// # Errors
    /// If one has no session.
    pub fn epochs(&self, cluster: &Cluster) -> anyhow::Result<Vec<u64>> {
        let epoch = |export: &Export| {
            let info = retry("a metadata server to answer", || {
                cluster.spline(&["volume", "info", &export.volume])
            })?;
            info["session"]["epoch"].as_u64().with_context(|| format!("no session: {info}"))
        };
        self.exports.iter().map(epoch).collect()
    }

    /// Waits for progress that needs no metadata server.
    ///
    /// # Errors
    /// If there is none, or the client has found a defect.
    pub fn io_goes_on(&self) -> anyhow::Result<()> {
        self.steady.wait_for_progress(PROGRESS)
    }

    /// Waits for progress of both clients.
    ///
    /// # Errors
    /// If there is none, or a client has found a defect.
    pub fn go_on(&self) -> anyhow::Result<()> {
        self.spread.wait_for_allocation()?;
        self.io_goes_on()
    }

    /// Ends the clients, checks all blocks and closes the volumes. The gateway is restarted before
    /// the new segments are read, so that it must ask the metadata servers for them.
    ///
    /// # Errors
    /// The defect that a client has found.
    pub fn finish(self, cluster: &mut Cluster) -> anyhow::Result<()> {
        self.close(cluster).map(drop)
    }

    /// Like [`Clients::finish`], and returns what the second volume contains.
    ///
    /// # Errors
    /// The defect that a client has found.
    pub fn close(mut self, cluster: &mut Cluster) -> anyhow::Result<AllocatedBlocks> {
        self.go_on()?;
        let mut spread = self.spread.finish()?;
        cluster.gateway.restart()?;
        self.steady.wait_for_progress(PROGRESS).context("after a restart of the gateway")?;
        self.steady.finish()?;
        spread.verify(&self.exports[1])?;
        self.exports
            .iter_mut()
            .try_for_each(|export| export.nebd.terminate(RECOVERY_LIMIT).map(drop))?;
        Ok(spread)
    }
}
