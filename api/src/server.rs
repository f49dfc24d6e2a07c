//! Accepts connections, and keeps their number, their memory and their time within limits. Must
//! never know what a request means.

use crate::metrics::Metrics;
use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::collections::HashMap;
use std::net::IpAddr;
use std::pin::pin;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

/// Most connections. A browser makes up to six. Further ones are closed at once.
const CONNECTIONS_MAX: usize = 1024;
/// Most from one address. Loopback is exempt, because a proxy or a tunnel has many clients.
const PER_ADDRESS_MAX: usize = 128;
/// Most bytes of a request's line and headers, which hold the cookies of other programs too.
const HEAD_BYTES_MAX: usize = 32 << 10;
/// Time for the handshake of TLS, and for the head of each request. It also ends idle connections.
const HEAD_LIMIT: Duration = Duration::from_secs(10);
/// After this a connection takes no further request, and after twice this it is cut. So a client
/// that reads no answer can not keep one.
const LIFE: Duration = Duration::from_mins(2);
/// Pause after a failure to accept, such as a lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The two ends of a request's connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ends {
    pub(crate) client: IpAddr,
    pub(crate) server: IpAddr,
}

/// Serves until `stop`, and until the requests in progress are answered.
pub(crate) async fn serve(
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
    router: Router,
    metrics: Metrics,
    stop: CancellationToken,
) {
    let (mut connections, mut clients) = (JoinSet::new(), HashMap::new());
    loop {
        metrics.connections.set(clients.len() as i64);
        let accepted = tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Some(ended) = connections.join_next_with_id() => {
                clients.remove(&ended.map_or_else(|error| error.id(), |(id, ())| id));
                continue;
            }
            accepted = accept(&listener) => accepted,
        };
        let (stream, ends) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "can not accept a connection");
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };

        let same = clients.values().filter(|it| **it == ends.client && !ends.client.is_loopback());
        if clients.len() >= CONNECTIONS_MAX || same.count() >= PER_ADDRESS_MAX {
            metrics.refused_connections.inc();
            continue;
        }

        let (tls, router, stop) = (tls.clone(), router.clone(), stop.clone());
        let task = connections.spawn(async move {
            let Some(tls) = tls else { return answer(Box::new(stream), ends, router, stop).await };
            if let Ok(Ok(stream)) = timeout(HEAD_LIMIT, tls.accept(stream)).await {
                answer(Box::new(stream), ends, router, stop).await;
            }
        });
        clients.insert(task.id(), ends.client);
    }

    drop(listener);
    while connections.join_next().await.is_some() {}
}

async fn accept(listener: &TcpListener) -> std::io::Result<(TcpStream, Ends)> {
    let (stream, from) = listener.accept().await?;
    stream.set_nodelay(true)?;
    let server = stream.local_addr()?.ip().to_canonical();
    Ok((stream, Ends { client: from.ip().to_canonical(), server }))
}

trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

async fn answer(stream: Box<dyn Io>, ends: Ends, router: Router, stop: CancellationToken) {
    let service = hyper::service::service_fn(move |mut request: hyper::Request<_>| {
        request.extensions_mut().insert(ends);
        router.clone().oneshot(request)
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_LIMIT).max_buf_size(HEAD_BYTES_MAX);
    // The limit of the buffer alone lets a longer head pass if it comes in one read.
    http.max_header_size(HEAD_BYTES_MAX);
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));

    // Its errors are the client's: it has gone away, or does not speak HTTP.
    tokio::select! {
        _ = connection.as_mut() => return,
        () = stop.cancelled() => {}
        () = sleep(LIFE) => {}
    }
    connection.as_mut().graceful_shutdown();
    let _ = timeout(LIFE, connection).await;
}
