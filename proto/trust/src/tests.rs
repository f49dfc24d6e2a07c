//! Tests of the crate, on sockets and directories of their own. This file has what they share.

mod floods;
mod formats;
mod handshakes;
mod openssl;
mod policies;
mod streams;

use crate::*;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// Only a test that fails waits this long.
const PATIENCE: Duration = Duration::from_secs(60);

async fn soon<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, work).await.expect("waited in vain")
}

async fn until(is_so: impl Fn() -> bool) {
    let mut polls = tokio::time::interval(Duration::from_millis(5));
    soon(async {
        while !is_so() {
            polls.tick().await;
        }
    })
    .await;
}

fn host(name: &str, generation: u64, role: Role) -> Host {
    Host {
        name: name.parse().unwrap(),
        generation: Generation::new(generation),
        roles: [role].into(),
    }
}

fn closed(revision: u64, authorities: &[&Authority]) -> Policy {
    let authorities = authorities.iter().map(|authority| authority.certificate().clone()).collect();
    Policy { cluster: "c".into(), revision, authorities, ..Policy::default() }
}

/// An address that the acceptor is told for a connection on loopback. Nothing is sent there.
fn far(number: u16) -> IpAddr {
    [0x2001, 0xdb8, 0, 0, 0, 0, 0, number].into()
}

#[track_caller]
fn says<T>(result: Result<T, impl std::fmt::Display>, words: &str) {
    let said = result.err().expect("an error").to_string();
    assert!(said.contains(words), "{said}");
}

async fn send(stream: &mut (impl AsyncWrite + Unpin), byte: u8) {
    stream.write_u8(byte).await.unwrap();
    stream.flush().await.unwrap();
}

async fn hear(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<u8> {
    soon(stream.read_u8()).await
}

async fn talk(one: &mut Stream, other: &mut Stream) {
    send(one, 1).await;
    send(other, 2).await;
    assert_eq!((hear(other).await.unwrap(), hear(one).await.unwrap()), (1, 2));
}

async fn listener() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// A process on a host of its own.
struct Node {
    trust: Trust,
    acceptor: Acceptor,
    address: SocketAddr,
    dir: TempDir,
}

impl Node {
    async fn new() -> Self {
        Self::within(tempfile::tempdir().unwrap()).await
    }

    async fn within(dir: TempDir) -> Self {
        let (trust, (listener, address)) = (Trust::open(settings(&dir)).unwrap(), listener().await);
        Self { acceptor: Acceptor::new(listener, trust.clone()), trust, address, dir }
    }

    fn join(&self, authority: &Authority, host: &Host) {
        self.trust.dir().unwrap().store(&authority.credentials(host).unwrap()).unwrap();
        self.trust.reload().unwrap();
    }

    /// Runs the acceptor during `work`. It must let nobody in.
    async fn refusing<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::select! {
            (_, peer) = self.acceptor.accept() => panic!("{peer} was let in"),
            outcome = soon(work) => outcome,
        }
    }

    async fn counts(&mut self, refusal: Refusal, count: u64) {
        let trust = self.trust.clone();
        self.refusing(until(|| trust.refused(refusal) >= count)).await;
        assert_eq!(trust.refused(refusal), count);
    }

    /// A connection that the acceptor takes for one from `address`, and on which `bytes` have been
    /// sent. Lets no task of the acceptor run.
    fn called_from(&mut self, address: IpAddr, bytes: &[u8]) -> TcpStream {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut caller = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        io::Write::write_all(&mut caller, bytes).unwrap();
        let [caller, accepted] = [caller, listener.accept().unwrap().0].map(|end| {
            end.set_nonblocking(true).unwrap();
            TcpStream::from_std(end).unwrap()
        });
        self.acceptor.receive(accepted, (address, 1).into());
        caller
    }

    /// Connects, and sends a 7.
    async fn greet(&self, address: SocketAddr, role: Role) -> io::Result<Stream> {
        let mut stream = self.trust.connect(address, role).await?;
        send(&mut stream, 7).await;
        Ok(stream)
    }

    /// Both ends of a connection to a metadata server: this one's, and the server's.
    async fn call(&self, server: &mut Node) -> (Stream, Stream) {
        let calling = async { self.greet(server.address, Role::Mds).await.unwrap() };
        let (made, (mut accepted, _)) = tokio::join!(calling, soon(server.acceptor.accept()));
        assert_eq!(accepted.peek().await.unwrap(), Some(7));
        assert_eq!(hear(&mut accepted).await.unwrap(), 7);
        (made, accepted)
    }

    async fn fails_to_call(&self, server: &mut Node, role: Role, words: &str) {
        let address = server.address;
        let calling = async { hear(&mut self.greet(address, role).await?).await };
        says(server.refusing(calling).await, words);
    }
}

fn settings(dir: &TempDir) -> Settings {
    Settings {
        dir: Some(dir.path().join("trust")),
        policy_file: Some(dir.path().join(POLICY_FILE)),
        local_tls: true,
    }
}

/// An authority, the gateway `client` and the metadata server `server`.
async fn cluster() -> (Authority, Node, Node) {
    let (authority, client, server) =
        (Authority::generate().unwrap(), Node::new().await, Node::new().await);
    client.join(&authority, &host("client", 1, Role::Gateway));
    server.join(&authority, &host("server", 1, Role::Mds));
    (authority, client, server)
}
