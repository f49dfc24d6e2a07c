//! One metadata server: its data directory, its place in the group, and its restore.

pub(crate) mod data_dir;
pub mod members;
pub mod peers;
pub mod restore;
