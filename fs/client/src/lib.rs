//! The client of a file system: turns the calls of a kernel into requests to the file server, and
//! keeps all that a successor needs in [`Memory`] that outlives the process.
//!
//! Called by `spline-mount`, by the simulation, and for [`Admin`] by the metadata server. Must
//! never know: FUSE, descriptors, how a file system is stored.
//!
//! A call goes `event_loop` → `client` → `admission` (answers it from `cache` and `handles`, if it
//! can) → `slots` → `direct_path` (takes large data to the `chunkservers`) → `link`. Its answer
//! comes back through `replies`, or through `refreshes` if the kernel's `pages` need work first.
//! `watches` keeps the pages of open files up to date without a call.
//! `records` is the layout of the memory, and `state` what lies in it.

#![forbid(unsafe_code)]

mod admin;
mod admission;
mod cache;
mod chunkservers;
mod client;
mod direct_path;
mod event_loop;
mod extent_cache;
mod grants;
mod handles;
mod invalidations;
mod kernel;
mod link;
mod locator;
mod new_directories;
mod pages;
mod recent_reads;
mod records;
mod refreshes;
mod replies;
mod slots;
mod state;
mod watches;
mod zeroed_tails;

pub use admin::{Admin, AdminError};
pub use chunkservers::Chunkservers;
pub use client::Settings;
pub use event_loop::{ClientError, End, run};
pub use kernel::{
    Call, Caller, Dentry, Event, HandleId, Invalidation, Kernel, Listed, Reply, WaitFor,
};
pub use locator::{LocateError, Locator, Target, Waiting};
pub use records::{MEMORY_BYTES, Memory, MemoryError};
