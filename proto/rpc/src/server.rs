//! Serves gRPC on connections whose other end is known, and tells the [`guard`](crate::guard) who
//! that is.
//!
//! Called by the servers, with the connections of a [`Acceptor`] or a unix socket. Must never know
//! what a call means.

use crate::caller::Caller;
use crate::guard::JOIN_BYTES_MAX;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use spline_trust::{Acceptor, Peer};
use std::convert::Infallible;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::transport::server::Connected;
use tonic::transport::{Error, Server};

/// Most calls at a time on a connection without a certificate. A host that joins makes one.
const STRANGER_CALLS_MAX: u32 = 2;
/// Most unread bytes of such a connection: the least that HTTP/2 begins with.
const STRANGER_WINDOW: u32 = 65_535;

/// The answer of a [`Service`].
pub type Served = BoxFuture<'static, http::Response<Body>>;

/// Answers calls: a [router](crate::router), or a layer around another service. It has no type
/// parameters, so that the server and each layer are compiled once.
#[derive(Clone)]
pub struct Service(Arc<dyn Fn(http::Request<Body>) -> Served + Send + Sync>);

impl Service {
    /// Answers by a function.
    pub fn new(answer: impl Fn(http::Request<Body>) -> Served + Send + Sync + 'static) -> Self {
        Self(Arc::new(answer))
    }

    /// Answers a call.
    pub fn answer(&self, request: http::Request<Body>) -> Served {
        (self.0)(request)
    }

    /// The answer that refuses a call.
    pub fn refuse(status: Status) -> Served {
        Box::pin(std::future::ready(status.into_http()))
    }
}

impl tower::Service<http::Request<Body>> for Service {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        self.answer(request).map(Ok).boxed()
    }
}

trait Io: AsyncRead + AsyncWrite + Send {}

impl<T: AsyncRead + AsyncWrite + Send> Io for T {}

/// A connection, and who is at its other end.
pub struct Connection {
    io: Pin<Box<dyn Io>>,
    caller: Caller,
}

impl Connection {
    /// A connection that an acceptor has accepted.
    pub fn of_acceptor((stream, peer): (spline_trust::Stream, Peer)) -> Self {
        Self::new(stream, peer.into())
    }

    pub(crate) fn new(io: impl AsyncRead + AsyncWrite + Send + 'static, caller: Caller) -> Self {
        Self { io: Box::pin(io), caller }
    }
}

/// The connections that a server gets.
pub type Incoming = BoxStream<'static, Connection>;

/// All connections of an acceptor.
pub fn incoming(acceptor: Acceptor) -> Incoming {
    Box::pin(futures_util::stream::unfold(acceptor, |mut acceptor| async move {
        Some((Connection::of_acceptor(acceptor.accept().await), acceptor))
    }))
}

/// Serves until `stop`, and until the calls in progress are answered. Connections without a
/// certificate get little memory.
///
/// # Errors
/// Those of `server`.
pub fn serve(
    server: Server,
    service: Service,
    incoming: Incoming,
    stop: BoxFuture<'static, ()>,
) -> BoxFuture<'static, Result<(), Error>> {
    Box::pin(serve_both(server, service, incoming, stop))
}

async fn serve_both(
    server: Server,
    service: Service,
    incoming: Incoming,
    stop: BoxFuture<'static, ()>,
) -> Result<(), Error> {
    let narrow = (server.clone())
        .max_concurrent_streams(STRANGER_CALLS_MAX)
        .initial_connection_window_size(STRANGER_WINDOW)
        .initial_stream_window_size(STRANGER_WINDOW)
        .http2_max_header_list_size(JOIN_BYTES_MAX as u32);
    let start = |server: Server, service: Service| {
        let (sender, receiver) = mpsc::channel::<io::Result<Connection>>(1);
        // It also shuts down in an orderly way when the sender is dropped.
        (
            sender,
            server.serve_with_incoming_shutdown(
                service,
                ReceiverStream::new(receiver),
                std::future::pending(),
            ),
        )
    };

    let ((known, one), (unknown_peers, other)) =
        (start(server, service.clone()), start(narrow, service));

    let sort = async move {
        let mut incoming = pin!(futures_util::StreamExt::take_until(incoming, stop));
        while let Some(connection) = incoming.next().await {
            let to = if matches!(connection.caller, Caller::Nobody(_)) {
                &unknown_peers
            } else {
                &known
            };
            if to.send(Ok(connection)).await.is_err() {
                break;
            }
        }
        Ok(())
    };
    tokio::try_join!(one, other, sort).map(drop)
}

impl Connected for Connection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.io.as_mut().poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_shutdown(cx)
    }
}
