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
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// The usual port.
pub(crate) const PORT: u16 = 6720;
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
