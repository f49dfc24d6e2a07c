//! Finds out who has made one connection: by its first byte, then by the kernel, the policy or a
//! handshake. Counts each refusal once.

use super::pending_pool::{Permit, Source};
use crate::connection_rules::Basis;
use crate::refusal::{NOT_JOINED_ALERT, explain, tls_error};
use crate::stream::{Carrier, Socket, first_byte};
use crate::stream_canceller::End;
use crate::tls::{Anchor, PeerCheck};
use crate::{Peer, PeerKind, RateLimit, Refusal, Stream, TLS_HANDSHAKE, Trust, socket_owner};
use futures_util::FutureExt;
use spline_types::lock::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;

/// Time for a caller with TLS but no certificate. Its join must be synced on a majority, perhaps
/// after an election.
const JOIN_TIME: Duration = Duration::from_secs(10);
/// Pauses before the kernel is asked again for a local user. A query fails while descriptors or
/// memory are short.
const PAUSES_MILLIS: [u64; 4] = [0, 10, 100, 500];
/// Most bytes that are discarded of a refused caller: more than it sends before it first reads.
const DISCARDED_BYTES_MAX: u64 = 64 << 10;

pub(super) struct NewConnection {
    pub(super) trust: Trust,
    pub(super) here: SocketAddr,
    pub(super) there: SocketAddr,
    pub(super) source: Source,
    /// The limit of handshakes, if one applies.
    pub(super) handshakes: Option<Arc<Mutex<RateLimit>>>,
}

enum Outcome {
    Known(Stream),
    /// It was refused, and an alert that says why is on its way.
    Told(Carrier),
    Gone,
}

impl NewConnection {
    pub(super) async fn admit(self, tcp: TcpStream, mut permit: Permit) -> Option<Stream> {
        let since = Instant::now();
        let outcome = tokio::select! {
            // After a stall of this process, what has arrived counts before the time that has
            // passed.
            biased;
            outcome = self.identify(tcp) => outcome,
            refusal = expiry(&mut permit) => self.refuse(refusal),
        };
        permit.time = permit.time.saturating_sub(since.elapsed());

        match outcome {
            Outcome::Known(stream) if stream.peer().kind == PeerKind::Nobody => {
                Some(tolerate(stream, permit))
            }
            Outcome::Known(stream) => Some(stream),
            Outcome::Told(mut tcp) => {
                // Closing with unread bytes resets the connection, and the caller would report that
                // instead of the alert.
                let _ = tcp.shutdown().await;
                let (mut rest, mut nowhere) = (tcp.take(DISCARDED_BYTES_MAX), tokio::io::sink());
                tokio::select! {
                    _ = tokio::io::copy(&mut rest, &mut nowhere) => None,
                    _ = expiry(&mut permit) => None,
                }
            }
            Outcome::Gone => None,
        }
    }

    async fn identify(&self, tcp: TcpStream) -> Outcome {
        match first_byte(&tcp).await {
            // Boxed, so that a silent connection costs little.
            Ok(Some(TLS_HANDSHAKE)) => Box::pin(self.handshake(tcp)).await,
            Ok(Some(_)) => self.plain(tcp).await,
            Ok(None) | Err(_) => Outcome::Gone,
        }
    }

    async fn plain(&self, tcp: TcpStream) -> Outcome {
        if let Some(kind) = self.trust.simulated_peer(self.there.ip()) {
            let peer = Peer { address: self.there, kind };
            return Outcome::Known(Stream::plain(tcp, self.here, peer));
        }

        let kind = match self.source {
            Source::User(uid) => PeerKind::Local(uid),
            Source::Unnamed => match self.ask_again().await {
                Some(uid) => PeerKind::Local(uid),
                None => return self.refuse(Refusal::LocalUser),
            },
            Source::Remote(address)
                if self.trust.view().accepts_plain(address, SystemTime::now()) =>
            {
                PeerKind::Plain
            }
            Source::Remote(_) => {
                self.trust.refuse(Refusal::Plain, self.there);
                PeerKind::Nobody
            }
        };
        let stream = Stream::plain(tcp, self.here, Peer { address: self.there, kind });
        if stream.peer().kind == PeerKind::Plain {
            self.trust.watch(&stream, Basis::PlainFrom);
        }
        Outcome::Known(stream)
    }

    async fn ask_again(&self) -> Option<u32> {
        for pause in PAUSES_MILLIS {
            sleep(Duration::from_millis(pause)).await;
            if let Ok(Some(uid)) = socket_owner::user_of(self.there, self.here) {
                return Some(uid);
            }
        }
        None
    }

    async fn handshake(&self, mut tcp: TcpStream) -> Outcome {
        if self.handshakes.as_ref().is_some_and(|rate| !rate.lock().admit(Instant::now())) {
            return self.refuse(Refusal::Rate);
        }

        let view = self.trust.view();
        let Some(own) = view.credentials.clone() else {
            self.trust.refuse(Refusal::NotJoined, self.there);
            let _ = tcp.write_all(&NOT_JOINED_ALERT).await;
            return Outcome::Told(Carrier::Tcp(tcp));
        };
        let check = PeerCheck::new(Anchor::View(view), None);
        let Ok(config) = check.server(&own) else { return self.refuse(Refusal::Handshake) };

        let accept = TlsAcceptor::from(Arc::new(config)).accept(Socket::new(Carrier::Tcp(tcp)));
        match accept.into_fallible().await {
            Ok(tls) => {
                let kind = check
                    .shown
                    .get()
                    .map_or(PeerKind::Nobody, |shown| PeerKind::Certified(shown.host.clone()));
                let stream = Stream::tls(tls.into(), self.here, Peer { address: self.there, kind });
                if let Some(peer) = check.shown.get().cloned() {
                    self.trust.watch(&stream, Basis::Tls { peer, own });
                }
                Outcome::Known(stream)
            }
            Err((error, socket)) => {
                match (check.refusal.get(), tls_error(&error)) {
                    (Some(refusal), _) => {
                        self.trust.refuse_shown(*refusal, self.there, check.shown.get())
                    }
                    (_, Some(rustls::Error::PeerIncompatible(_))) => {
                        self.trust.refuse(Refusal::Version, self.there)
                    }
                    _ => self.trust.refuse_saying(Refusal::Handshake, self.there, &explain(error)),
                }
                Outcome::Told(socket.carrier)
            }
        }
    }

    fn refuse(&self, refusal: Refusal) -> Outcome {
        self.trust.refuse(refusal, self.there);
        Outcome::Gone
    }
}

/// Waits until the permit is lost, or its time is over.
async fn expiry(permit: &mut Permit) -> Refusal {
    tokio::time::timeout(permit.time, &mut permit.lost)
        .await
        .map_or(Refusal::Slow, |_| Refusal::Crowded)
}

/// Lets a caller without rights speak for as long as it has its permit.
fn tolerate(mut stream: Stream, mut permit: Permit) -> Stream {
    if stream.is_tls() {
        permit.time = JOIN_TIME;
    }
    let (presence, gone) = oneshot::channel::<()>();
    stream.presence = Some(Box::new(presence));
    let switch = Arc::clone(&stream.switch);
    let watch = async move {
        tokio::select! {
            _ = gone => {}
            refusal = expiry(&mut permit) => switch.turn_off(End::Refused(refusal)),
        }
    };
    tokio::spawn(watch.boxed());
    stream
}
