//! TCP proxies between processes under test. They can delay data, like a message that is stuck in
//! the network, or cut all connections, like a failed network.
//!
//! Called by tests through [`crate::cluster`]. Must not know: what the bytes mean. A test names a
//! sequence of bytes. The first connection on which they are sent is held from there on, in that
//! direction only, until the test releases it. Other connections are not affected, so a sender that
//! tries again over another one succeeds. Proxies that are cut close all connections and accept no
//! new ones.

use crate::wait_until;
use spline_types::lock::Mutex;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, PoisonError, Weak};
use std::time::Duration;

/// Bytes that are forwarded at once.
const PIECE_BYTES: usize = 64 << 10;

/// Controls the proxies: they hold at most one connection, or are all cut.
#[derive(Debug, Default)]
pub struct Hold {
    state: Mutex<State>,
    changed: Condvar,
    open: Mutex<Connections>,
}

/// The open connections.
#[derive(Debug, Default)]
struct Connections {
    is_cut: bool,
    clients: Vec<Weak<TcpStream>>,
}

#[derive(Debug, Default, PartialEq, Eq)]
enum State {
    /// All data is forwarded.
    #[default]
    Idle,
    /// The first connection on which these bytes are sent will be held.
    Armed(Vec<u8>),
    /// One connection is held.
    Held,
}

impl Hold {
    /// Holds the first connection on which `bytes` are sent to a server from now on. The bytes
    /// themselves are held too.
    pub fn arm(&self, bytes: &[u8]) {
        *self.state.lock() = State::Armed(bytes.to_vec());
    }

    /// Waits until a connection is held.
    ///
    /// # Errors
    /// If none is held within `limit`.
    pub fn wait_until_held(&self, limit: Duration) -> anyhow::Result<()> {
        wait_until("the bytes to be held back", limit, || {
            Ok((*self.state.lock() == State::Held).then_some(()))
        })
    }

    /// Forwards the data that was held.
    pub fn release(&self) {
        *self.state.lock() = State::Idle;
        self.changed.notify_all();
    }

    /// Closes every connection, and accepts no new one until [`Hold::repair`].
    pub fn cut(&self) {
        let mut open = self.open.lock();
        open.is_cut = true;
        for client in open.clients.drain(..).filter_map(|client| client.upgrade()) {
            // It may have ended already.
            let _ = client.shutdown(Shutdown::Both);
        }
    }

    /// Accepts connections again.
    pub fn repair(&self) {
        self.open.lock().is_cut = false;
    }

    /// Whether a new connection may pass.
    fn admit(&self, client: &Arc<TcpStream>) -> bool {
        let mut open = self.open.lock();
        open.clients.retain(|client| client.strong_count() > 0);
        open.clients.push(Arc::downgrade(client));
        !open.is_cut
    }

    /// Called before data is forwarded. Returns when that is allowed.
    fn pass(&self, recent: &[u8]) {
        let mut state = self.state.lock();
        match &*state {
            State::Armed(bytes) if contains(recent, bytes) => *state = State::Held,
            _ => return,
        }
        self.changed.notify_all();
        while *state == State::Held {
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn tail_bytes(&self) -> usize {
        match &*self.state.lock() {
            State::Armed(bytes) => bytes.len(),
            State::Idle | State::Held => 0,
        }
    }
}

fn contains(whole: &[u8], part: &[u8]) -> bool {
    !part.is_empty() && whole.windows(part.len()).any(|window| window == part)
}

/// Starts a proxy on `listener` that connects to `target`. It runs until the test process ends.
///
/// # Errors
/// If no thread can be started.
pub(crate) fn start(
    listener: TcpListener,
    target: SocketAddr,
    hold: Arc<Hold>,
) -> std::io::Result<()> {
    let accept = move || {
        for client in listener.incoming().flatten() {
            // If the server refuses the connection, so does the proxy.
            let Ok(server) = TcpStream::connect(target) else { continue };
            let (client, server) = (Arc::new(client), Arc::new(server));
            if !hold.admit(&client) {
                continue;
            }
            let (hold, ends) = (Arc::clone(&hold), (Arc::clone(&client), Arc::clone(&server)));
            std::thread::spawn(move || pump(&ends.0, &ends.1, Some(&hold)));
            std::thread::spawn(move || pump(&server, &client, None));
        }
    };
    std::thread::Builder::new().name("proxy".into()).spawn(accept).map(drop)
}

/// Forwards data in one direction until one side closes the connection, and closes both then.
fn pump(mut from: &TcpStream, mut to: &TcpStream, hold: Option<&Hold>) {
    let _ = (from.set_nodelay(true), to.set_nodelay(true));
    let mut piece = vec![0; PIECE_BYTES];
    // The last forwarded bytes, because the sequence may arrive in two pieces.
    let mut recent = Vec::new();
    while let Ok(count @ 1..) = from.read(&mut piece) {
        if let Some(hold) = hold {
            recent.extend_from_slice(&piece[..count]);
            hold.pass(&recent);
            let keep = hold.tail_bytes().min(recent.len());
            recent.drain(..recent.len() - keep);
        }
        if to.write_all(&piece[..count]).is_err() {
            break;
        }
    }
    let _ = (to.shutdown(Shutdown::Write), from.shutdown(Shutdown::Read));
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(20);

    #[test]
    fn only_the_connection_with_the_named_bytes_is_held() {
        let server = TcpListener::bind("127.0.0.1:0").expect("binds");
        let (proxy, hold) =
            (TcpListener::bind("127.0.0.1:0").expect("binds"), Arc::new(Hold::default()));
        let at = proxy.local_addr().expect("bound");
        start(proxy, server.local_addr().expect("bound"), Arc::clone(&hold)).expect("starts");

        let connect = || {
            let client = TcpStream::connect(at).expect("connects");
            let (server, _) = server.accept().expect("accepts");
            (client, server)
        };
        let ((mut first, mut at_first), (mut second, mut at_second)) = (connect(), connect());

        hold.arm(b"needle");
        first.write_all(b"hay need").expect("sends");
        let mut got = [0; 8];
        at_first.read_exact(&mut got).expect("flows");
        first.write_all(b"le late").expect("sends");
        hold.wait_until_held(LIMIT).expect("is held");

        // The sender gives up, but its data is still held.
        drop(first);
        second.write_all(b"needle").expect("sends");
        let mut got = [0; 6];
        at_second.read_exact(&mut got).expect("flows");

        hold.release();
        let mut rest = Vec::new();
        at_first.read_to_end(&mut rest).expect("arrives after all");
        assert_eq!(rest, b"le late");
    }

    #[test]
    fn nothing_passes_while_it_is_cut() {
        let server = TcpListener::bind("127.0.0.1:0").expect("binds");
        let (proxy, hold) =
            (TcpListener::bind("127.0.0.1:0").expect("binds"), Arc::new(Hold::default()));
        let at = proxy.local_addr().expect("bound");
        start(proxy, server.local_addr().expect("bound"), Arc::clone(&hold)).expect("starts");
        let flows = || {
            let mut client = TcpStream::connect(at).expect("connects");
            let (mut accepted, _) = server.accept().expect("accepts");
            // Fails if the proxy has closed it.
            let sent = client.write_all(b"x").and_then(|()| accepted.read_exact(&mut [0]));
            (client, sent.is_ok())
        };
        let (mut before, flowed) = flows();
        assert!(flowed);
        hold.cut();
        assert!(matches!(before.read(&mut [0]), Ok(0) | Err(_)), "is ended");
        assert!(!flows().1, "no new one");
        hold.repair();
        assert!(flows().1);
    }
}
