//! A server's IO thread, and the queue through which its tasks read, write and sync files without
//! blocking.
//!
//! Knows: io_uring, direct IO, threads. Must never know: what the files contain.
//!
//! Modules in the order in which a request passes them: `queue` → `request` → `ring`, or `pool`
//! where io_uring is forbidden. `thread` runs them. `aligned` has the memory that direct IO needs,
//! `file` opens files for it. `timing` measures the disk, and `probe` gives it something to
//! measure.

mod aligned;
mod file;
mod metrics;
mod pool;
mod probe;
mod queue;
mod request;
mod ring;
mod thread;
mod timing;

pub use aligned::{ALIGNMENT, AlignedBuffer};
pub use file::{open_direct, wait_for_writes};
pub use probe::Probe;
pub use queue::{Access, AccessKind, DiskQueue};
pub use thread::{Engine, IoThread};
pub use timing::DiskSpeed;

#[cfg(test)]
mod tests;
