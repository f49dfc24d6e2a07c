//! An entry as the log's user gives and gets it. [`super::format`] encodes it.

use bytes::Bytes;

use crate::vocabulary::LogCommand;

/// One entry of a group's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WalEntry {
    /// Index in the group's log.
    pub index: u64,
    /// The log store's own encoding of the log id and the kind of entry (at most 64 KiB).
    pub header: Bytes,
    /// The proposed command; empty for entries without one.
    pub command: LogCommand,
}
