//! What a chunkserver tells the metadata server and its operator, and the orders that it gets. No
//! request passes here.

pub mod activity;
pub mod address_book;
pub mod heartbeat;
pub mod messages;
pub mod orders;
pub mod recovery;
pub mod watchdog;
