//! The channel over libibverbs. A message is a SEND, with the credits as its immediate data.

use super::{Address, Endpoint, driver_thread};
use crate::channel::{BUFFER_BYTES, BUFFERS, Channel, MESSAGES_MAX, Message};
use crate::{CONNECTIONS_MAX, too_many};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use spline_verbs::{QueuePair, Shape};
use std::collections::VecDeque;
use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::os::fd::RawFd;
use std::task::{Context, Poll, ready};
use tokio::io::unix::AsyncFd;
use tokio::io::{Interest, ReadBuf};
use tokio::sync::{Semaphore, SemaphorePermit};

/// A message without data takes a receive buffer too.
const SHAPE: Shape =
    Shape { buffer_bytes: BUFFER_BYTES, sends: BUFFERS as usize, receives: MESSAGES_MAX as usize };

static ROOM: Semaphore = Semaphore::const_new(CONNECTIONS_MAX);

/// A pair that the driver's thread destroys. It counts until then.
struct Pair {
    inner: Option<(QueuePair, SemaphorePermit<'static>)>,
    address: Address,
}

impl Pair {
    fn get(&mut self) -> &mut QueuePair {
        &mut self.inner.as_mut().expect("only the drop takes it").0
    }
}

impl Drop for Pair {
    fn drop(&mut self) {
        let inner = self.inner.take();
        driver_thread::start(move || drop(inner));
    }
}

pub(super) fn open(here: IpAddr) -> BoxFuture<'static, io::Result<Box<dyn Endpoint>>> {
    async move {
        let permit = ROOM.try_acquire().map_err(|_| too_many())?;
        let open = move || {
            let pair = QueuePair::open(here, SHAPE).map_err(io::Error::other)?;
            Ok(Pair { address: encode(pair.address()), inner: Some((pair, permit)) })
        };
        Ok(Box::new(driver_thread::run(open).await?) as Box<dyn Endpoint>)
    }
    .boxed()
}

fn encode(spline_verbs::Address { number, sequence, mtu }: spline_verbs::Address) -> Address {
    let ([a, b, c, d], [e, f, g, h]) = (number.to_le_bytes(), sequence.to_le_bytes());
    [a, b, c, d, e, f, g, h, mtu]
}

fn decode([a, b, c, d, e, f, g, h, mtu]: Address) -> spline_verbs::Address {
    let (number, sequence) = (u32::from_le_bytes([a, b, c, d]), u32::from_le_bytes([e, f, g, h]));
    spline_verbs::Address { number, sequence, mtu }
}

impl Endpoint for Pair {
    fn address(&self) -> Address {
        self.address
    }

    fn connect(
        mut self: Box<Self>,
        peer: IpAddr,
        theirs: Address,
    ) -> BoxFuture<'static, io::Result<Box<dyn Channel>>> {
        let connect = move || {
            self.get().connect(peer, decode(theirs)).map_err(io::Error::other)?;
            Ok(*self)
        };
        async move {
            let mut pair = driver_thread::run(connect).await?;
            let descriptor = pair.get().descriptor();
            // SAFETY: the pair keeps it open, and is dropped later.
            let events =
                unsafe { AsyncFd::register_with_interest(descriptor, Interest::READABLE) }?;
            let end =
                End { events, pair, filling: 0, unreleased: VecDeque::new(), is_armed: false };
            Ok(Box::new(end) as Box<dyn Channel>)
        }
        .boxed()
    }
}

struct End {
    /// It leaves the event loop before the pair closes it.
    events: AsyncFd<RawFd>,
    pair: Pair,
    /// The send buffer that is filled next.
    filling: usize,
    /// The receive buffers with data, the oldest first.
    unreleased: VecDeque<usize>,
    /// An event was asked for, and has not been read.
    is_armed: bool,
}

impl Channel for End {
    fn fill(&mut self, at: usize, bytes: &[u8]) {
        self.pair.get().send_buffer(self.filling)[at..][..bytes.len()].copy_from_slice(bytes);
    }

    fn send(&mut self, Message { bytes, credits }: Message) -> io::Result<()> {
        let buffer = self.filling;
        self.filling = (buffer + usize::from(bytes > 0)) % SHAPE.sends;
        self.pair.get().post_send(buffer, bytes, credits).map_err(io::Error::other)
    }

    fn receive(&mut self) -> io::Result<Option<Message>> {
        let Some(done) = self.pair.get().receive().map_err(io::Error::other)? else {
            return Ok(None);
        };
        match done.bytes {
            0 => self.pair.get().post_receive(done.buffer).map_err(io::Error::other)?,
            _ => self.unreleased.push_back(done.buffer),
        }
        Ok(Some(Message { bytes: done.bytes, credits: done.immediate }))
    }

    fn copy(&mut self, range: Range<usize>, to: &mut ReadBuf<'_>) {
        to.put_slice(&self.pair.get().receive_buffer(self.unreleased[0])[range]);
    }

    fn release(&mut self) -> io::Result<()> {
        let buffer = self.unreleased.pop_front().expect("a buffer was received");
        self.pair.get().post_receive(buffer).map_err(io::Error::other)
    }

    fn poll_arrival(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A message from just before the arming brings no event, so the caller must look again.
        if !std::mem::replace(&mut self.is_armed, true) {
            return Poll::Ready(self.pair.get().arm().map_err(io::Error::other));
        }

        // A device that is removed wakes nobody. The next send fails, or is found missing.
        ready!(self.events.poll_read_ready(cx))?.clear_ready();
        self.is_armed = !self.pair.get().take_events();
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_these_bytes() {
        let address = spline_verbs::Address { number: 0x0201, sequence: 0x05_0403, mtu: 3 };
        assert_eq!(encode(address), [1, 2, 0, 0, 3, 4, 5, 0, 3]);
        assert_eq!(decode(encode(address)), address);
    }
}
