//! A connection, plain or encrypted, that ends when the trust no longer allows it. Must not know
//! what is said on it.

/// Implements `AsyncWrite`. `$pass` calls `$write`, which stands for each of the methods, with the
/// writer below.
macro_rules! pass_writes {
    ($name:ty, |$this:ident, $cx:ident, $write:ident| $pass:expr) => {
        impl AsyncWrite for $name {
            pass_writes!(@poll_write(bytes: &[u8]) -> usize, $this, $cx, $write, $pass);
            pass_writes!(
                @poll_write_vectored(parts: &[IoSlice<'_>]) -> usize, $this, $cx, $write, $pass
            );
            pass_writes!(@poll_flush() -> (), $this, $cx, $write, $pass);
            pass_writes!(@poll_shutdown() -> (), $this, $cx, $write, $pass);

            fn is_write_vectored(&self) -> bool {
                true
            }
        }
    };
    (
        @$method:ident($($data:ident: $type:ty)?) -> $output:ty,
        $this:ident, $cx:ident, $write:ident, $pass:expr
    ) => {
        fn $method(
            self: Pin<&mut Self>,
            $cx: &mut Context<'_> $(, $data: $type)?
        ) -> Poll<io::Result<$output>> {
            let $this = self.get_mut();
            let $write = |to: Pin<&mut (dyn AsyncWrite + Unpin)>, cx: &mut Context<'_>| {
                to.$method(cx $(, $data)?)
            };
            $pass
        }
    };
}

mod buffered_tls;

pub use buffered_tls::Pipe;
pub(crate) use buffered_tls::{Carrier, Socket};

use crate::Peer;
use crate::stream_canceller::{KillSwitch, Side};
use buffered_tls::BufferedTls;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

enum Transport {
    Plain(TcpStream),
    PlainPipe(Box<dyn Pipe>),
    Tls(Box<BufferedTls>),
}

/// What is known of the two ends of a connection. A second one over another carrier gets the same
/// security.
#[derive(Clone, Debug)]
pub struct Ends {
    /// The address of this end.
    pub here: SocketAddr,
    /// The other end.
    pub peer: Peer,
    /// Whether it is encrypted.
    pub is_tls: bool,
}

/// A connection whose other end is known. The parts of a vectored write share TLS records. What was
/// written may wait until a flush.
pub struct Stream {
    transport: Transport,
    here: SocketAddr,
    peer: Peer,
    pub(crate) switch: Arc<KillSwitch>,
    /// Tells the acceptor by its drop that a connection which it counts has ended.
    pub(crate) presence: Option<Box<dyn Send + Sync>>,
}

impl Stream {
    pub(crate) fn plain(tcp: TcpStream, here: SocketAddr, peer: Peer) -> Self {
        let transport = Transport::Plain(tcp);
        Self { transport, here, peer, switch: Arc::default(), presence: None }
    }

    /// Nothing proves who is at the other end of a pipe. Its maker must know that by `first`.
    pub(crate) fn plain_beside(first: &Ends, pipe: impl Pipe) -> Self {
        let (transport, Ends { here, peer, .. }) =
            (Transport::PlainPipe(Box::new(pipe)), first.clone());
        Self { transport, here, peer, switch: Arc::default(), presence: None }
    }

    pub(crate) fn tls(tls: TlsStream<Socket>, here: SocketAddr, peer: Peer) -> Self {
        let transport = Transport::Tls(Box::new(BufferedTls::new(tls, peer.host().is_some())));
        Self { transport, here, peer, switch: Arc::default(), presence: None }
    }

    /// The other end.
    pub fn peer(&self) -> &Peer {
        &self.peer
    }

    /// The address of this end.
    pub fn local_addr(&self) -> SocketAddr {
        self.here
    }

    /// Its ends, if it is a direct connection over TCP.
    pub fn ends(&self) -> Option<Ends> {
        self.tcp().map(|_| Ends { here: self.here, peer: self.peer.clone(), is_tls: self.is_tls() })
    }

    /// Its socket, for the kernel's statistics; `None` if a pipe carries it.
    pub fn tcp(&self) -> Option<&TcpStream> {
        match &self.transport {
            Transport::Plain(tcp) => Some(tcp),
            Transport::PlainPipe(_) => None,
            Transport::Tls(tls) => tls.tcp(),
        }
    }

    /// Whether it is encrypted.
    pub fn is_tls(&self) -> bool {
        matches!(self.transport, Transport::Tls(_))
    }

    /// Waits for the next byte, and leaves it unread; `None` at the end. Cancel safe.
    ///
    /// # Errors
    /// As a read. A plain pipe can not do that.
    pub async fn peek(&mut self) -> io::Result<Option<u8>> {
        let mut peeking = pin!(async {
            match &mut self.transport {
                Transport::Plain(tcp) => first_byte(tcp).await,
                Transport::PlainPipe(_) => Err(io::ErrorKind::Unsupported.into()),
                Transport::Tls(tls) => tls.peek().await,
            }
        });
        std::future::poll_fn(|cx| self.switch.guard(Side::Read, cx, |cx| peeking.as_mut().poll(cx)))
            .await
    }

    /// Lets the current runtime poll the socket, in place of the runtime that has accepted it. That
    /// saves a change of threads for each message.
    ///
    /// # Errors
    /// Those of the system.
    pub fn into_current_runtime(mut self) -> io::Result<Self> {
        match self.transport {
            Transport::Plain(tcp) => {
                self.transport = Transport::Plain(TcpStream::from_std(tcp.into_std()?)?);
            }
            Transport::PlainPipe(_) => {}
            Transport::Tls(ref mut tls) => {
                if let Some(tcp) = tls.tcp_mut() {
                    *tcp = TcpStream::from_std(tcp.as_fd().try_clone_to_owned()?.into())?;
                }
            }
        }
        Ok(self)
    }

    /// Halves for two tasks. Those of a plain socket share no lock. Shut the writing half down to
    /// tell the peer of the end.
    pub fn into_split(self) -> (ReadHalf, WriteHalf) {
        let (read, write): (Reader, Writer) = match self.transport {
            Transport::Plain(tcp) => {
                let (read, write) = tcp.into_split();
                (Box::new(read), Box::new(write))
            }
            Transport::PlainPipe(pipe) => {
                let (read, write) = tokio::io::split(pipe);
                (Box::new(read), Box::new(write))
            }
            Transport::Tls(tls) => {
                let (read, write) = tokio::io::split(tls);
                (Box::new(read), Box::new(write))
            }
        };
        let presence = self.presence.map(Arc::from);
        (
            ReadHalf { read, switch: Arc::clone(&self.switch), _presence: presence.clone() },
            WriteHalf { write, switch: self.switch, _presence: presence },
        )
    }
}

pub(crate) async fn first_byte(tcp: &TcpStream) -> io::Result<Option<u8>> {
    let mut byte = [0];
    Ok((tcp.peek(&mut byte).await? > 0).then_some(byte[0]))
}

impl std::fmt::Debug for Stream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Stream").field("peer", &self.peer).field("is_tls", &self.is_tls()).finish()
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.switch.guard(Side::Read, cx, |cx| match &mut this.transport {
            Transport::Plain(tcp) => Pin::new(tcp).poll_read(cx, to),
            Transport::PlainPipe(pipe) => Pin::new(pipe).poll_read(cx, to),
            Transport::Tls(tls) => Pin::new(tls).poll_read(cx, to),
        })
    }
}

pass_writes!(Stream, |this, cx, write| this.switch.guard(Side::Write, cx, |cx| {
    match &mut this.transport {
        Transport::Plain(tcp) => write(Pin::new(tcp), cx),
        Transport::PlainPipe(pipe) => write(Pin::new(pipe), cx),
        Transport::Tls(tls) => write(Pin::new(tls), cx),
    }
}));

type Reader = Box<dyn AsyncRead + Send + Sync + Unpin>;
type Writer = Box<dyn AsyncWrite + Send + Sync + Unpin>;

/// The reading half of a [`Stream`].
pub struct ReadHalf {
    read: Reader,
    switch: Arc<KillSwitch>,
    _presence: Option<Arc<dyn Send + Sync>>,
}

impl AsyncRead for ReadHalf {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.switch.guard(Side::Read, cx, |cx| Pin::new(&mut this.read).poll_read(cx, to))
    }
}

/// The writing half of a [`Stream`].
pub struct WriteHalf {
    write: Writer,
    switch: Arc<KillSwitch>,
    _presence: Option<Arc<dyn Send + Sync>>,
}

pass_writes!(WriteHalf, |this, cx, write| this
    .switch
    .guard(Side::Write, cx, |cx| write(Pin::new(&mut this.write), cx)));
