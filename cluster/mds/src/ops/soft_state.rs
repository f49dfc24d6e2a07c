//! What the leader knows only in memory. The next leadership begins with none of it.
//!
//! [`Context`](crate::ops::context::Context) holds these types, and the operations use them. Must
//! never know: the operations, generated types.

pub mod host_reports;
pub mod inventory;
pub mod leases;
pub mod recovery;
pub mod store_query;
pub mod waiters;
pub mod worker_registry;
