//! Places in the log of a Raft group.

use std::fmt;

/// A place in a group's log: the term and node of the leader that proposed the entry, and the
/// entry's index. A log that ends at or after a committed entry, in this order, has that entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LogPosition {
    /// Term of the proposing leader.
    pub term: u64,
    /// The proposing leader.
    pub node: u64,
    /// Index in the log; the first entry has index 0 (the bootstrap membership).
    pub index: u64,
}

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.term, self.node, self.index)
    }
}

/// How far a group has replicated its log, as the replica knows that answers a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replication {
    /// A log that ends here or later has every change that the replica has answered.
    pub answered: LogPosition,
    /// The index up to which all voters have synced the log.
    pub synced: u64,
}
