//! What a chunkserver tells the metadata server and its operator, and the orders that it gets. No
//! request passes here.

pub(crate) mod address_book;
pub(crate) mod admission;
pub(crate) mod admission_messages;
pub(crate) mod disk_activity;
pub(crate) mod disk_class;
pub(crate) mod heartbeat;
mod heartbeat_messages;
pub(crate) mod orders;
pub(crate) mod recovery;
pub(crate) mod watchdog;
