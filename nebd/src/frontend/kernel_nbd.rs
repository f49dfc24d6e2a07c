//! A volume as a block device of this host, `/dev/nbdX`: the kernel is nebd's only client.
//!
//! Two processes share the work. The [`supervisor`] keeps its privileges. It connects the device to
//! a socket and resizes it, and starts nebd again if it dies. nebd serves the kernel on the other
//! end of that socket and is confined like any other; it asks the supervisor for what only root may
//! do ([`attachment`]), over a socket that it inherited as its standard input. An ask is one
//! datagram of JSON, and so is the answer.
//!
//! The device outlives both. While no nebd serves it, requests wait in the kernel.

pub(crate) mod attachment;
pub mod supervisor;

use crate::config::ExportSettings;
use serde::{Deserialize, Serialize};
use spline_export::record::{KnownSession, migration_path};
use spline_export::status::{self, Kind};

/// Bytes of the longest datagram.
const DATAGRAM_BYTES: usize = 1 << 10;

/// Makes `export` continue a device that is connected already.
///
/// A migration lasts as long as its device, so its record decides and the flag does not. Otherwise
/// a device would get a second takeover with the flag, or stop waiting without it.
pub fn resume(export: &mut ExportSettings, known: KnownSession) {
    let status_file = status::path(&export.runtime_dir, Kind::Device, export.volume.as_str());
    let record = migration_path(&status_file).symlink_metadata();

    export.migrate = record.is_ok_and(|record| record.len() > 0);
    export.known = Some(known);
}

/// What nebd asks of the supervisor.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Request {
    /// Connect the device to the socket that comes with this.
    Attach {
        /// Bytes of the volume.
        size: u64,
        /// Bytes of a block.
        block: u32,
        /// Transmission flags of the NBD protocol.
        flags: u16,
        /// How long requests wait while no nebd serves the device, seconds.
        dead_seconds: u64,
        /// For the next nebd.
        known: Option<KnownSession>,
    },
    /// Tell the kernel the volume's new size, in bytes.
    Resize(u64),
}

/// The supervisor's answer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reply {
    /// Why it did not work.
    pub error: Option<String>,
    /// The size that the kernel knows now, in bytes.
    pub size: u64,
}
