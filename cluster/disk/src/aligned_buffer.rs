//! A byte buffer whose memory is aligned for direct IO.

use bytes::Bytes;
use std::mem::MaybeUninit;

/// Alignment of the memory, in bytes: enough for every device.
pub const ALIGNMENT: usize = 4096;

/// A growable buffer whose first byte is at a multiple of [`ALIGNMENT`].
#[derive(Default)]
pub struct AlignedBuffer {
    /// Padding, then the content.
    bytes: Vec<u8>,
    start: usize,
}

impl AlignedBuffer {
    /// Makes an empty buffer with room for `capacity` bytes.
    pub fn with_capacity(capacity: usize) -> Self {
        let mut bytes = Vec::<u8>::with_capacity(capacity + ALIGNMENT);
        let start = bytes.as_ptr().align_offset(ALIGNMENT);
        bytes.resize(start, 0);
        Self { bytes, start }
    }

    /// Makes a buffer of `length` zero bytes.
    pub fn zeroed(length: usize) -> Self {
        let bytes = vec![0; length + ALIGNMENT];
        let mut buffer = Self { start: bytes.as_ptr().align_offset(ALIGNMENT), bytes };
        buffer.resize(length);
        buffer
    }

    /// Removes the content but keeps the memory.
    pub fn clear(&mut self) {
        self.bytes.truncate(self.start);
    }

    /// Appends `source`.
    pub fn extend(&mut self, source: &[u8]) {
        self.reserve(self.as_ref().len() + source.len());
        self.bytes.extend_from_slice(source);
    }

    /// Cuts to `length` or appends zeros up to it.
    pub fn resize(&mut self, length: usize) {
        self.reserve(length);
        self.bytes.resize(self.start + length, 0);
    }

    /// Returns the content without copying it.
    pub fn freeze(self) -> Bytes {
        let mut bytes = Bytes::from(self.bytes);
        bytes::Buf::advance(&mut bytes, self.start);
        bytes
    }

    /// Returns the memory for the next `count` bytes.
    pub(crate) fn spare(&mut self, count: usize) -> &mut [MaybeUninit<u8>] {
        self.reserve(self.as_ref().len() + count);
        &mut self.bytes.spare_capacity_mut()[..count]
    }

    /// Adds `count` bytes to the content.
    ///
    /// # Safety
    /// They must have been written to the memory of [`AlignedBuffer::spare`].
    pub(crate) unsafe fn advance(&mut self, count: usize) {
        // SAFETY: the caller's promise.
        unsafe { self.bytes.set_len(self.bytes.len() + count) };
    }

    fn reserve(&mut self, length: usize) {
        if self.start + length > self.bytes.capacity() {
            let mut grown = Self::with_capacity(length.max(2 * self.as_ref().len()));
            grown.bytes.extend_from_slice(self.as_ref());
            *self = grown;
        }
    }
}

impl AsRef<[u8]> for AlignedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[self.start..]
    }
}

impl AsMut<[u8]> for AlignedBuffer {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.start..]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grows_aligned_and_keeps_content() {
        let mut buffer = AlignedBuffer::default();
        for i in 0..10_000u32 {
            buffer.extend(&i.to_le_bytes());
            assert_eq!(buffer.as_ref().as_ptr() as usize % ALIGNMENT, 0);
        }
        assert!((0..10_000u32).all(|i| buffer.as_ref()[i as usize * 4..][..4] == i.to_le_bytes()));
        buffer.resize(2);
        buffer.resize(6);
        let frozen = buffer.freeze();
        assert_eq!((&frozen[..], frozen.as_ptr().addr() % ALIGNMENT), (&[0; 6][..], 0));
    }
}
