//! Grey failures: a disk, a link or a host that hangs or crawls, but does not die. Needs root.
//!
//! Called by tests and by the benchmark. A [`Testbed`] is a closed cluster with default times, in
//! which each server has a host and a disk of its own.

mod node;
mod testbed;

pub use node::Node;
pub use testbed::{Testbed, TestbedPlan, VOLUME};

use spline_harness::small_disk::{Frozen, SmallDisk};
use spline_harness::throttle::{Rate, Throttle};
use std::fmt;

/// What is wrong with a host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// Its file system is frozen: writes hang, reads go on.
    FileSystemHangs,
    /// No request to its disk ends.
    DeviceHangs,
    /// Its disk serves so many reads a second, and as many writes.
    DiskSlow(u32),
    /// It gets no packet from the gateway.
    GatewayCut,
    /// It gets no packet from any chunkserver.
    PeersCut,
    /// It gets no packet for the port on which it listens.
    PortClosed,
    /// It gets no packet above 1400 bytes.
    LargePacketsLost,
    /// Its process is stopped.
    Suspended,
    /// It gets no packet.
    Deaf,
    /// So many of a hundred packets are lost, in each direction.
    PacketLoss(u32),
}

/// A fault of a disk. Dropping it ends the fault.
#[derive(Debug)]
pub enum DiskFault {
    /// In the file system.
    Frozen(Frozen),
    /// Below it.
    Throttled(Throttle),
}

impl Fault {
    /// One of each kind, and three slow disks.
    pub const ALL: [Self; 12] = [
        Self::FileSystemHangs,
        Self::DeviceHangs,
        Self::DiskSlow(2),
        Self::DiskSlow(10),
        Self::DiskSlow(100),
        Self::GatewayCut,
        Self::PeersCut,
        Self::PortClosed,
        Self::LargePacketsLost,
        Self::Suspended,
        Self::Deaf,
        Self::PacketLoss(5),
    ];

    /// Begins the fault on the disk of the process `pid`. `None` if it is no fault of a disk.
    ///
    /// # Errors
    /// Those of the system.
    pub fn begin_on(self, disk: &SmallDisk, pid: u32) -> anyhow::Result<Option<DiskFault>> {
        Ok(Some(match self {
            Self::FileSystemHangs => DiskFault::Frozen(disk.freeze()?),
            Self::DeviceHangs => DiskFault::Throttled(Throttle::new(disk, pid, Rate::Bytes(2))?),
            Self::DiskSlow(iops) => {
                DiskFault::Throttled(Throttle::new(disk, pid, Rate::Requests(iops))?)
            }
            _ => return Ok(None),
        }))
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::FileSystemHangs => out.write_str("disk hangs in the file system"),
            Self::DeviceHangs => out.write_str("disk hangs below it"),
            Self::DiskSlow(iops) => write!(out, "disk does {iops} IOPS"),
            Self::GatewayCut => out.write_str("cut from the gateway"),
            Self::PeersCut => out.write_str("cut from its peers"),
            Self::PortClosed => out.write_str("port closed"),
            Self::LargePacketsLost => out.write_str("large packets lost"),
            Self::Suspended => out.write_str("host suspended"),
            Self::Deaf => out.write_str("host deaf"),
            Self::PacketLoss(percent) => write!(out, "{percent} % packet loss"),
        }
    }
}
