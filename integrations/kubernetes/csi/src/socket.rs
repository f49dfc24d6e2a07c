//! gRPC on unix sockets.

use anyhow::Context;
use spline_rpc::server::Service;
use std::path::Path;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::{Channel, Endpoint, Server};

/// Calls of one connection at a time. A kubelet makes one for each volume.
const CALLS_MAX: u32 = 256;

/// Listens at `path`, for this user only. Returns the work of serving.
///
/// # Errors
/// If the socket can not be made.
pub fn serve(
    path: &Path,
    routes: Service,
) -> anyhow::Result<impl Future<Output = anyhow::Result<()>> + use<>> {
    let listen = || {
        path.parent().map(std::fs::create_dir_all).transpose()?;
        let listener = spline_process::unix_listener::replace(path, 0o600)?;
        listener.set_nonblocking(true)?;
        UnixListener::from_std(listener)
    };
    let listener = listen().with_context(|| format!("can not listen: path={}", path.display()))?;

    let server = Server::builder().max_concurrent_streams(CALLS_MAX);
    Ok(async { Ok(server.serve_with_incoming(routes, UnixListenerStream::new(listener)).await?) })
}

/// A connection that is made when it is used, and again after its server was replaced.
///
/// # Errors
/// If the path is no part of a URI.
pub fn connect(path: &Path) -> anyhow::Result<Channel> {
    Ok(Endpoint::from_shared(format!("unix:{}", path.display()))?.connect_lazy())
}
