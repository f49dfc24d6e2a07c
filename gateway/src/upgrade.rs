//! The planned upgrade: the running process starts the new binary, checks that it can serve, and
//! hands its sockets, files and sessions over to it. That is the handover.
//!
//! Called by the service (in the old process) and by `main` (in the new one). The modules in the
//! order of an upgrade: `launch` (which binary) → `child` (starts it) → `channel` and `protocol`
//! (how the two processes talk) → `sender` (the old process) and `receiver` (the new one), with
//! `link_transfer` for both. `handover_order` gives each session its turn, and `drain` ends its
//! requests. `version` lists the versions of the state that is handed over. `rollback` repairs the
//! sessions after a failed upgrade, `exit_decision` decides what a stop in the middle of an upgrade
//! does, and `oom_score` tells the kernel which of the two processes to kill if memory runs out.
//!
//! An upgrade has three phases:
//!
//! 1. Proof: the new process checks its config, the metadata server, and that both know a common
//!    version.
//! 2. Preparation: the new process receives sockets and sessions and opens every session again,
//!    while the old one still serves.
//! 3. Commit: for each session the old process ends the running requests, and the new one
//!    continues. Links with a ring are handed over as they are. Other links are closed, and their
//!    nebds reconnect to the listening socket.
//!
//! Until the commit the old process can take everything back, whatever the new one does. After the
//! commit it can not: if the new process dies, the old one ends too, and the service manager or
//! operator must start the gateway again.
//!
//! `one_writer`, `no_late_duplicate`: in the new process a session of the cluster has a new epoch,
//! which chunkservers learn from its first command. The new process does not touch a file before
//! the old one's last operation on it has ended.

mod channel;
mod child;
mod drain;
mod exit_decision;
mod handover_order;
mod launch;
mod link_transfer;
mod oom_score;
mod protocol;
mod receiver;
mod rollback;
mod sender;
#[cfg(test)]
mod tests;
mod version;

pub(crate) use exit_decision::{ExitDecision, Outcome, stop_successor};
pub use launch::Launch;
pub(crate) use oom_score::Expendable;
pub use receiver::Predecessor;
pub(crate) use receiver::Sockets;
pub(crate) use rollback::Reopening;
pub(crate) use sender::{HandoverSender, ListeningSockets, UpgradeError, Upgraded};
