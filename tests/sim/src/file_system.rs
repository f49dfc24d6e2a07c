//! The mounts of a shared file system, and the programs that use and check it.
//!
//! The `workload` has four parts, each with its own model: `private_files`, `registers`, `races`
//! and `large_files`. They make `system_calls` on a `mount`, whose real client talks to a simulated
//! `fuse`, and may suffer a `suspension`. A `registration` says whether a mount may have lost
//! changes. Runs about the history of a tier have `contents` in place of the workload, and those
//! with small disks have `bulk_files`.

mod bulk_files;
mod contents;
mod fuse;
mod large_files;
mod mount;
mod private_files;
mod races;
mod registers;
mod registration;
mod suspension;
mod system_calls;
mod workload;

pub(crate) use bulk_files::BulkFiles;
pub(crate) use contents::{Contents, Edit};
pub(crate) use large_files::LargeFiles;
pub(crate) use mount::Mount;
pub(crate) use workload::{Expected, Workload};
