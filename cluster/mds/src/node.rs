//! One metadata server: its data directory, its place in the group, and its restore.

pub(crate) mod data_dir;
pub(crate) mod identity;
pub(crate) mod members;
pub(crate) mod peer_client;
pub(crate) mod peer_info;
pub(crate) mod restore;

/// The data directory must never serve again. Contains why, and the remedy.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Retired(pub(crate) String);
