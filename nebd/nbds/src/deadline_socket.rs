//! A socket with one deadline for all reads and writes. A timeout for each would let a client stay
//! by sending a byte now and then.
//!
//! Used during the handshake. It reads no byte more than it is asked for. Must not know the
//! protocol.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::os::fd::AsFd;
use std::time::Instant;

/// A non-blocking socket that waits until its deadline.
pub(crate) struct DeadlineSocket<S> {
    pub(crate) socket: S,
    pub(crate) deadline: Instant,
}

impl<S: AsFd> DeadlineSocket<S> {
    pub(crate) fn new(socket: S, deadline: Instant) -> io::Result<Self> {
        rustix::io::ioctl_fionbio(&socket, true)?;
        Ok(Self { socket, deadline })
    }

    fn when(
        &mut self,
        ready: PollFlags,
        mut call: impl FnMut(&mut S) -> io::Result<usize>,
    ) -> io::Result<usize> {
        while let Some(left) = self.deadline.checked_duration_since(Instant::now()) {
            match call(&mut self.socket) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                result => return result,
            }
            let left = Timespec::try_from(left).map_err(io::Error::other)?;
            poll(&mut [PollFd::new(&self.socket, ready)], Some(&left))?;
        }
        Err(io::Error::new(
            ErrorKind::TimedOut,
            "the handshake took too long, see --handshake-seconds",
        ))
    }
}

impl<S: AsFd + Read> Read for DeadlineSocket<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.when(PollFlags::IN, |socket| socket.read(buffer))
    }
}

impl<S: AsFd + Write> Write for DeadlineSocket<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.when(PollFlags::OUT, |socket| socket.write(bytes))
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.when(PollFlags::OUT, |socket| socket.write_vectored(parts))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
