//! Calls: sends requests over one connection and matches the replies to them. The connection is opened by the first call, and again after a
//! fault. Called by the cluster client and raft's network. Must never know the content of a request.
//!
//! [`CallError`] tells the caller what it may conclude from a failed call. Only `NotSent` proves that the request was not carried out;
//! `no_late_duplicate` relies on this.
//!
//! `bounded`: at most [`CALLS_MAX`] calls are unanswered, and each ends by its deadline. After a failed connect, the next attempt waits for
//! [`RECONNECT_PAUSE_MIN`] to [`RECONNECT_PAUSE_MAX`].

use crate::connection::{self, FrameReceiver, FrameSender};
use crate::error::WireError;
use crate::frame::{Frame, Kind};
use crate::greeting::Greeting;
use bytes::Bytes;
use spline_trust::Role;
use spline_types::Level;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout_at};

/// Most unanswered calls on one connection. A volume has at most 1024 requests in flight, and a host has a few dozen volumes.
pub const CALLS_MAX: usize = 65_536;
/// Longest wait for a connection, whatever the deadline of the call. A healthy peer answers sooner.
pub const CONNECT_LIMIT: Duration = Duration::from_secs(1);
/// Pause after the first failed connect. It doubles with each further failure.
pub const RECONNECT_PAUSE_MIN: Duration = Duration::from_millis(20);
/// Longest pause between two attempts to connect, so that a peer that returns is noticed within a second.
pub const RECONNECT_PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long to wait for the answer to a ping, which is sent after a call went unanswered. Then the connection is closed: the peer may have
/// vanished without closing it.
pub const PING_LIMIT: Duration = Duration::from_secs(1);

/// Why a call has no reply, and whether the request may have been carried out.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum CallError {
    /// The request certainly never reached the peer.
    #[error("not sent: {0}")]
    NotSent(Arc<str>),
    /// The connection ended first. The request may have been carried out, or may still be.
    #[error("connection lost before the reply: {0}")]
    Lost(Arc<str>),
    /// No reply in time. The request may have been carried out, or may still be.
    #[error("no reply in time")]
    Deadline,
}

/// Calls one peer. Clones share the connection, which is closed with the last clone.
#[derive(Clone, Debug)]
pub struct Caller(Arc<Peer>);

#[derive(Debug)]
struct Peer {
    addr: SocketAddr,
    role: Role,
    greeting: Greeting,
    state: Mutex<State>,
    /// Held while connecting, so that one call connects and the others wait for that.
    connecting: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
enum State {
    Idle,
    Up(Arc<Link>),
    /// The last connect failed.
    Down {
        why: Arc<str>,
        pause: Duration,
        retry_at: Instant,
    },
}

/// One connection. Dropping it ends the reader task.
#[derive(Debug)]
struct Link {
    sender: FrameSender,
    next_request: AtomicU64,
    pinging: AtomicBool,
    shared: Arc<Shared>,
}

/// State that the reader task of a link shares with callers.
#[derive(Debug, Default)]
struct Shared {
    pending: Mutex<Pending>,
    /// Frames received.
    received: AtomicU64,
    /// Tells the reader to stop.
    stop: Notify,
}

#[derive(Debug, Default)]
struct Pending {
    calls: HashMap<u64, oneshot::Sender<Result<Frame, CallError>>>,
    /// Why the connection ended.
    ended: Option<Arc<str>>,
}

impl Caller {
    /// Calls the chunkserver at `addr`, if it is the one that `greeting` names. Connects at the first call.
    pub fn new(addr: SocketAddr, greeting: Greeting) -> Self {
        Self::to(Role::Chunkserver, addr, greeting)
    }

    /// Like [`Caller::new`], for a server that has `role`.
    pub fn to(role: Role, addr: SocketAddr, greeting: Greeting) -> Self {
        let (state, connecting) = (Mutex::new(State::Idle), tokio::sync::Mutex::default());
        Self(Arc::new(Peer { addr, role, greeting, state, connecting }))
    }

    /// The peer's address.
    pub fn addr(&self) -> SocketAddr {
        self.0.addr
    }

    /// Whether there is a connection.
    pub fn is_up(&self) -> bool {
        self.0.current().is_some()
    }

