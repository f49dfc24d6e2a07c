//! The mounts of a shared file system, and the programs that use and check it.
//!
//! The `workload` has three parts, each with its own model: `private_files`, `registers` and
//! `races`. They make `system_calls` on a `mount`, whose real client talks to a simulated `fuse`.
//! A `registration` says whether a mount may have lost changes.

mod fuse;
mod mount;
mod private_files;
mod races;
mod registers;
mod registration;
mod system_calls;
mod workload;

pub(crate) use mount::Mount;
pub(crate) use workload::{Expected, Workload};
