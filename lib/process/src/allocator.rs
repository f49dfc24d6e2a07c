//! How the allocator treats freed memory.
//!
//! Called at the start of processes that pass on large requests. Must not know: what they allocate.

#![allow(unsafe_code)]

/// Freed memory that each of the allocator's arenas keeps, bytes. Requests under way take less.
#[cfg(target_env = "gnu")]
const KEPT: libc::c_int = 128 << 20;
/// The largest allocation that comes from kept memory: glibc's limit.
#[cfg(target_env = "gnu")]
const LARGEST: libc::c_int = 32 << 20;

/// Keeps freed memory for the next request. By default glibc returns the memory of a request of 1
/// MiB to the kernel, which then has to clear 256 pages for the next one. That takes a quarter of
/// the time of a large read.
pub fn keep_freed() {
    #[cfg(target_env = "gnu")]
    for (parameter, value) in [(libc::M_MMAP_THRESHOLD, LARGEST), (libc::M_TRIM_THRESHOLD, KEPT)] {
        // SAFETY: mallopt may be called at any time. It takes numbers only.
        if unsafe { libc::mallopt(parameter, value) } == 0 {
            tracing::debug!(parameter, value, "the allocator keeps its defaults");
        }
    }
}
