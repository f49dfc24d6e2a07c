//! Settings of the allocator: it keeps freed buffers while there is work, and returns them to the
//! system afterwards.
//!
//! Called by `main` at the start, and by serving threads after a quiet time, so that an idle nebd
//! stays under 8 MiB whatever it did before. One of the few places with `unsafe`.

/// Freed bytes that the allocator keeps, and the size from which it maps each buffer separately. It
/// is the size of the largest request, so that a stream of large requests does not cause page
/// faults again and again. glibc allows no more than 32 MiB.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
const KEPT_BYTES: libc::c_int = 32 << 20;

/// Lets the allocator keep freed memory until [`trim`]. Must be called before other threads start.
pub fn keep() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: mallopt takes no pointers; these parameters only tune later calls. Its failure
    // changes nothing.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
        libc::mallopt(libc::M_MMAP_THRESHOLD, KEPT_BYTES);
        libc::mallopt(libc::M_TRIM_THRESHOLD, KEPT_BYTES);
    }
}

/// Returns the allocator's free pages to the system.
pub fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: malloc_trim takes no pointers and locks what it touches; it may be called at any
    // time.
    unsafe {
        libc::malloc_trim(0);
    }
}
