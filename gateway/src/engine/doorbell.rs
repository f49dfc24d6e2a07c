//! A doorbell: an eventfd through which another process or a library wakes a task.
//!
//! Used by the link's `ring`, whose doorbell nebd rings after it has added requests, and by the RBD
//! engine. The eventfd is never read, because nebd could make the read block. Instead it is polled
//! edge-triggered, so that each write to it is one event.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::task::{Context, Poll, ready};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The eventfd, registered with the runtime.
pub(crate) struct Doorbell(AsyncFd<OwnedFd>);

impl Doorbell {
    pub(crate) fn new(fd: OwnedFd) -> io::Result<Self> {
        // SAFETY: an OwnedFd owns its descriptor, and keeps it open until it is dropped.
        Ok(Self(unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }?))
    }

    /// Ready if the doorbell was rung since the last call.
    pub(crate) fn poll(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.0.poll_read_ready(cx))?.clear_ready();
        Poll::Ready(Ok(()))
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.0.get_ref().as_fd()
    }
}
