//! Direct appends: while a group of three is healthy, its entries pass by openraft's core.
//!
//! The core's tasks and channels cost more CPU time than all else that a small write needs. So the
//! [`leader`] reserves log ids from its core, and fills, sends, commits and applies them itself. A
//! follower writes appends straight to its log, and its [`gate`] tells the core afterwards. [`log`]
//! is the log as the core sees it, and [`rules`] has all decisions.
//!
//! Every run is still a run of Raft, with the same records and messages. The leader has appended
//! entries of its own term, and chooses their contents before anybody can see them. A follower is
//! one whose core reads its messages late, in unchanged order.
//!
//! `core_knows_the_log`: when the core judges a vote, campaigns or truncates, it knows each entry
//! of the log. Before a vote is saved, the log has each entry that the core knows. `filled_once`: a reserved id gets one
//! content, in order, before a peer or a reader sees it.

pub(crate) mod gate;
pub(crate) mod leader;
pub(crate) mod log;
pub(crate) mod obstacle;
mod pipeline;
pub(crate) mod rules;

use spline_types::{ClusterLevel, Level};

/// Whether and how a host's entries pass by the core.
#[derive(Clone)]
pub(crate) struct Setting {
    /// See [`RaftConfig::direct_entries`](crate::RaftConfig::direct_entries).
    pub(crate) entries: u64,
    pub(crate) level: ClusterLevel,
}

impl Setting {
    pub(crate) fn is_on(&self) -> bool {
        self.entries > 0 && self.level.get() >= Level::DIRECT_APPENDS
    }
}

#[cfg(test)]
mod tests;
