//! Replication: raft groups that share one log per data directory and one connection per peer.
//!
//! Knows: openraft (no other crate does), the write-ahead log, the raft messages and their
//! encodings, leases, and checkpoints and snapshots as opaque items. Must never know: what a
//! command means, chunk files, volumes, the metadata server.
//!
//! Modules in the order in which a proposal passes them: `group` → `proposal_quota` →
//! `proposal_rounds` (and `bundle`) → `replica` → openraft → `log_store` → [`wal`] here, and
//! `network` to the followers → openraft → `state_machine` → `group` again, with the answer.
//! `replica` describes where openraft is entered and where it calls back.
//!
//! `host` owns them all. `ticker` is their clock, `follower_lease` what followers have promised
//! their leader; both read `clock`. `leader_transfer` gives up leaderships if the host's `health`
//! is bad. `checkpoints` keeps logs short. `snapshot` copies whole states. `blob_store` is where
//! the log leaves large data to the user. `codec` has the encodings, `types` openraft's parameters.
//! `command` and `error` are the vocabulary.

mod blob_store;
mod bundle;
mod checkpoints;
mod clock;
mod codec;
mod command;
mod error;
mod follower_lease;
mod group;
mod health;
mod host;
mod leader_transfer;
mod log_store;
mod member;
mod metrics;
mod network;
mod proposal_quota;
mod proposal_rounds;
mod replica;
mod snapshot;
mod state_machine;
mod ticker;
mod types;
pub mod wal;

pub use blob_store::{Blob, BlobRef, BlobStore};
pub use command::{Answer, GroupId, HostId, LogCommand, LogPosition, NodeId};
pub use error::{ProposeError, RaftError};
pub use group::{Group, GroupStatus, Progress, ReadLease, Role};
pub use health::{Symptom, Thresholds};
pub use host::{RaftConfig, RaftHost};
pub use network::peers::Address;
pub use state_machine::{
    Checkpoint, CheckpointJob, Hold, SnapshotSink, SnapshotSource, StateMachine,
};
pub use wal::{LogSpaceNeeds, WalConfig};
