//! The allocator of a run. Its threads never run at once, so small blocks need no locks: they come
//! from a free list for each size.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicBool, Ordering};

/// Sizes are rounded up to a multiple of this, which is also their alignment.
const STEP: usize = 16;
const SMALL_MAX: usize = 4096;
/// So much is taken from the system at once, and never given back.
const REFILL: Layout = Layout::new::<[u128; (256 << 10) / STEP]>();

struct Allocator {
    is_on: AtomicBool,
    /// For each size the first free block, which begins with the address of the next.
    free: [Cell<*mut u8>; SMALL_MAX / STEP + 1],
    /// What is left of the last refill, and how many bytes that has.
    rest: Cell<(*mut u8, usize)>,
}

// SAFETY: the cells are used only after `begin`.
unsafe impl Sync for Allocator {}

#[global_allocator]
static ALLOCATOR: Allocator = Allocator {
    is_on: AtomicBool::new(false),
    free: [const { Cell::new(null_mut()) }; _],
    rest: Cell::new((null_mut(), 0)),
};

/// Turns the free lists on.
///
/// # Safety
/// From now on, no two threads may allocate or free at once.
pub(crate) unsafe fn begin() {
    ALLOCATOR.is_on.store(true, Ordering::Relaxed);
}

/// The size of a small block. Those from the system have it too, because they may join a list.
fn rounded(layout: Layout) -> Option<Layout> {
    let is_small = layout.size() <= SMALL_MAX && layout.align() <= STEP;
    is_small.then(|| Some(layout.align_to(STEP).ok()?.pad_to_align()))?
}

// SAFETY: a block on a list has that list's size, and belongs to nobody else.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let small = rounded(layout);
        let Some(size) = small.filter(|_| self.is_on.load(Ordering::Relaxed)).map(|it| it.size())
        else {
            // SAFETY: the size is not zero.
            return unsafe { System.alloc(small.unwrap_or(layout)) };
        };

        let list = &self.free[size / STEP];
        if !list.get().is_null() {
            // SAFETY: `dealloc` has written the address.
            return list.replace(unsafe { list.get().cast::<*mut u8>().read_unaligned() });
        }

        let (block, left) = match self.rest.get() {
            // SAFETY: the size is not zero.
            (_, left) if left < size => (unsafe { System.alloc(REFILL) }, REFILL.size()),
            rest => rest,
        };
        if !block.is_null() {
            self.rest.set((block.wrapping_add(size), left - size));
        }
        block
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        match rounded(layout) {
            Some(small) if self.is_on.load(Ordering::Relaxed) => {
                let next = self.free[small.size() / STEP].replace(block);
                // SAFETY: the block has at least `STEP` bytes.
                unsafe { block.cast::<*mut u8>().write_unaligned(next) };
            }
            // SAFETY: it came from there, with this layout.
            small => unsafe { System.dealloc(block, small.unwrap_or(layout)) },
        }
    }
}
