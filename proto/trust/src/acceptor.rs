//! Accepts connections, and hands out those whose other end is known.
//!
//! Called by the accept loop of each server. Must not know what a peer may do. Each new connection
//! takes a permit from a [`pending_pool`], and a [`new_connection`] identifies it in a task of its
//! own, so a slow caller delays nobody.

mod confined_hosts;
mod new_connection;
mod pending_pool;

pub use confined_hosts::ConnectionLimits;

use crate::{Peer, RateLimit, Refusal, Stream, Trust, socket_owner};
use confined_hosts::ConfinedHosts;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use new_connection::NewConnection;
use pending_pool::{PendingPool, Source};
use spline_types::lock::Mutex;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// Handshakes a second for unknown addresses and ordinary users: about a fifth of a core.
const HANDSHAKES_PER_SECOND: u32 = 200;
/// Connections that the kernel keeps until they are accepted. If there are more, a host of the
/// cluster waits a second for its next try.
const BACKLOG: i32 = 4096;
/// Most connections that have lost their permit, but whose tasks have yet to run and close them.
/// Then accepting waits for those.
const LEAVING_MAX: usize = 64;
/// Pause after a failed accept. Most likely no descriptor is left, and the loop must not spin.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// How long the list of this host's addresses is kept. Getting it for each connection of a flood
/// would cost more than the connection.
const ADDRESSES_AGE: Duration = Duration::from_secs(1);

/// A listening socket. Dropping it closes the socket, and the connections that were not handed out.
#[derive(Debug)]
pub struct Acceptor {
    listener: TcpListener,
    trust: Trust,
    arrivals: JoinSet<Option<Stream>>,
    unknown_peers: PendingPool,
    hosts: PendingPool,
    users: PendingPool,
    own: PendingPool,
    confined: ConfinedHosts,
    handshakes: Arc<Mutex<RateLimit>>,
    addresses: (Instant, Vec<IpAddr>),
}

impl Acceptor {
    /// Guards `listener`. A caller of this host whose user the kernel does not name is refused,
    /// unless it speaks TLS.
    pub fn new(listener: TcpListener, trust: Trust) -> Self {
        if !trust.is_simulated()
            && let Err(error) = listener.local_addr().and_then(socket_owner::listener_at)
        {
            tracing::warn!(
                %error,
                "cannot tell who owns TCP connections, so callers on this host are refused unless \
                 they use TLS; allow AF_NETLINK in the service's unit and load the module \
                 tcp_diag, or mount /proc"
            );
        }
        // If this fails, the socket keeps the backlog that it has.
        let _ = rustix::net::listen(&listener, BACKLOG);
        Self {
            listener,
            trust,
            arrivals: JoinSet::new(),
            unknown_peers: PendingPool::new(pending_pool::UNKNOWN_PEERS),
            hosts: PendingPool::new(pending_pool::HOSTS),
            users: PendingPool::new(pending_pool::USERS),
            own: PendingPool::new(pending_pool::OWN),
            confined: ConfinedHosts::new(ConnectionLimits::OF_CALLS),
            handshakes: Arc::new(Mutex::new(RateLimit::per_second(HANDSHAKES_PER_SECOND))),
            addresses: (Instant::now(), socket_owner::addresses()),
        }
    }

    /// The same acceptor, with other limits than [`ConnectionLimits::OF_CALLS`].
    #[must_use]
    pub fn with_limits(mut self, limits: ConnectionLimits) -> Self {
        self.confined.limits = limits;
        self
    }

    /// The address on which it listens.
    ///
    /// # Errors
    /// If the system does not tell.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// The next connection that has sent something and whose other end is known. Cancel safe.
    pub fn accept(&mut self) -> BoxFuture<'_, (Stream, Peer)> {
        Box::pin(async move {
            loop {
                match self.try_accept().await {
                    Ok(accepted) => return accepted,
                    Err(error) => tracing::warn!(%error, "could not accept a connection"),
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        })
    }

    /// Like [`accept`](Self::accept), for a server that can free descriptors itself.
    ///
    /// # Errors
    /// If the system fails to accept. Pause before the next call.
    pub async fn try_accept(&mut self) -> io::Result<(Stream, Peer)> {
        loop {
            let permits: usize = [&self.unknown_peers, &self.hosts, &self.users, &self.own]
                .map(PendingPool::holders)
                .iter()
                .sum();
            let has_room = self.arrivals.len() < permits + LEAVING_MAX;
            tokio::select! {
                // Finished arrivals hold no permit, so they must not pile up.
                biased;
                Some(arrived) = self.arrivals.join_next() => {
                    if let Some(stream) = arrived.ok().flatten().and_then(|it| self.count(it)) {
                        let peer = stream.peer().clone();
                        return Ok((stream, peer));
                    }
                }
                accepted = self.listener.accept(), if has_room => {
                    let (tcp, there) = accepted?;
                    self.receive(tcp, there);
                }
            }
        }
    }

    /// Closes the connection of a confined host that has too many.
    fn count(&self, mut stream: Stream) -> Option<Stream> {
        let confined = stream.peer().host().and_then(|host| Some((host, host.prefix()?)));
        let Some((host, prefix)) = confined else { return Some(stream) };
        let Some(counted) = self.confined.count(host, prefix) else {
            let why = format_args!("host {}: {}", host.name, Refusal::TenantLimit);
            self.trust.refuse_saying(Refusal::TenantLimit, stream.peer().address, &why);
            return None;
        };
        stream.presence = Some(Box::new(counted));
        Some(stream)
    }

    /// Gives a new connection its permit, or closes it.
    pub(crate) fn receive(&mut self, tcp: TcpStream, mut there: SocketAddr) {
        let Ok(here) = tcp.set_nodelay(true).and_then(|()| tcp.local_addr()) else { return };
        there.set_ip(there.ip().to_canonical());
        let source = self.source(here, there);
        let (pool, is_limited) = match source {
            Source::User(uid) if socket_owner::is_privileged(uid) => (&mut self.own, false),
            Source::User(_) | Source::Unnamed => (&mut self.users, true),
            Source::Remote(address) if self.trust.knows(address) => (&mut self.hosts, false),
            Source::Remote(_) => (&mut self.unknown_peers, true),
        };
        let Some(permit) = pool.enter(source) else {
            return self.trust.refuse(Refusal::Crowded, there);
        };
        let handshakes = is_limited.then(|| Arc::clone(&self.handshakes));
        let new = NewConnection { trust: self.trust.clone(), here, there, source, handshakes };
        self.arrivals.spawn(new.admit(tcp, permit).boxed());
    }

    fn source(&mut self, here: SocketAddr, there: SocketAddr) -> Source {
        if !socket_owner::is_loop(here, there) && !self.is_ours(there.ip()) {
            Source::Remote(there.ip())
        } else if self.trust.is_simulated() {
            Source::User(socket_owner::own_user())
        } else {
            socket_owner::user_of(there, here).ok().flatten().map_or(Source::Unnamed, Source::User)
        }
    }

    fn is_ours(&mut self, address: IpAddr) -> bool {
        if self.addresses.0.elapsed() > ADDRESSES_AGE {
            self.addresses = (Instant::now(), socket_owner::addresses());
        }
        self.addresses.1.contains(&address)
    }
}
