//! The id by which the NBD server and the attachment of a device name a connection.

/// The id of a connection. Ids are never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ConnectionId(pub u64);
