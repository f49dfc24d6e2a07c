//! A channel between two processes of a host: a sealed memfd, and an eventfd for each side.
//!
//! The caller binds a [`MemorySender`], the server a [`MemoryReceiver`], and each tells the other
//! its name by another way. The caller then makes the memory, and sends it.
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
use std::io;
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::task::{Context, Poll, ready};
use tokio::io::unix::AsyncFd;
use tokio::io::{Interest, ReadBuf};
use tokio::sync::{Semaphore, SemaphorePermit};

/// The random part of the name of an abstract unix socket.
pub type SocketName = [u8; 16];

/// The memory, the server's eventfd and the caller's.
const DESCRIPTORS: usize = 3;

static ROOM: Semaphore = Semaphore::const_new(CONNECTIONS_MAX);

/// The caller's socket, which only sends.
pub struct MemorySender(NamedSocket);

/// The server's socket, which only one [`MemorySender`] can write to.
pub struct MemoryReceiver(NamedSocket);

struct NamedSocket {
    socket: UnixDatagram,
    name: SocketName,
    permit: SemaphorePermit<'static>,
}

impl NamedSocket {
    /// Every user can see the name, so `restrict` comes first. A stranger could otherwise fill the
    /// queue, or send a descriptor whose close blocks this thread.
    fn bind(restrict: impl FnOnce(&UnixDatagram) -> io::Result<()>) -> io::Result<Self> {
        let permit = ROOM.try_acquire().map_err(|_| too_many())?;
        let socket = UnixDatagram::unbound()?;
        restrict(&socket)?;

        let mut name = SocketName::default();
        getrandom(&mut name, GetRandomFlags::empty())?;
        rustix::net::bind(&socket, &address_of(name)?)?;
        Ok(Self { socket, name, permit })
    }
}

impl MemorySender {
    /// Binds one with a random name.
    ///
    /// # Errors
    /// If the process has too many channels, or may have no such socket.
    pub fn bind() -> io::Result<Self> {
        NamedSocket::bind(|socket| socket.shutdown(Shutdown::Read)).map(Self)
    }

    /// What the server must be told.
    pub fn name(&self) -> SocketName {
        self.0.name
    }

    /// Makes a channel, and sends the server its end. Returns the caller's end. Needs a runtime.
    ///
    /// # Errors
    /// If there is no memory, or no such receiver on this host.
    pub fn send(self, receiver: SocketName) -> io::Result<Box<dyn Channel>> {
        let doorbell = || eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK);
        let (memory, other, own) = (mapping::create()?, doorbell()?, doorbell()?);

        let descriptors = [memory.as_fd(), other.as_fd(), own.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&descriptors));
        let to = address_of(receiver)?;
        sendmsg_addr(&self.0.socket, &to, &[], &mut control, SendFlags::DONTWAIT)?;

        End::boxed(Mapping::of(&memory)?, Direction::ToServer, own, other, self.0.permit)
    }
}

impl MemoryReceiver {
    /// Binds one with a random name, for this sender.
    ///
    /// # Errors
    /// If the process has too many channels, or the sender is not on this host.
    pub fn bind(sender: SocketName) -> io::Result<Self> {
        NamedSocket::bind(|socket| Ok(rustix::net::connect(socket, &address_of(sender)?)?))
            .map(Self)
    }

    /// What the caller must be told.
    pub fn name(&self) -> SocketName {
        self.0.name
    }

    /// Takes the server's end of the channel, without waiting. Needs a runtime.
    ///
    /// # Errors
    /// If nothing was sent, or not the memory of a channel.
    pub fn receive(self) -> io::Result<Box<dyn Channel>> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
        recvmsg(&self.0.socket, &mut [], &mut control, flags)?;

        if let Some(RecvAncillaryMessage::ScmRights(all)) = control.drain().next()
            && let Ok([memory, own, other]) = <[_; DESCRIPTORS]>::try_from(Vec::from_iter(all))
        {
            let memory = Mapping::of(&memory)?;
            return End::boxed(memory, Direction::ToCaller, own, other, self.0.permit);
        }
        Err(io::Error::other("the descriptors have not arrived, check the limit of open files"))
    }
}

fn address_of(name: SocketName) -> io::Result<SocketAddrUnix> {
    let name = format!("spline-carrier-{:032x}", u128::from_le_bytes(name));
    Ok(SocketAddrUnix::new_abstract_name(name.as_bytes())?)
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
