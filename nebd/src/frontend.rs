//! The side of the guests: the NBD server, the vhost-user-blk device, and `/dev/nbdX`.

pub mod device;
pub mod listener;
pub mod nbd;
pub mod resources;
pub mod vhost;
