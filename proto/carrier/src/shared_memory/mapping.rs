//! The memfd of a channel, and all access to it. Each direction has a page with its ring, and then
//! its buffers.
//!
//! The peer may change any byte at any time. So bytes are only copied, and never borrowed.

use super::ring::Ring;
use crate::channel::{BUFFER_BYTES, BUFFERS};
use rustix::fs::{
    FallocateFlags, MemfdFlags, SealFlags, fallocate, fcntl_add_seals, fcntl_get_seals, fstat,
};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::ptr::{copy_nonoverlapping, null_mut};
use tokio::io::ReadBuf;

const RING_BYTES: usize = 4096;
const DATA_BYTES: usize = BUFFERS as usize * BUFFER_BYTES;
const DIRECTION_BYTES: usize = RING_BYTES + DATA_BYTES;
const BYTES: usize = 2 * DIRECTION_BYTES;
const _: () = assert!(size_of::<Ring>() <= RING_BYTES);

#[derive(Clone, Copy)]
pub(super) enum Direction {
    ToServer,
    ToCaller,
}

impl Direction {
    pub(super) fn reversed(self) -> Self {
        match self {
            Self::ToServer => Self::ToCaller,
            Self::ToCaller => Self::ToServer,
        }
    }
}

/// Makes the memory. Nobody can change its size afterwards.
pub(super) fn create() -> io::Result<OwnedFd> {
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let memory = rustix::fs::memfd_create("spline-carrier", flags)?;
    // A page that is refused at its first use would kill the process.
    fallocate(&memory, FallocateFlags::empty(), 0, BYTES as u64)?;
    fcntl_add_seals(&memory, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
    Ok(memory)
}

pub(super) struct Mapping(*mut u8);

// SAFETY: it belongs to no thread.
unsafe impl Send for Mapping {}

impl Mapping {
    /// Refuses memory that could shrink: an access would then kill this process.
    pub(super) fn of(memory: &OwnedFd) -> io::Result<Self> {
        let is_sealed = fcntl_get_seals(memory)?.contains(SealFlags::SHRINK);
        if !is_sealed || fstat(memory)?.st_size != BYTES as i64 {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "not the memory of a channel"));
        }

        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the kernel chooses the place.
        Ok(Self(unsafe { mmap(null_mut(), BYTES, access, MapFlags::SHARED, memory, 0) }?.cast()))
    }

    pub(super) fn ring(&self, direction: Direction) -> &Ring {
        // SAFETY: it begins a page of the mapping, and has only atomic numbers.
        unsafe { &*self.0.add(direction as usize * DIRECTION_BYTES).cast() }
    }

    pub(super) fn write(&mut self, direction: Direction, at: usize, bytes: &[u8]) {
        let to = self.data(direction, &(at..at + bytes.len()));
        // SAFETY: the range lies in the mapping, to which no slice refers.
        unsafe { copy_nonoverlapping(bytes.as_ptr(), to, bytes.len()) };
    }

    pub(super) fn read(&self, direction: Direction, range: Range<usize>, to: &mut ReadBuf<'_>) {
        let (from, count) = (self.data(direction, &range), range.len());
        // SAFETY: as above. So many bytes of the room are initialised, and none is made undefined.
        unsafe {
            copy_nonoverlapping(from, to.unfilled_mut()[..count].as_mut_ptr().cast(), count);
            to.assume_init(count);
        }
        to.advance(count);
    }

    fn data(&self, direction: Direction, range: &Range<usize>) -> *mut u8 {
        assert!(range.start <= range.end && range.end <= DATA_BYTES, "past the buffers: {range:?}");
        self.0.wrapping_add(direction as usize * DIRECTION_BYTES + RING_BYTES + range.start)
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: nothing refers to it any more. The range is valid, so this does not fail.
        let _ = unsafe { munmap(self.0.cast(), BYTES) };
    }
}
