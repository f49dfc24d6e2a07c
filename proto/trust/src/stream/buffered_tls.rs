//! A TLS connection that makes few system calls. By itself rustls reads 4 KiB at a time, and
//! returns one record for each read.
//!
//! `bounded`: a connection holds [`READ_BYTES`] and at most [`WRITE_BYTES`], and only once its peer
//! has shown a certificate.

use crate::refusal::explain;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

/// Bytes that one system call reads: 32 requests of 4 KiB.
const READ_BYTES: usize = 128 << 10;
/// Bytes that are encrypted for one system call. They still fit the processor's cache.
const WRITE_BYTES: usize = 256 << 10;

/// A stream of bytes that is no socket.
pub trait Pipe: AsyncRead + AsyncWrite + Send + Sync + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin + 'static> Pipe for T {}

/// What carries the bytes of a connection.
pub(crate) enum Carrier {
    Tcp(TcpStream),
    /// The way by a relay, shared memory or RDMA.
    Pipe(Box<dyn Pipe>),
}

impl AsyncRead for Carrier {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(tcp) => Pin::new(tcp).poll_read(cx, to),
            Self::Pipe(pipe) => Pin::new(pipe).poll_read(cx, to),
        }
    }
}

pass_writes!(Carrier, |this, cx, write| match this {
    Carrier::Tcp(tcp) => write(Pin::new(tcp), cx),
    Carrier::Pipe(pipe) => write(Pin::new(pipe), cx),
});

/// The socket below TLS. It has no buffer at first.
pub(crate) struct Socket {
    pub(crate) carrier: Carrier,
    buffer: Vec<u8>,
    unread: Range<usize>,
}

impl Socket {
    pub(crate) fn new(carrier: Carrier) -> Self {
        Self { carrier, buffer: Vec::new(), unread: 0..0 }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { carrier, buffer, unread } = self.get_mut();
        if buffer.is_empty() {
            return Pin::new(carrier).poll_read(cx, to);
        }
        if unread.start == unread.end {
            let mut room = ReadBuf::new(buffer);
            ready!(Pin::new(carrier).poll_read(cx, &mut room))?;
            *unread = 0..room.filled().len();
        }
        let bytes = to.remaining().min(unread.len());
        to.put_slice(&buffer[unread.start..][..bytes]);
        unread.start += bytes;
        Poll::Ready(Ok(()))
    }
}

pass_writes!(Socket, |this, cx, write| write(Pin::new(&mut this.carrier), cx));

/// A connection after its handshake.
pub(crate) struct BufferedTls {
    tls: TlsStream<Socket>,
    /// An error that came behind data, for the next read.
    failed: Option<io::Error>,
}

impl BufferedTls {
    pub(super) fn new(mut tls: TlsStream<Socket>, is_certified: bool) -> Self {
        if is_certified {
            tls.get_mut().0.buffer = vec![0; READ_BYTES];
            match &mut tls {
                TlsStream::Client(tls) => tls.get_mut().1.set_buffer_limit(Some(WRITE_BYTES)),
                TlsStream::Server(tls) => tls.get_mut().1.set_buffer_limit(Some(WRITE_BYTES)),
            }
        }
        Self { tls, failed: None }
    }

    pub(super) fn tcp(&self) -> Option<&TcpStream> {
        match &self.tls.get_ref().0.carrier {
            Carrier::Tcp(tcp) => Some(tcp),
            Carrier::Pipe(_) => None,
        }
    }

    pub(super) fn tcp_mut(&mut self) -> Option<&mut TcpStream> {
        match &mut self.tls.get_mut().0.carrier {
            Carrier::Tcp(tcp) => Some(tcp),
            Carrier::Pipe(_) => None,
        }
    }

    pub(super) async fn peek(&mut self) -> io::Result<Option<u8>> {
        match self.tls.fill_buf().await {
            Ok(bytes) => Ok(bytes.first().copied()),
            Err(error) => failure(error).map_or(Ok(None), Err),
        }
    }
}

/// An end without TLS's farewell is an ordinary end: processes get killed, and frames and HTTP/2
/// notice a cut message themselves.
fn failure(error: io::Error) -> Option<io::Error> {
    (error.kind() != io::ErrorKind::UnexpectedEof).then(|| explain(error))
}

impl AsyncRead for BufferedTls {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = to.remaining();
        while self.failed.is_none() && to.remaining() > 0 {
            let before = to.remaining();
            match Pin::new(&mut self.tls).poll_read(cx, to) {
                Poll::Pending if before == room => return Poll::Pending,
                Poll::Ready(Err(error)) => self.failed = failure(error),
                Poll::Pending | Poll::Ready(Ok(())) => {}
            }
            if to.remaining() == before {
                break;
            }
        }
        Poll::Ready(self.failed.take_if(|_| to.remaining() == room).map_or(Ok(()), Err))
    }
}

pass_writes!(BufferedTls, |this, cx, write| write(Pin::new(&mut this.tls), cx));
