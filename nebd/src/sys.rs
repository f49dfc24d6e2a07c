//! Thin wrappers of the operating system.

pub mod allocator;
pub mod poller;
pub mod socket;
pub mod user;
