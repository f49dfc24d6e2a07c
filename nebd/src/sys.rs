//! Thin wrappers of the operating system.

pub mod allocator;
pub(crate) mod file;
pub(crate) mod poller;
pub(crate) mod random;
pub(crate) mod socket;
pub(crate) mod uring;
pub(crate) mod user_switch;
