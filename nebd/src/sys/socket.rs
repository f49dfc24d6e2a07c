//! What all sockets of streams need: a larger send buffer, and reads that continue a partial
//! message.
//!
//! Called by [`link`](crate::backend::link) and by the NBD server
//! ([`stream::socket_reader`](crate::frontend::stream::socket_reader)). Must not know: what the
//! bytes mean.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

/// Reads from one socket before the others get their turn.
pub(crate) const READS_PER_ITERATION: usize = 4;
/// Send buffer that is asked for, bytes: a large request then takes few calls. The system may allow
/// less.
const SEND_BUFFER_BYTES: usize = 1 << 20;

/// Asks for a larger send buffer. Without it everything works, in more calls.
pub(crate) fn widen(socket: BorrowedFd<'_>) {
    if let Err(error) = rustix::net::sockopt::set_socket_send_buffer_size(socket, SEND_BUFFER_BYTES)
    {
        tracing::debug!(%error, "socket keeps its send buffer");
    }
}

/// A socket for a link.
pub(crate) fn unix() -> io::Result<OwnedFd> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    Ok(net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?)
}

/// Connects a link's socket, which never takes time. EAGAIN means that the gateway's backlog is
/// full.
pub(crate) fn connect(socket: &OwnedFd, gateway: &Path) -> io::Result<()> {
    net::connect(socket, &SocketAddrUnix::new(gateway)?)?;
    widen(socket.as_fd());
    Ok(())
}

/// The result of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Received {
    /// Some bytes came.
    Bytes {
        /// Valid bytes, from the front of the buffer.
        count: usize,
        /// The socket had no more.
        drained: bool,
    },
    /// Nothing to read now.
    Nothing,
    /// The other side will send no more.
    Closed,
}

/// Reads new bytes behind `partial`, the incomplete message that the last read left over.
/// Afterwards the front of `scratch` holds `partial` and the new bytes, and `partial` is empty.
///
/// # Errors
/// Those of read.
pub(crate) fn read_after(
    socket: BorrowedFd<'_>,
    partial: &mut Vec<u8>,
    scratch: &mut [u8],
) -> io::Result<Received> {
    let kept = partial.len();
    let Some(free) = scratch.get_mut(kept..).filter(|free| !free.is_empty()) else {
        // Left-overs are parts of one message header; a full buffer of them is a defect of the
        // caller.
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "message header larger than the buffer",
        ));
    };
    let offered = free.len();
    match retry(|| Ok(rustix::io::read(socket, &mut *free)?)) {
        Ok(0) => Ok(Received::Closed),
        Ok(new) => {
            scratch[..kept].copy_from_slice(partial);
            partial.clear();
            Ok(Received::Bytes { count: kept + new, drained: new < offered })
        }
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(Received::Nothing),
        Err(error) => Err(error),
    }
}

/// Repeats a system call that a signal interrupted.
pub(crate) fn retry<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if error.raw_os_error() == Some(Errno::INTR.raw_os_error()) => {}
            result => return result,
        }
    }
}

/// Whether the other side has closed a socket, even if there is still something to read.
pub(crate) fn is_hung_up(socket: BorrowedFd<'_>) -> bool {
    let mut watched = [PollFd::from_borrowed_fd(socket, PollFlags::RDHUP)];
    poll(&mut watched, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}
