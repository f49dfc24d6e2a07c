//! The operations of io_uring that a lent file needs, and that the sandbox therefore allows.

/// The operations of io_uring_register that stay allowed: to enable the ring, and to change its
/// table of files.
pub(crate) const REGISTER_LEFT: [u8; 2] = [REGISTER_FILES_UPDATE, REGISTER_ENABLE_RINGS];

const REGISTER_FILES_UPDATE: u8 = 6;

const REGISTER_ENABLE_RINGS: u8 = 12;
