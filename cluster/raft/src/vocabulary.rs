//! The vocabulary of replication: hosts, replicas, groups, log positions, commands.
//!
//! Used by every module of the crate and by the crate's users. Knows no encoding and no openraft
//! type, so that an upgrade of openraft changes nothing outside this crate.

use std::fmt;

use bytes::Bytes;
pub use spline_types::LogPosition;

use crate::blob::BlobRef;

/// One process with a log of its own: a chunkserver's id, or the metadata server's number. It has
/// at most one replica of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct HostId(pub u32);

impl fmt::Display for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// One replica of one group, as raft knows it: its host, and its number within the group. An id is
/// never used again. A replica that was removed and later added again at the same host has an empty
/// log, and must not be taken for the one that has voted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NodeId(pub u64);

impl NodeId {
    /// The group's replica `number` at `host`. The replicas with which a group begins have
    /// number 0.
    pub const fn new(host: HostId, number: u32) -> NodeId {
        NodeId((number as u64) << 32 | host.0 as u64)
    }

    /// The host that the replica is on.
    pub const fn host(self) -> HostId {
        HostId(self.0 as u32)
    }

    /// The replica's number within the group.
    pub const fn number(self) -> u32 {
        (self.0 >> 32) as u32
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.number() {
            0 => self.host().fmt(f),
            number => write!(f, "{}.{number}", self.host()),
        }
    }
}

/// One raft group: a copyset, or the metadata server's own group. All groups of a host share the
/// WAL and the connections to peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct GroupId(pub u32);

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A replicated command, opaque to this crate. `payload` is never copied: the connection, the log,
/// the peers and `apply` share the same bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogCommand {
    /// The user's own encoding of the command (at most 32 KiB).
    pub meta: Bytes,
    /// The data (at most 32 MiB).
    pub payload: Bytes,
    /// Where a part of the payload lies outside of the log.
    pub blob_ref: BlobRef,
}

impl LogCommand {
    /// Makes a command.
    pub const fn new(meta: Bytes, payload: Bytes) -> LogCommand {
        LogCommand { meta, payload, blob_ref: BlobRef::NOWHERE }
    }

    /// Bytes of meta and payload.
    pub(crate) fn bytes(&self) -> usize {
        self.meta.len() + self.payload.len()
    }
}

/// What `apply` returns to the proposer: opaque and small.
pub type Answer = Bytes;

/// Keeps changes in memory for as long as it lives. See
/// [`StateMachine::hold`](crate::StateMachine::hold).
pub type Hold = Box<dyn Send>;
