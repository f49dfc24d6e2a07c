//! The port and the socket of a metadata server. Raft and gRPC share the port: the first byte of a connection tells which one it speaks.
//!
//! Started by [`crate::Mds`]. Must never know what a call or a raft message means.

use crate::members::Members;
use spline_raft::RaftHost;
use spline_rpc::caller::unix;
use spline_types::Level;
use spline_wire::version::PREFACE_MAGIC;
use spline_wire::{Identity, Kind};
use std::io;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::Router;

/// How long a new connection may take for its first byte, and raft's for its greeting.
const GREETING: Duration = Duration::from_secs(5);
/// Most connections that are raft's or have not spoken yet. More wait in the kernel.
const UNSORTED_MAX: usize = 4096;
/// Pause after a failed accept, most likely because the process has no file descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// What raft's connections need.
pub(crate) struct Peers {
    pub(crate) host: RaftHost,
    pub(crate) identity: Identity,
    pub(crate) members: Arc<Members>,
}

/// Serves until `stopped`, and until the calls in progress are answered.
pub(crate) async fn serve(
    listener: TcpListener,
    people: Option<UnixListener>,
    router: Router,
    peers: Peers,
    stopped: watch::Receiver<bool>,
) {
    let stop = || {
        let mut stopped = stopped.clone();
        async move {
            // An error means that the sender was dropped. Stop then too.
            let _ = stopped.wait_for(|stopped| *stopped).await;
        }
    };
    let people = async {
        let Some(incoming) = people.map(unix::incoming).transpose()? else { return Ok(()) };
        anyhow::Ok(router.clone().serve_with_incoming_shutdown(incoming, stop()).await?)
    };
    let (calls, incoming) = mpsc::channel(1);
    let hosts = router.clone().serve_with_incoming_shutdown(ReceiverStream::new(incoming), stop());
    let accepting = async {
        tokio::select! {
            () = accept(listener, calls, Arc::new(peers)) => {}
            () = stop() => {}
        }
    };
    let (served, people, ()) = tokio::join!(hosts, people, accepting);
    if let Err(error) = served.map_err(anyhow::Error::new).and(people) {
        tracing::error!(%error, "metadata services failed");
    }
}

async fn accept(listener: TcpListener, calls: mpsc::Sender<io::Result<TcpStream>>, peers: Arc<Peers>) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept(), if connections.len() < UNSORTED_MAX => accepted,
        };
        match accepted {
            Ok((stream, from)) => {
                let (calls, peers) = (calls.clone(), Arc::clone(&peers));
                connections.spawn(async move {
                    if let Err(error) = sort(stream, &calls, &peers).await {
                        tracing::debug!(%from, %error, "connection ended");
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

async fn sort(
    stream: TcpStream,
    calls: &mpsc::Sender<io::Result<TcpStream>>,
    peers: &Peers,
) -> anyhow::Result<()> {
    stream.set_nodelay(true)?;
    let mut first = [0];
    tokio::time::timeout(GREETING, stream.peek(&mut first)).await??;
    if first[0] != PREFACE_MAGIC[0] {
        return Ok(calls.send(Ok(stream)).await?);
    }
    let (sender, mut receiver) =
        spline_wire::accept(stream, &peers.identity, Level::MANAGED, GREETING).await?;
    anyhow::ensure!(
        receiver.peer().is_some_and(|peer| peers.members.has_met(&peer.party.store)),
        "no card has come from this peer"
    );
    while let Some(frame) = receiver.next().await? {
        anyhow::ensure!(frame.kind == Kind::RaftRequest, "not a message of raft: kind={:?}", frame.kind);
        peers.host.handle(frame, &sender).await;
    }
    Ok(())
}
