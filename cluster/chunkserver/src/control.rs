//! What a chunkserver tells the metadata server and its operator, and the orders that it gets. No
//! request passes here.

pub mod activity;
pub mod heartbeat;
pub mod recovery;
pub mod watchdog;
