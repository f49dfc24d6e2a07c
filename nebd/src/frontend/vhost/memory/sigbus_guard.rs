//! The SIGBUS guard. A front-end may truncate a file that it has shared while the file is mapped.
//! Touching a page that has vanished must not end this process (`guest_cannot_crash_us`).
//!
//! Called by `mapping`. If a page of a guarded mapping has vanished, it is replaced by a private
//! page of zeros, the mapping is marked as damaged, and the access continues. Any other SIGBUS ends
//! the process, as it does by default. Must not know: what is mapped.
//!
//! The signal handler takes no lock and allocates no memory: the mappings are in a static table of
//! atomics.

use std::ptr;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// Most mappings that are guarded at a time: several whole memory tables of 509 regions, or many of
/// the few regions that guests usually have. A replaced memory table keeps its entries until its
/// last request has ended, so this limits those tables too (`bounded`).
const ENTRIES: usize = 4096;

struct Entry {
    taken: AtomicBool,
    /// First address; 0 while the entry is unused. Written last, cleared first.
    start: AtomicUsize,
    length: AtomicUsize,
    page: AtomicUsize,
    damaged: AtomicBool,
}

static TABLE: [Entry; ENTRIES] = [const {
    Entry {
        taken: AtomicBool::new(false),
        start: AtomicUsize::new(0),
        length: AtomicUsize::new(0),
        page: AtomicUsize::new(0),
        damaged: AtomicBool::new(false),
    }
}; ENTRIES];
/// Entries from here on were never used.
static REACHED: AtomicUsize = AtomicUsize::new(0);
static INSTALL: Once = Once::new();

/// An entry of the table. Dropping it ends the guard, which must happen before the mapping is
/// removed.
#[derive(Debug)]
pub(super) struct Guard {
    entry: usize,
}

impl Guard {
    /// Guards `length` bytes from `start` on, whose pages have `page` bytes. `None` if the table is
    /// full.
    pub(super) fn new(start: usize, length: usize, page: usize) -> Option<Self> {
        INSTALL.call_once(install);
        let entry = TABLE.iter().position(|entry| !entry.taken.swap(true, Ordering::AcqRel))?;
        REACHED.fetch_max(entry + 1, Ordering::AcqRel);
        TABLE[entry].damaged.store(false, Ordering::Release);
        TABLE[entry].length.store(length, Ordering::Release);
        TABLE[entry].page.store(page, Ordering::Release);
        TABLE[entry].start.store(start, Ordering::Release);
        Some(Self { entry })
    }

    /// Whether a page of it has vanished.
    pub(super) fn is_damaged(&self) -> bool {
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
        if libc::sigaction(libc::SIGBUS, &raw const ours, ptr::null_mut()) != 0 {
            tracing::error!(
                "SIGBUS cannot be handled; a front-end that truncates its memory would end this \
                 process"
            );
        }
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

/// Replaces the page at `address` by zeros, if it is guarded.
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
        let place = (address - address % page) as *mut libc::c_void;
        // SAFETY: the page lies in a mapping of ours, which starts and ends at multiples of `page`.
        let placed =
            unsafe { libc::mmap(place, page, libc::PROT_READ | libc::PROT_WRITE, flags, -1, 0) };
        return placed != libc::MAP_FAILED;
    }
    false
}

#[cfg(test)]
mod tests;
