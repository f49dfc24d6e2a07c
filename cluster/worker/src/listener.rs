//! The wire listener: gateways and other workers read backups here, as they read snapshots at a
//! chunkserver.
//!
//! Must not know what a request means. Invariants: `bounded` (connections, and requests per
//! connection), `guest_cannot_crash_us`.

use crate::Shared;
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use spline_trust::{Role, Stream};
use spline_types::{Fault, Invalid, Level};
use spline_wire::chunk_messages::{Reply, decode_request};
use spline_wire::{Frame, FrameSender, Identity, Kind, RoleAcceptor, WireError};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// The usual port.
const PORT: u16 = 6720;
/// Longest wait for the address of a metadata server's name.
const LOOKUP_LIMIT: Duration = Duration::from_secs(5);
/// Most connections at once: enough for the gateways of a large cluster.
const CONNECTIONS: usize = 4096;
/// Most requests of one connection at once: those of 16 busy volumes. Beyond that the peer waits.
const REQUESTS: usize = 16_384;
/// How long a new connection may take to greet.
const GREETING: Duration = Duration::from_secs(5);
/// Pause after a failed accept, most likely because no file descriptor is left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Serves until it is dropped.
pub(crate) async fn run(shared: Arc<Shared>, listener: TcpListener) {
    let mut acceptor =
        RoleAcceptor::new(listener, spline_trust::current(), &[Role::Gateway, Role::Worker]);
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            Some(_) = connections.join_next() => continue,
            accepted = acceptor.accept(), if connections.len() < CONNECTIONS => accepted,
        };
        match accepted {
            Ok(stream) => {
                let peer = stream.peer().address;
                let shared = Arc::clone(&shared);
                connections.spawn(async move {
                    match serve(&shared, stream).await {
                        Ok(()) => {}
                        Err(WireError::NotForUs { reason }) => {
                            tracing::warn!(%peer, reason, "connection refused")
                        }
                        Err(error) => tracing::info!(%peer, %error, "connection ended"),
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "could not accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn serve(shared: &Shared, stream: Stream) -> Result<(), WireError> {
    // The ids of layers mean something else in each cluster, so nobody is let in before this one is
    // known. Within it any worker will do.
    let Some(cluster) = shared.mds.cluster() else { return Ok(()) };
    let identity = Identity { cluster: cluster.to_string(), ..Identity::default() };
    let (sender, mut receiver) =
        spline_wire::accept(stream, &identity, Level::SNAPSHOTS, GREETING).await?;
    let mut running = FuturesUnordered::new();
    let ended = loop {
        let frame = tokio::select! {
            biased;
            Some(()) = running.next() => continue,
            frame = receiver.next(), if running.len() < REQUESTS => frame,
            () = sender.keep_alive(), if running.len() >= REQUESTS => continue,
        };
        let Ok(Some(frame)) = frame else { break frame.map(drop) };
        if frame.kind == Kind::ChunkRequest {
            running.push(reply(shared, frame.request, frame.meta, &sender));
        }
    };
    // A store may be slower than the caller's patience. Fetches go on without the caller, whose
    // next attempt finds them in the cache.
    drop(receiver);
    while running.next().await.is_some() {}
    ended
}

async fn reply(shared: &Shared, request: u64, meta: Bytes, sender: &FrameSender) {
    let (reply, payload) = match answer(shared, &meta).await {
        Ok(payload) => (Reply::DONE, vec![payload]),
        Err(fault) => (Reply::failed(fault), Vec::new()),
    };
    // A peer that has disconnected needs no answer.
    let _ = sender
        .send(Frame {
            kind: Kind::ChunkReply,
            request,
            meta: reply.encode(sender.level()),
            payload,
        })
        .await;
}

async fn answer(shared: &Shared, meta: &[u8]) -> Result<Bytes, Fault> {
    let begun = Instant::now();
    let command = decode_request(meta).map_err(|error| {
        tracing::warn!(%error, "chunk request could not be decoded");
        Fault::Invalid(Invalid::Flags)
    })?;
    let result = shared.layers.answer(shared, command).await;
    shared
        .metrics
        .requests
        .count(command.op.name(), result.as_ref().map_or_else(|fault| fault.name(), |_| "ok"));
    shared.metrics.request_seconds.observe(begun.elapsed().as_secs_f64());
    result
}

/// Where to listen if the configuration does not say. On a host that has joined, the address from
/// which it calls the metadata servers. Otherwise loopback: without a certificate, nothing may be
/// offered to the network unasked.
pub(crate) async fn usual_address(
    has_joined: bool,
    mds: &[String],
    advertise: Option<SocketAddr>,
) -> SocketAddr {
    let ip = match advertise {
        _ if !has_joined => None,
        // It may be that of a router or a proxy.
        Some(advertise) => Some(any(advertise.ip())).filter(|_| !advertise.ip().is_loopback()),
        None => towards(mds).await,
    };
    (ip.unwrap_or(Ipv4Addr::LOCALHOST.into()), PORT).into()
}

async fn towards(mds: &[String]) -> Option<IpAddr> {
    for server in mds {
        let found = tokio::time::timeout(LOOKUP_LIMIT, tokio::net::lookup_host(server)).await;
        let mut sources = found.ok().and_then(Result::ok).into_iter().flatten().filter_map(source);
        if let Some(ip) = sources.find(|ip| !ip.is_loopback()) {
            return Some(ip);
        }
    }
    None
}

/// This host's address on the route to `to`. Nothing is sent.
fn source(to: SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((any(to.ip()), 0)).ok()?;
    socket.connect(to).ok()?;
    Some(socket.local_addr().ok()?.ip().to_canonical())
}

/// All addresses of the same family.
fn any(like: IpAddr) -> IpAddr {
    if like.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_host_that_has_joined_listens_to_others() {
        let at = async |has_joined, advertise: &str| {
            usual_address(has_joined, &["127.0.0.1:6700".into()], advertise.parse().ok())
                .await
                .to_string()
        };
        assert_eq!(at(false, "192.0.2.1:6720").await, "127.0.0.1:6720");
        assert_eq!(at(true, "192.0.2.1:6720").await, "0.0.0.0:6720");
        assert_eq!(at(true, "127.0.0.1:1").await, "127.0.0.1:6720");
        assert_eq!(at(true, "").await, "127.0.0.1:6720", "the cluster is on this machine");
    }
}
