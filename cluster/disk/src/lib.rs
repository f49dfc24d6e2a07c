//! A server's IO thread, and the queue through which its tasks read, write and sync files without blocking.
//!
//! Knows: io_uring, direct IO, threads. Must never know: what the files contain.
//!
//! Modules in the order in which a request passes them: `queue` → `request` → `ring`, or `pool` where io_uring is forbidden. `thread`
//! runs them. `aligned` has the memory that direct IO needs, `file` opens files for it.

mod aligned;
mod file;
mod metrics;
mod pool;
mod queue;
mod request;
mod ring;
mod thread;

pub use aligned::{ALIGNMENT, AlignedBuffer};
pub use file::{open_direct, wait_for_writes};
pub use queue::{Access, AccessKind, DiskQueue};
pub use thread::{Engine, IoThread};

#[cfg(test)]
mod tests;
