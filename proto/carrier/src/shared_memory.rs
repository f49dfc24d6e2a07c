//! A channel between two processes of a host: a sealed memfd, and an eventfd for each side.
//!
//! The caller binds a [`Mailbox`], and tells its name to the server by another way. The server
//! makes the memory and [`deliver`]s it there, with a secret that it tells by that other way too.
//! Anybody may write to the mailbox, but only the caller can read it.
//!
//! The memory has only copies of frames. No peer reaches a guest's memory.

mod mapping;
mod ring;
#[cfg(test)]
mod tests;

use crate::channel::{BUFFER_BYTES, BUFFERS, Channel, Message};
use crate::{CONNECTIONS_MAX, too_many};
use mapping::{Direction, Mapping};
use ring::{Receiver, Sender};
use rustix::event::{EventfdFlags, eventfd};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketAddrUnix, recvmsg, sendmsg_addr,
};
use rustix::rand::{GetRandomFlags, getrandom};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::task::{Context, Poll, ready};
use tokio::io::unix::AsyncFd;
use tokio::io::{Interest, ReadBuf};
use tokio::sync::{Semaphore, SemaphorePermit};

/// A name or a secret.
pub type Token = [u8; 16];

/// The memory, the caller's eventfd and the server's.
const DESCRIPTORS: usize = 3;
/// Most datagrams of strangers that are passed over.
const STRAYS_MAX: usize = 1024;

static ROOM: Semaphore = Semaphore::const_new(CONNECTIONS_MAX);

/// An abstract unix socket, at which a caller gets its end of a channel.
pub struct Mailbox {
    socket: UnixDatagram,
    name: Token,
    permit: SemaphorePermit<'static>,
}

impl Mailbox {
    /// Binds one with a random name.
    ///
    /// # Errors
    /// If the process has too many channels, or may have no such socket.
    pub fn bind() -> io::Result<Self> {
        let (permit, name) = (ROOM.try_acquire().map_err(|_| too_many())?, random()?);
        let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(address_of(name))?)?;
        Ok(Self { socket, name, permit })
    }

    /// What the server must be told.
    pub fn name(&self) -> Token {
        self.name
    }

    /// Takes what was delivered with this secret. Needs a runtime.
    ///
    /// # Errors
    /// If that is not there, or is not the memory of a channel.
    pub fn take(self, secret: Token) -> io::Result<Box<dyn Channel>> {
        for _ in 0..STRAYS_MAX {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS))];
            let (mut control, mut shown) = (RecvAncillaryBuffer::new(&mut space), Token::default());
            let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
            recvmsg(&self.socket, &mut [IoSliceMut::new(&mut shown)], &mut control, flags)?;

            if let Some(RecvAncillaryMessage::ScmRights(all)) = control.drain().next()
                && let Ok([memory, own, other]) = <[_; DESCRIPTORS]>::try_from(Vec::from_iter(all))
                && shown == secret
            {
                return End::boxed(
                    Mapping::of(&memory)?,
                    Direction::ToServer,
                    own,
                    other,
                    self.permit,
                );
            }
        }
        Err(io::Error::other("other processes flood the socket for the memory"))
    }
}

/// Makes a channel, and sends the caller's end to a mailbox. Returns the server's end, and the
/// secret. Needs a runtime.
///
/// # Errors
/// If the process has too many channels, or the mailbox is not on this host.
pub fn deliver(mailbox: Token) -> io::Result<(Box<dyn Channel>, Token)> {
    let (permit, secret) = (ROOM.try_acquire().map_err(|_| too_many())?, random()?);
    let doorbell = || eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK);
    let (memory, other, own) = (mapping::create()?, doorbell()?, doorbell()?);

    let descriptors = [memory.as_fd(), other.as_fd(), own.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    let to = SocketAddrUnix::new_abstract_name(address_of(mailbox).as_bytes())?;
    let (socket, data) = (UnixDatagram::unbound()?, [IoSlice::new(&secret)]);
    sendmsg_addr(socket, &to, &data, &mut control, SendFlags::DONTWAIT)?;

    Ok((End::boxed(Mapping::of(&memory)?, Direction::ToCaller, own, other, permit)?, secret))
}

fn address_of(name: Token) -> String {
    format!("spline-carrier-{:032x}", u128::from_le_bytes(name))
}

fn random() -> io::Result<Token> {
    let mut token = Token::default();
    getrandom(&mut token, GetRandomFlags::empty())?;
    Ok(token)
}

/// One end of the channel.
struct End {
    memory: Mapping,
    /// The direction in which it sends.
    out: Direction,
    sender: Sender,
    receiver: Receiver,
    /// The buffer that is filled next, and the oldest that is not released.
    filling: usize,
    reading: usize,
    /// It is never read. Each write is a new edge for epoll, and the counter has 64 bits.
    doorbell: AsyncFd<OwnedFd>,
    peers_doorbell: OwnedFd,
    _permit: SemaphorePermit<'static>,
}

impl End {
    fn boxed(
        memory: Mapping,
        out: Direction,
        doorbell: OwnedFd,
        peers_doorbell: OwnedFd,
        _permit: SemaphorePermit<'static>,
    ) -> io::Result<Box<dyn Channel>> {
        // SAFETY: an OwnedFd keeps its descriptor open until it is dropped.
        let doorbell = unsafe { AsyncFd::register_with_interest(doorbell, Interest::READABLE) }?;
        let (sender, receiver, filling, reading) = Default::default();
        let end = Self {
            memory,
            out,
            sender,
            receiver,
            filling,
            reading,
            doorbell,
            peers_doorbell,
            _permit,
        };
        Ok(Box::new(end))
    }
}

impl Channel for End {
    fn fill(&mut self, at: usize, bytes: &[u8]) {
        assert!(at + bytes.len() <= BUFFER_BYTES, "past the buffer");
        self.memory.write(self.out, self.filling * BUFFER_BYTES + at, bytes);
    }

    fn send(&mut self, message: Message) -> io::Result<()> {
        self.filling = (self.filling + usize::from(message.bytes > 0)) % BUFFERS as usize;
        if self.sender.publish(self.memory.ring(self.out), message) {
            rustix::io::write(&self.peers_doorbell, &1_u64.to_ne_bytes())?;
        }
        Ok(())
    }

    fn receive(&mut self) -> io::Result<Option<Message>> {
        self.receiver.take(self.memory.ring(self.out.reversed()))
    }

    fn copy(&mut self, range: Range<usize>, to: &mut ReadBuf<'_>) {
        let start = self.reading * BUFFER_BYTES + range.start;
        self.memory.read(self.out.reversed(), start..start + range.len(), to);
    }

    fn release(&mut self) -> io::Result<()> {
        self.reading = (self.reading + 1) % BUFFERS as usize;
        Ok(())
    }

    fn poll_arrival(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.receiver.may_sleep(self.memory.ring(self.out.reversed())) {
            ready!(self.doorbell.poll_read_ready(cx))?.clear_ready();
        }
        Poll::Ready(Ok(()))
    }
}
