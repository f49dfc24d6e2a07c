//! A second connection to a peer, over a pipe that the two have set up on the first one. It is
//! encrypted if the first is, and has the same peer.
//!
//! Called by `wire`, which brings the time limits, and ends it with the first.

use crate::connection_rules::Basis;
use crate::refusal::explain;
use crate::stream::{Carrier, Ends, Pipe, Socket};
use crate::tls::{Anchor, PeerCheck};
use crate::{Peer, PeerKind, Role, Stream, Trust};
use std::io;
use std::sync::Arc;
use tokio_rustls::TlsAcceptor;

impl Trust {
    /// The caller's side.
    ///
    /// # Errors
    /// As [`connect`](Self::connect); also if another host answers.
    pub async fn connect_beside(
        &self,
        first: &Ends,
        pipe: impl Pipe,
        role: Role,
    ) -> io::Result<Stream> {
        if !first.is_tls {
            return Ok(Stream::plain_beside(first, pipe));
        }
        same_host(first, self.connect_over(pipe, first.peer.address, role).await?)
    }

    /// The server's side.
    ///
    /// # Errors
    /// If the handshake fails, or is not with the host of the first connection.
    pub async fn accept_beside(&self, first: &Ends, pipe: impl Pipe) -> io::Result<Stream> {
        if !first.is_tls {
            return Ok(Stream::plain_beside(first, pipe));
        }

        let view = self.view();
        let own = view.credentials.clone().ok_or_else(|| io::Error::other("there is no key"))?;
        let check = PeerCheck::new(Anchor::View(view), None);
        let acceptor = TlsAcceptor::from(Arc::new(check.server(&own).map_err(io::Error::other)?));
        let tls = Box::pin(acceptor.accept(Socket::new(Carrier::Pipe(Box::new(pipe))))).await;
        let tls = tls.map_err(explain)?;

        let shown = check.shown.get().cloned().ok_or_else(another_host)?;
        let peer = Peer { kind: PeerKind::Certified(shown.host.clone()), ..first.peer };
        let stream = Stream::tls(tls.into(), first.here, peer);
        self.watch(&stream, Basis::Tls { peer: shown, own });
        same_host(first, stream)
    }
}

/// The generation may differ: a key can be renewed in between.
fn same_host(first: &Ends, second: Stream) -> io::Result<Stream> {
    let names = [&first.peer, second.peer()].map(|peer| peer.host().map(|host| &host.name));
    if names[0] == names[1] { Ok(second) } else { Err(another_host()) }
}

fn another_host() -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, "the second connection is with another host")
}
