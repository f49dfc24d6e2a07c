//! Buffers for the data of requests. They are page-aligned, so that disks can be read and written
//! without a copy, and reused, so that requests cause no page faults.
//!
//! Called by links and the file engine. Invariant: `bounded` (the pool limits idle buffers,
//! admission limits used ones).
#![allow(unsafe_code)]

use bytes::Bytes;
use spline_types::lock::Mutex;
use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::ptr::NonNull;
use std::sync::Arc;

/// Alignment of every buffer, bytes: a page, which is enough for direct IO on every disk.
pub(crate) const ALIGNMENT: usize = 4096;
/// Number of sizes that are kept for reuse: 4 KiB, 8 KiB, … 4 MiB. Larger buffers are rare and are
/// returned to the system.
const CLASSES: usize = 11;
/// Most idle bytes of each size, enough for the small requests of two busy volumes.
const IDLE_BYTES_PER_CLASS: usize = 8 << 20;

/// A pool of buffers. Clones share one pool.
#[derive(Clone)]
pub(crate) struct BufferPool(Arc<[Mutex<Vec<Block>>; CLASSES]>);

/// A buffer of `len` bytes. It is initialised, but may contain old data.
pub(crate) struct Buffer {
    /// Present until drop.
    block: Option<Block>,
    len: usize,
    pool: BufferPool,
}

/// One allocation, initialised when it was made.
struct Block {
    start: NonNull<u8>,
    layout: Layout,
}

// SAFETY: a block owns its allocation alone, like a Box<[u8]>.
unsafe impl Send for Block {}
// SAFETY: shared access only reads bytes.
unsafe impl Sync for Block {}

impl Block {
    fn new(capacity: usize) -> Self {
        let layout = Layout::from_size_align(capacity, ALIGNMENT)
            .expect("capacities are far below isize::MAX");
        // SAFETY: the capacity is never 0: `BufferPool::take` rounds up to a page at least.
        let start = unsafe { alloc_zeroed(layout) };
        Self { start: NonNull::new(start).unwrap_or_else(|| handle_alloc_error(layout)), layout }
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        // SAFETY: allocated in `new` with this layout, freed only here.
        unsafe { dealloc(self.start.as_ptr(), self.layout) }
    }
}

impl BufferPool {
    pub(crate) fn new() -> Self {
        Self(Arc::new(std::array::from_fn(|_| Mutex::default())))
    }

    /// A buffer of `len` bytes.
    pub(crate) fn take(&self, len: usize) -> Buffer {
        let (class, capacity) = class_of(len);
        let idle = self.0.get(class).and_then(|c| c.lock().pop());
        Buffer {
            block: Some(idle.unwrap_or_else(|| Block::new(capacity))),
            len,
            pool: self.clone(),
        }
    }

    fn put_back(&self, block: Block) {
        let (class, capacity) = class_of(block.layout.size());
        let Some(idle) = self.0.get(class) else { return };
        let mut idle = idle.lock();
        if idle.len() < IDLE_BYTES_PER_CLASS / capacity {
            idle.push(block);
        }
    }
}

/// Returns size class and capacity for `len` bytes. A class of [`CLASSES`] or more is not kept.
fn class_of(len: usize) -> (usize, usize) {
    let capacity = len.max(ALIGNMENT).next_power_of_two();
    let class = (capacity / ALIGNMENT).trailing_zeros() as usize;
    if class < CLASSES { (class, capacity) } else { (class, len.next_multiple_of(ALIGNMENT)) }
}

impl Buffer {
    fn start(&self) -> *mut u8 {
        self.block.as_ref().expect("a buffer has its block until it is dropped").start.as_ptr()
    }

    /// Its bytes.
    pub(crate) fn as_mut_slice(&mut self) -> &mut [u8] {
        // SAFETY: the block holds at least `len` initialised bytes, and `&mut self` is the only
        // access.
        unsafe { std::slice::from_raw_parts_mut(self.start(), self.len) }
    }

    /// Makes the buffer immutable and shareable. It returns to the pool after its last use.
    pub(crate) fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsMut<[u8]> for Buffer {
    fn as_mut(&mut self) -> &mut [u8] {
        self.as_mut_slice()
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: the block holds at least `len` initialised bytes, and `&self` keeps writers away.
        unsafe { std::slice::from_raw_parts(self.start(), self.len) }
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if let Some(block) = self.block.take() {
            self.pool.put_back(block);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_aligned_and_come_back() {
        let pool = BufferPool::new();
        let mut first = pool.take(5000);
        first.as_mut_slice().fill(7);
        let bytes = first.freeze();
        let address = bytes.as_ptr();
        assert!(address.addr().is_multiple_of(ALIGNMENT));
        assert_eq!((bytes.len(), bytes[4999]), (5000, 7));
        drop(bytes);
        assert_eq!(pool.take(8192).as_ref().as_ptr(), address, "same class, same memory");
    }

    #[test]
    fn sizes_at_the_edges() {
        let pool = BufferPool::new();
        for len in [0, 1, 4096, 4097, 4 << 20, (4 << 20) + 1, 32 << 20] {
            assert_eq!(pool.take(len).as_mut_slice().len(), len);
        }
        let kept: usize = pool.0.iter().map(|class| class.lock().len()).sum();
        assert_eq!(kept, 3, "one of 4 KiB, one of 8 KiB, one of 4 MiB");
    }
}
