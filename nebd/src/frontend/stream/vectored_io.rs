//! Vectored socket calls over this process's own memory and memory that is shared with the gateway.
//!
//! Used by `send_queue` and `socket_reader`. The gateway may change an
//! [`buffer_area`](super::buffer_area) at any time. So no reference to an area's bytes is ever made
//! here; the kernel copies whatever they are. One of the few places with `unsafe`.

use crate::frontend::stream::buffer_area::Buffer;
use std::io;
use std::marker::PhantomData;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd};

/// Most pieces of one call: well below the kernel's limit of 1024, and 2 KiB of stack.
pub(crate) const PIECES_MAX: usize = 128;

/// A list of pieces of memory, each borrowed for `'a`.
struct Pieces<'a> {
    list: [libc::iovec; PIECES_MAX],
    count: usize,
    bytes: usize,
    borrowed: PhantomData<&'a [u8]>,
}

impl<'a> Pieces<'a> {
    fn new() -> Self {
        let none = libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 0 };
        Self { list: [none; PIECES_MAX], count: 0, bytes: 0, borrowed: PhantomData }
    }

    /// Adds a piece. Returns false if there is no room for it. There always is for a piece that
    /// directly follows the last one in memory.
    fn push(&mut self, start: *mut u8, length: usize) -> bool {
        if length == 0 {
            return true;
        }
        if let Some(last) = self.count.checked_sub(1).map(|at| &mut self.list[at])
            && last.iov_base.cast::<u8>().wrapping_add(last.iov_len) == start
        {
            last.iov_len += length;
        } else if self.count < PIECES_MAX {
            self.list[self.count] = libc::iovec { iov_base: start.cast(), iov_len: length };
            self.count += 1;
        } else {
            return false;
        }
        self.bytes += length;
        true
    }

    fn push_buffer(&mut self, buffer: &'a Buffer, part: Range<usize>) -> bool {
        buffer.pointers(part).all(|(start, length)| self.push(start, length))
    }
}

/// Pieces to send.
pub(crate) struct Outgoing<'a>(Pieces<'a>);

impl<'a> Outgoing<'a> {
    /// Nothing yet.
    pub(crate) fn new() -> Self {
        Self(Pieces::new())
    }

    /// Appends own bytes. Returns false if there is no room for another piece.
    pub(crate) fn push(&mut self, bytes: &'a [u8]) -> bool {
        self.0.push(bytes.as_ptr().cast_mut(), bytes.len())
    }

    /// Appends a part of a buffer. Returns false if there was no room for all of it.
    pub(crate) fn push_buffer(&mut self, buffer: &'a Buffer, part: Range<usize>) -> bool {
        self.0.push_buffer(buffer, part)
    }

    /// Bytes in all.
    pub(crate) fn bytes(&self) -> usize {
        self.0.bytes
    }

    /// Sends as much as the socket accepts. Returns the number of bytes.
    ///
    /// # Errors
    /// Those of writev.
    pub(crate) fn send(&self, socket: BorrowedFd<'_>) -> io::Result<usize> {
        // SAFETY: each piece is borrowed for 'a, ours or mapped by a borrowed Buffer; writev only
        // reads them.
        let sent =
            unsafe { libc::writev(socket.as_raw_fd(), self.0.list.as_ptr(), self.0.count as i32) };
        usize::try_from(sent).map_err(|_| io::Error::last_os_error())
    }
}

/// Pieces to receive into.
pub(crate) struct Incoming<'a>(Pieces<'a>);

impl<'a> Incoming<'a> {
    /// Nowhere yet.
    pub(crate) fn new() -> Self {
        Self(Pieces::new())
    }

    /// Appends own memory. Returns false if there is no room for another piece.
    pub(crate) fn push(&mut self, bytes: &'a mut [u8]) -> bool {
        self.0.push(bytes.as_mut_ptr(), bytes.len())
    }

    /// Appends a part of a buffer. Returns false if there was no room for all of it.
    pub(crate) fn push_buffer(&mut self, buffer: &'a Buffer, part: Range<usize>) -> bool {
        self.0.push_buffer(buffer, part)
    }

    /// Bytes in all.
    pub(crate) fn bytes(&self) -> usize {
        self.0.bytes
    }

    /// Fills the pieces with what the socket has. Returns the number of bytes.
    ///
    /// # Errors
    /// Those of readv.
    pub(crate) fn receive(self, socket: BorrowedFd<'_>) -> io::Result<usize> {
        // SAFETY: each piece is borrowed mutably for 'a, or mapped writable by a borrowed
        // GuestMemory or Buffer, to which no references exist; readv writes no more than their
        // lengths.
        let got =
            unsafe { libc::readv(socket.as_raw_fd(), self.0.list.as_ptr(), self.0.count as i32) };
        usize::try_from(got).map_err(|_| io::Error::last_os_error())
    }
}

impl Default for Outgoing<'_> {
    fn default() -> Self {
        Self::new()
    }
}

impl Default for Incoming<'_> {
    fn default() -> Self {
        Self::new()
    }
}