    /// Whether no attempt to connect has ended yet.
    pub fn is_new(&self) -> bool {
        matches!(*self.0.state(), State::Idle)
    }

    /// Connects now, if there is no connection, so that the next call need not wait. That call also reports a failure.
    pub async fn connect(&self, deadline: Instant) {
        if self.0.current().is_none() {
            // The peer's state remembers the error.
            let _ = self.0.connected(deadline).await;
        }
    }

    /// Sends a request and waits for the reply until `deadline`. A call that is dropped may have been carried out, as after `Deadline`.
    /// `meta` encodes for the newest level that both sides know.
    ///
    /// # Errors
    /// [`CallError`]. Only `NotSent` proves that the request was not carried out.
    pub async fn call(
        &self,
        kind: Kind,
        meta: impl FnOnce(Level) -> Bytes,
        payload: Vec<Bytes>,
        deadline: Instant,
    ) -> Result<Frame, CallError> {
        let link = match self.0.current() {
            Some(link) => link,
            // Boxed, so that the state of every call stays small.
            None => Box::pin(self.0.connected(deadline)).await?,
        };
        let (mut call, reply) = link.register()?;
        let received = link.shared.received.load(Ordering::Relaxed);
        let frame = Frame { kind, request: call.request, meta: meta(link.sender.level()), payload };
        match timeout_at(deadline, link.sender.send(frame)).await {
            Ok(Ok(())) => {}
            Ok(Err(closed)) => return Err(CallError::NotSent(closed.to_string().into())),
            Err(_) => return Err(CallError::NotSent("send queue is full".into())),
        }
        let answer = timeout_at(deadline, reply).await;
        call.answered = answer.is_ok();
        match answer {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(CallError::Lost("reader ended".into())),
            Err(_) => {
                if link.shared.received.load(Ordering::Relaxed) == received {
                    link.check_alive();
                }
                Err(CallError::Deadline)
            }
        }
    }
}

impl Peer {
    fn state(&self) -> MutexGuard<'_, State> {
        // The lock only protects assignments, which can not panic.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The link, if there is a live one.
    fn current(&self) -> Option<Arc<Link>> {
        match &*self.state() {
            State::Up(link) if link.is_live() => Some(link.clone()),
            _ => None,
        }
    }

    async fn connected(&self, deadline: Instant) -> Result<Arc<Link>, CallError> {
        let not_sent = |why: &str| CallError::NotSent(why.into());
        let lock = timeout_at(deadline, self.connecting.lock()).await;
        let _connecting = lock.map_err(|_| not_sent("no connection in time"))?;
        if let Some(link) = self.current() {
            return Ok(link);
        }
        let now = Instant::now();
        let pause = match &*self.state() {
            State::Down { why, retry_at, .. } if now < *retry_at => {
                return Err(CallError::NotSent(why.clone()));
            }
            State::Down { pause, .. } => (*pause * 2).min(RECONNECT_PAUSE_MAX),
            State::Idle | State::Up(_) => RECONNECT_PAUSE_MIN,
        };
        let limit = deadline.saturating_duration_since(now).min(CONNECT_LIMIT);
        match connection::connect(self.addr, self.role, &self.greeting, limit).await {
            Ok((sender, receiver)) => {
                let link = Arc::new(Link::start(self.addr, sender, receiver));
                *self.state() = State::Up(link.clone());
                Ok(link)
            }
            Err(error) => {
                let why: Arc<str> = error.to_string().into();
                let mut state = self.state();
                let is_known = matches!(&*state, State::Down { why: before, .. } if *before == why);
                match error {
                    // A disk or an address was changed: an operator must act.
                    WireError::Refused { .. } if !is_known => {
                        tracing::warn!(peer = %self.addr, %error, "peer refuses the connection");
                    }
                    WireError::Impostor { .. } if !is_known => {
                        tracing::warn!(peer = %self.addr, %error, "can not connect")
                    }
                    WireError::Io(error)
                        if !is_known && error.kind() == std::io::ErrorKind::PermissionDenied =>
                    {
                        tracing::warn!(peer = %self.addr, %error, "can not connect");
                    }
                    _ => tracing::debug!(peer = %self.addr, %error, "can not connect"),
                }
                *state = State::Down { why: why.clone(), pause, retry_at: Instant::now() + pause };
                Err(CallError::NotSent(why))
            }
        }
    }
}

impl Link {
    fn start(addr: SocketAddr, sender: FrameSender, receiver: FrameReceiver) -> Self {
        let shared = Arc::new(Shared::default());
        tokio::spawn(read_replies(addr, receiver, shared.clone()));
        Self { sender, next_request: AtomicU64::new(1), pinging: AtomicBool::new(false), shared }
    }

