//! Tells whether two links belong to different processes (`one_writer`). Pure.
//!
//! The kernel has no number for a process outside the gateway's PID namespace. Then the hellos and
//! the names of the sockets decide. Called by sessions and their registry.

use spline_link::{FEATURE_FIRST_LINK, Hello, InstanceId, Mode};
use std::fmt;

/// The process at the other end of a link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Peer {
    /// Its number, if the kernel has one for it in the gateway's PID namespace.
    pub(crate) pid: Option<i32>,
    /// Its number in its own namespace, if its porter tells that.
    pub(crate) own_pid: Option<i32>,
    pub(crate) instance: InstanceId,
    pub(crate) arrival: Arrival,
}

/// Whether the process of a link had the volume before.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Arrival {
    /// No: it is a new export.
    New,
    /// No, but the nebd that it replaces had it.
    Restarted,
    /// Yes, over another link.
    Returning,
}

impl Arrival {
    pub(crate) fn of(hello: &Hello) -> Self {
        // Every release names the volume's identity from its first welcome on.
        let is_first = hello.features & FEATURE_FIRST_LINK != 0 || hello.identity.is_none();
        match hello.mode {
            _ if !is_first => Self::Returning,
            Mode::Open => Self::New,
            Mode::Resume { .. } => Self::Restarted,
        }
    }
}

impl Peer {
    /// Whether `other`, whose link has joined, is another process than this one, whose link joins.
    pub(crate) fn differs_from(&self, other: &Self) -> bool {
        if self.pid.is_some() || other.pid.is_some() {
            return self.pid != other.pid;
        }
        // Processes of two containers may have the same number, so that alone proves nothing.
        let has_no_other_link = self.arrival != Arrival::Returning;
        self.instance != other.instance && (has_no_other_link || self.own_pid != other.own_pid)
    }

    /// Whether `other` is the nebd that this one replaces.
    pub(crate) fn replaces(&self, other: &Self) -> bool {
        self.arrival == Arrival::Restarted && self.instance.export() == other.instance.export()
    }

    /// A process of a test, whose first link this is not.
    #[cfg(test)]
    pub(crate) const fn numbered(pid: i32) -> Self {
        Self { pid: Some(pid), own_pid: None, instance: InstanceId(0), arrival: Arrival::Returning }
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.pid, self.own_pid) {
            (Some(pid), _) => write!(f, "process {pid}"),
            (None, Some(pid)) => write!(f, "process {pid} of another PID namespace"),
            (None, None) => f.write_str("a process of another PID namespace"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_without_a_number_differ_unless_a_further_link_has_the_same_name() {
        let hidden = |own_pid, instance, arrival| Peer {
            pid: None,
            own_pid,
            instance: InstanceId(instance),
            arrival,
        };
        for own_pid in [None, Some(1)] {
            let first = hidden(own_pid, 1, Arrival::New);
            let differs = |peer: Peer| peer.differs_from(&first);
            assert!(!differs(first));
            assert!(!differs(hidden(own_pid, 2, Arrival::Returning)), "another thread");
            assert!(differs(hidden(own_pid, 2, Arrival::New)), "another container");
            assert!(differs(hidden(own_pid, 2, Arrival::Restarted)));
            assert!(differs(hidden(Some(2), 2, Arrival::Returning)));
            assert!(differs(Peer::numbered(1)));
        }
    }
}
