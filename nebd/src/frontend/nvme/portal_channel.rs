//! The socket to the portal, which is standard input.

use serde::Serialize;
use serde::de::DeserializeOwned;
use spline_export::nvme::{decode, encode};
use spline_link::fd_passing;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

/// Its token in a poller.
pub(super) const PORTAL: u64 = 0;

pub(super) enum Incoming<T> {
    Order(T, Option<OwnedFd>),
    Nothing,
    /// The portal has ended, or wants this process to end.
    Closed,
}

pub(super) fn socket() -> BorrowedFd<'static> {
    rustix::stdio::stdin()
}

pub(super) fn receive<T: DeserializeOwned>(scratch: &mut [u8]) -> io::Result<Incoming<T>> {
    let mut fds = Vec::new();
    match fd_passing::receive(socket(), scratch, &mut fds) {
        Ok(0) => Ok(Incoming::Closed),
        Ok(count) => Ok(Incoming::Order(decode(&scratch[..count])?, fds.pop())),
        Err(error) => match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted => Ok(Incoming::Nothing),
            io::ErrorKind::ConnectionReset => Ok(Incoming::Closed),
            _ => Err(error),
        },
    }
}

/// Does not wait for room: a portal that hangs must not stop IO.
pub(super) fn send(message: &impl Serialize, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
    fd_passing::send(socket(), &encode(message)?, fds).map(drop)
}
