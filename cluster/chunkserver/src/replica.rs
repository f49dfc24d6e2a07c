//! The replicas on this disk: their registry, the requests to one of them, and how they are checked
//! and repaired.

pub mod copyset;
mod grants;
mod leader_transfer;
pub mod registry;
pub mod repair;
pub(crate) mod scrub;
pub mod server_state;
