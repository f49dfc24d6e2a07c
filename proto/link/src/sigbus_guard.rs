//! The SIGBUS guard. A front-end may truncate a file that it has shared while the file is mapped.
//! Touching a page that has vanished must not end this process (`guest_cannot_crash_us`).
//!
//! Used by [`shared_memory`](crate::shared_memory), and by nebd for the memory of guests. If a page
//! of a guarded mapping has vanished, the mapping is marked as damaged, private zeros take the
//! page's place, and the access continues. Any other SIGBUS ends the process, as it does by
//! default. Must not know: what is mapped.
//!
//! The signal handler takes no lock and allocates no memory: the mappings are in a static table of
//! atomics.

use crate::FileMapping;
use std::ptr;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering, compiler_fence, fence};

/// Most mappings that are guarded at a time: half of the mappings that Linux allows a process by
/// default (vm.max_map_count). Entries that were never used take no memory.
pub const GUARDS_MAX: usize = 32_768;

/// What zeros replace when a page has vanished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replace {
    /// That page. The others stay shared.
    Page,
    /// The whole mapping. Unlike single pages, this takes no further mappings of the kernel, so
    /// one guest can not use up those of a process that serves many.
    Mapping,
}

struct Entry {
    taken: AtomicBool,
    /// First address; 0 while the entry is unused. Written last, cleared first.
    start: AtomicUsize,
    length: AtomicUsize,
    page: AtomicUsize,
    replaces_all: AtomicBool,
    damaged: AtomicBool,
}

static TABLE: [Entry; GUARDS_MAX] = [const {
    Entry {
        taken: AtomicBool::new(false),
        start: AtomicUsize::new(0),
        length: AtomicUsize::new(0),
        page: AtomicUsize::new(0),
        replaces_all: AtomicBool::new(false),
        damaged: AtomicBool::new(false),
    }
}; GUARDS_MAX];
/// Entries from here on were never used.
static REACHED: AtomicUsize = AtomicUsize::new(0);
static INSTALL: Once = Once::new();

/// An entry of the table. Dropping it ends the guard, which must happen before the mapping is
/// removed.
#[derive(Debug)]
pub struct Guard {
    entry: usize,
}

impl Guard {
    /// Guards a mapping. `None` if the first `entries_max` entries of the table are taken.
    ///
    /// # Safety
    /// The guard must be dropped before the mapping. Otherwise a SIGBUS could replace whatever is
    /// mapped there next.
    pub unsafe fn new(mapping: &FileMapping, replace: Replace, entries_max: usize) -> Option<Self> {
        INSTALL.call_once(install);
        let take = |entry: &Entry| {
            !entry.taken.load(Ordering::Relaxed) && !entry.taken.swap(true, Ordering::AcqRel)
        };
        let index = TABLE.iter().take(entries_max).position(take)?;
        REACHED.fetch_max(index + 1, Ordering::AcqRel);

        let entry = &TABLE[index];
        entry.damaged.store(false, Ordering::Release);
        entry.length.store(mapping.addresses().len(), Ordering::Release);
        entry.page.store(mapping.page_bytes(), Ordering::Release);
        entry.replaces_all.store(replace == Replace::Mapping, Ordering::Release);
        entry.start.store(mapping.addresses().start, Ordering::Release);
        Some(Self { entry: index })
    }

    /// Whether a page of the mapping has vanished, also during the accesses before this call.
    pub fn is_damaged(&self) -> bool {
        // The handler, of this thread or another, may have replaced the bytes just copied.
        compiler_fence(Ordering::SeqCst);
        fence(Ordering::Acquire);
        TABLE[self.entry].damaged.load(Ordering::Acquire)
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        TABLE[self.entry].start.store(0, Ordering::Release);
        TABLE[self.entry].taken.store(false, Ordering::Release);
    }
}

fn install() {
    // SAFETY: the structure is plain data for which zeros are a value; the handler is
    // async-signal-safe and has the signature that SA_SIGINFO asks for.
    unsafe {
        let mut ours: libc::sigaction = std::mem::zeroed();
        ours.sa_sigaction = on_sigbus as *const () as usize;
        ours.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
        libc::sigemptyset(&raw mut ours.sa_mask);
        // It fails only for a wrong signal or pointer.
        libc::sigaction(libc::SIGBUS, &raw const ours, ptr::null_mut());
    }
}

extern "C" fn on_sigbus(_: libc::c_int, info: *mut libc::siginfo_t, _: *mut libc::c_void) {
    // SAFETY: the kernel gives a valid siginfo to a handler with SA_SIGINFO; errno is this thread's
    // own; the mapping calls replace only pages of a mapping that is in the table, which its owner
    // keeps mapped while it is there.
    unsafe {
        let errno = *libc::__errno_location();
        let of_memory = (libc::BUS_ADRERR..=libc::BUS_MCEERR_AR).contains(&(*info).si_code);
        if !of_memory || !replace((*info).si_addr() as usize) {
            libc::signal(libc::SIGBUS, libc::SIG_DFL);
            if (*info).si_code <= 0 {
                // The signal was sent by a process. No access will fault again after this handler
                // returns.
                libc::raise(libc::SIGBUS);
            }
        }
        *libc::__errno_location() = errno;
    }
}

/// Replaces the page at `address`, or its whole mapping, by zeros, if it is guarded.
///
/// # Safety
/// Only for an address whose access has just raised SIGBUS.
unsafe fn replace(address: usize) -> bool {
    for entry in TABLE.iter().take(REACHED.load(Ordering::Acquire)) {
        let start = entry.start.load(Ordering::Acquire);
        let length = entry.length.load(Ordering::Acquire);
        let page = entry.page.load(Ordering::Acquire);
        let inside = start != 0 && address >= start && address - start < length;
        // If the entry was reassigned meanwhile, it did not guard this access: the mapping of an
        // access still exists.
        if !inside || entry.start.load(Ordering::Acquire) != start || page == 0 {
            continue;
        }
        entry.damaged.store(true, Ordering::Release);

        let flags = libc::MAP_FIXED | libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        let zero = |start: usize, length: usize| {
            let access = libc::PROT_READ | libc::PROT_WRITE;
            // SAFETY: these are whole pages of a mapping of ours.
            unsafe { libc::mmap(start as *mut _, length, access, flags, -1, 0) != libc::MAP_FAILED }
        };
        // A kernel that does not overcommit memory may refuse the whole mapping.
        return (entry.replaces_all.load(Ordering::Acquire) && zero(start, length))
            || zero(address - address % page, page);
    }
    false
}

#[cfg(test)]
mod tests;
