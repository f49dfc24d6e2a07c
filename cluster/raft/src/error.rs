//! Why replication refused or failed to do something.

use std::io;

use crate::vocabulary::NodeId;

/// Why a host or group operation failed.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    /// The disk failed, or its content is not valid.
    #[error("raft storage failed: {0}")]
    Io(#[from] io::Error),
    /// The group does not run on this host.
    #[error("raft group is not on this host: group={0}")]
    NoGroup(u32),
    /// The group runs on this host already.
    #[error("raft group is already started: group={0}")]
    AlreadyStarted(u32),
    /// Only the leader can do this.
    #[error("not the leader: leader={0:?}")]
    NotLeader(Option<NodeId>),
    /// The replica has stopped.
    #[error("raft replica has stopped: {0}")]
    Stopped(String),
    /// The arguments or the group's state do not allow this.
    #[error("{0}")]
    Refused(String),
}

/// Why a proposal or a read was not executed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This replica does not lead; the command is certainly not in the log.
    #[error("not the leader: leader={leader:?}")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// The command may still commit.
    #[error("outcome unknown, the command may still commit")]
    Unknown,
    /// The replica had stopped before; the command is certainly not in the log.
    #[error("raft replica has stopped")]
    Stopped,
    /// The log can not write its queue fast enough. The command was refused before anything was
    /// logged; try again.
    #[error("the log can not keep up, try again")]
    Overloaded,
    /// The log has no room. The command was refused before anything was logged.
    #[error("the log is full and checkpoints free no room, free disk space")]
    LogFull,
}

/// Why a leader must leave its entries to the core for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The connection to a follower is broken or full.
    Link,
    /// A follower has not accepted an append.
    Answer,
    /// A follower lags behind.
    Lag,
    /// The lease has ended.
    Lease,
    /// The log has little room.
    Room,
}

impl Obstacle {
    pub(crate) const ALL: [Self; 5] =
        [Self::Link, Self::Answer, Self::Lag, Self::Lease, Self::Room];

    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Link => "link",
            Self::Answer => "answer",
            Self::Lag => "lag",
            Self::Lease => "lease",
            Self::Room => "room",
        }
    }
}
