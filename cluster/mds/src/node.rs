//! One metadata server: its data directory, its place in the group, and its restore.

pub(crate) mod data_dir;
pub mod identity;
pub mod members;
pub mod peer_info;
pub mod peers;
pub mod restore;

/// The data directory must never serve again. Contains why, and the remedy.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Retired(pub(crate) String);
