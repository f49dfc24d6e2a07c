//! What a chunkserver tells the metadata server and its operator, and the orders that it gets. No
//! request passes here.

pub(crate) mod activity;
pub(crate) mod address_book;
pub(crate) mod heartbeat;
mod messages;
pub(crate) mod orders;
pub(crate) mod recovery;
pub(crate) mod watchdog;
