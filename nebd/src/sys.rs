//! Thin wrappers of the operating system.

pub mod allocator;
pub mod file;
pub mod poller;
pub(crate) mod random;
pub mod socket;
pub mod uring;
pub mod user;