    fn is_live(&self) -> bool {
        !self.sender.is_closed() && self.shared.pending().ended.is_none()
    }

    fn register(self: &Arc<Self>) -> Result<(Call, oneshot::Receiver<Result<Frame, CallError>>), CallError> {
        let request = self.next_request.fetch_add(1, Ordering::Relaxed);
        let (reply, receiver) = oneshot::channel();
        let mut pending = self.shared.pending();
        if let Some(why) = &pending.ended {
            return Err(CallError::NotSent(why.clone()));
        }
        if pending.calls.len() >= CALLS_MAX {
            return Err(CallError::NotSent("too many unanswered calls".into()));
        }
        pending.calls.insert(request, reply);
        drop(pending);
        Ok((Call { link: self.clone(), request, answered: false }, receiver))
    }

    /// Pings the peer; ends the connection if nothing at all is received for [`PING_LIMIT`].
    fn check_alive(self: &Arc<Self>) {
        if self.pinging.swap(true, Ordering::Relaxed) {
            return;
        }
        let link = self.clone();
        tokio::spawn(async move {
            let before = link.shared.received.load(Ordering::Relaxed);
            let ping = Frame { kind: Kind::Ping, request: 0, meta: Bytes::new(), payload: Vec::new() };
            // A ping that can not be sent proves as much as one without an answer.
            let _ = link.sender.try_send(ping);
            tokio::time::sleep(PING_LIMIT).await;
            if link.shared.received.load(Ordering::Relaxed) == before {
                link.shared.end("peer does not answer, not even to a ping");
            }
            link.pinging.store(false, Ordering::Relaxed);
        });
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.shared.stop.notify_one();
    }
}

/// An unanswered call. Dropping it removes it from the pending calls.
struct Call {
    link: Arc<Link>,
    request: u64,
    answered: bool,
}

impl Drop for Call {
    fn drop(&mut self) {
        if !self.answered {
            self.link.shared.pending().calls.remove(&self.request);
        }
    }
}

impl Shared {
    fn pending(&self) -> MutexGuard<'_, Pending> {
        // The lock only protects operations on the map, which can not panic.
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails every pending call and all later ones.
    fn end(&self, why: &str) {
        let why: Arc<str> = why.into();
        let calls = {
            let mut pending = self.pending();
            pending.ended.get_or_insert_with(|| why.clone());
            std::mem::take(&mut pending.calls)
        };
        for reply in calls.into_values() {
            // The caller may be gone.
            let _ = reply.send(Err(CallError::Lost(why.clone())));
        }
        self.stop.notify_one();
    }
}

async fn read_replies(addr: SocketAddr, mut receiver: FrameReceiver, shared: Arc<Shared>) {
    let why = loop {
        let next = tokio::select! {
            biased;
            next = receiver.next() => next,
            () = shared.stop.notified() => break "closed".to_owned(),
        };
        shared.received.fetch_add(1, Ordering::Relaxed);
        match next {
            Ok(Some(frame)) => {
                let call = shared.pending().calls.remove(&frame.request);
                if let Some(reply) = call {
                    // The caller may be gone.
                    let _ = reply.send(Ok(frame));
                }
            }
            Ok(None) => break "peer closed the connection".to_owned(),
            // The reader is still at a frame boundary, so only this call fails.
            Err(error @ WireError::Payload { request, .. }) => {
                let call = shared.pending().calls.remove(&request);
                if let Some(reply) = call {
                    let _ = reply.send(Err(CallError::Lost(error.to_string().into())));
                }
            }
            Err(error) => break error.to_string(),
        }
    };
    tracing::debug!(peer = %addr, %why, "connection ended");
    shared.end(&why);
}

#[cfg(test)]
mod tests;
