//! The client's task that passes invalidations to the holder, and replaces a dead holder.
//! `holder.rs` describes the messages. Must not know calls.

use crate::fuse::{self, HEADERS_BYTES_MAX};
use crate::holder::GREETING;
use crate::pair::Starter;
use crate::sys;
use rustix::net::{RecvFlags, SendFlags, recv, send};
use spline_fileclient::{Event, Invalidation};
use std::collections::VecDeque;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc::{Receiver, UnboundedSender};

/// Most invalidations that the holder has yet to confirm. As many again may wait for this task.
pub(crate) const UNFINISHED_MAX: usize = 8192;

pub(crate) struct HolderLink {
    invalidations: Receiver<Invalidation>,
    events: UnboundedSender<Event>,
    unfinished: VecDeque<Invalidation>,
    /// Whether the holder has greeted. One of release 0.2.0 does not.
    can_raise_size: Arc<AtomicBool>,
}

enum FromHolder {
    Greeting,
    Written(usize),
    End,
}

impl HolderLink {
    pub(crate) fn new(
        invalidations: Receiver<Invalidation>,
        events: UnboundedSender<Event>,
    ) -> Self {
        Self { invalidations, events, unfinished: VecDeque::new(), can_raise_size: Arc::default() }
    }

    pub(crate) fn can_raise_size(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.can_raise_size)
    }

    /// Ends only with an error of the system. The client must end then, because a holder that
    /// loses its socket starts another.
    pub(crate) async fn run(mut self, socket: OwnedFd, mut starter: Starter) -> io::Error {
        let mut holder = Some(socket);
        loop {
            if let Some(socket) = holder
                && let Err(error) = self.exchange(socket).await
                && error.kind() != io::ErrorKind::BrokenPipe
                && error.kind() != io::ErrorKind::ConnectionReset
            {
                return error;
            }

            let pause = starter.pause();
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
            holder = starter.start();
        }
    }

    /// Returns when the holder has died.
    async fn exchange(&mut self, socket: OwnedFd) -> io::Result<()> {
        let socket = sys::register(socket, Interest::READABLE | Interest::WRITABLE)?;
        let (mut sent, mut has_greeted) = (0, false);
        loop {
            let has_room = self.unfinished.len() < UNFINISHED_MAX;
            tokio::select! {
                Some(next) = self.invalidations.recv(), if has_room => {
                    self.unfinished.push_back(next);
                }
                Some(result) = pass_on(&socket, self.unfinished.get(sent)) => {
                    result?;
                    sent += 1;
                }
                message = socket.async_io(Interest::READABLE, receive) => {
                    let count = match message? {
                        FromHolder::Greeting => {
                            has_greeted = true;
                            0
                        }
                        FromHolder::Written(count) => count,
                        FromHolder::End => return Ok(()),
                    };
                    self.can_raise_size.store(has_greeted, Relaxed);
                    for _ in self.unfinished.drain(..count.min(sent)) {
                        sent -= 1;
                        let _ = self.events.send(Event::Invalidated);
                    }
                }
            }
        }
    }
}

async fn pass_on(
    socket: &AsyncFd<OwnedFd>,
    next: Option<&Invalidation>,
) -> Option<io::Result<usize>> {
    let next = next?;
    let write = |socket: &OwnedFd| {
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        Ok(send(socket, fuse::encode_invalidation(&mut [0; HEADERS_BYTES_MAX], next), flags)?)
    };
    Some(socket.async_io(Interest::WRITABLE, write).await)
}

fn receive(socket: &OwnedFd) -> io::Result<FromHolder> {
    let mut message = [0; GREETING.len()];
    let (length, _) = recv(socket, &mut message, RecvFlags::DONTWAIT)?;
    let [count @ .., _] = message;
    Ok(match length {
        0 => FromHolder::End,
        _ if length == GREETING.len() => FromHolder::Greeting,
        _ => FromHolder::Written(u64::from_le_bytes(count) as usize),
    })
}
