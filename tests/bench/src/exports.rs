//! Starts many volumes of one gateway, each with its own nebd and client, as on a host full of
//! guests.
//!
//! Called by [`crate::upgrade`] and [`crate::idle`]. Must not know: what is measured.

use crate::guest;
use anyhow::Context;
use spline_harness::nbd::Connection;
use spline_harness::vhost::DeviceOptions;
use spline_harness::virtio::VirtioDisk;
use spline_harness::{Export, Rig, VhostExport};
use std::time::Duration;

/// Size of each volume. On a cluster, a volume only uses space where it was written.
pub(crate) const VOLUME_BYTES: u64 = 64 << 20;
/// Longest time that a client waits for its server.
const HANDSHAKE: Duration = Duration::from_secs(20);

/// The engine of the volumes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Engine {
    /// Files.
    File,
    /// Three chunkservers on one disk, three replicas.
    Cluster,
}

impl Engine {
    /// Both.
    pub(crate) const ALL: [Self; 2] = [Self::File, Self::Cluster];

    /// Its name in the tables.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::File => "file",
            Self::Cluster => "cluster",
        }
    }

    /// A gateway without volumes.
    ///
    /// # Errors
    /// Names the process that did not start.
    pub(crate) fn start(self) -> anyhow::Result<Rig> {
        match self {
            Self::File => Rig::file(),
            Self::Cluster => Rig::cluster(),
        }
    }
}

/// A guest's disk: its nebd, and the guest.
pub(crate) struct Disk {
    /// The driver, with one virtqueue running; `None` while another driver is connected.
    pub(crate) guest: Option<VirtioDisk>,
    /// The nebd.
    pub(crate) export: VhostExport,
}

/// Creates `count` volumes, each for a guest with its own nebd.
///
/// # Errors
/// Names the process that did not start.
pub(crate) fn disks(rig: &Rig, count: usize, shown: DeviceOptions) -> anyhow::Result<Vec<Disk>> {
    let one = |number: usize| {
        let volume = rig.create(&format!("disk{number}"), VOLUME_BYTES)?;
        let export = rig.export_to_guest(&volume, shown)?;
        let guest = Some(guest::idle(&export.socket)?);
        Ok::<_, anyhow::Error>(Disk { guest, export })
    };
    (0..count).map(|number| one(number).with_context(|| format!("volume={number}"))).collect()
}

/// Sum of a metric over all these nebds.
///
/// # Errors
/// If one does not answer.
pub(crate) fn sum(disks: &[Disk], metric: &str) -> anyhow::Result<f64> {
    disks.iter().map(|disk| disk.export.metric(metric)).sum()
}

/// An NBD export and its client.
pub(crate) struct ConnectedExport {
    /// Keeps the connection open.
    _client: Connection,
    /// The nebd.
    pub(crate) export: Export,
}

/// Creates `count` volumes, each with its own nebd and a connected NBD client.
///
/// # Errors
/// Names the process that did not start.
pub(crate) fn served(rig: &Rig, count: usize) -> anyhow::Result<Vec<ConnectedExport>> {
    let one = |number: usize| {
        let export = rig.serve(&format!("disk{number}"), VOLUME_BYTES)?;
        let client = Connection::open(&export.socket, &export.volume, HANDSHAKE)?;
        Ok::<_, anyhow::Error>(ConnectedExport { _client: client, export })
    };
    (0..count).map(|number| one(number).with_context(|| format!("volume={number}"))).collect()
}
