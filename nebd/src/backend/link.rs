//! The link to the gateway: connects, says hello, decides what a lost link means, and reconnects
//! for ever.
//!
//! Used by the event loop and by vhost workers; each has its own link. Requests of NBD clients
//! travel over it through [`stream::ring_transport`](crate::frontend::stream::ring_transport),
//! those of guests through [`vhost::ring_transport`](crate::frontend::vhost::ring_transport). If
//! the gateway has lent the volume's file, the link carries no requests ([`lent_file`]). Must not
//! know: NBD, virtio, requests.
//!
//! `replay_before_new`: when a link is lost, its owner makes the in-flight table send all
//! unanswered requests again, oldest first, before new ones.

pub(crate) mod frames;
pub(crate) mod lent_file;
#[cfg(test)]
mod tests;

use crate::backend::inflight::Limits;
use crate::backend::session_record::SessionRecord;
use crate::sandbox::porter::{self, Answer};
use crate::sys::poller::Poller;
use crate::sys::socket;
use rustix::event::epoll::EventFlags;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use spline_export::record::KnownSession;
use spline_link::ring::NebdRing;
use spline_link::{
    Accepted, FEATURE_CHANGES, FEATURE_FIRST_LINK, FEATURE_HOLDS, FEATURE_LEND, FEATURE_RING,
    FEATURE_WAITS, Header, Hello, LinkError, Loan, LoanProof, Message, Mode, Refusal, Refused,
    Welcome, fd_passing,
};
use spline_types::{Epoch, OnUnavailable, RequestId};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use thiserror::Error;

/// First wait after a failed attempt.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
/// How long a gateway usually takes to restart. Until then the wait between attempts does not grow,
/// because an attempt costs only a few system calls.
const RESTART_TIME: Duration = Duration::from_secs(2);
/// A link lost sooner than this after its welcome, and without an answer, counts as a failed
/// attempt. Otherwise a gateway that accepts links but cannot serve them would be asked without
/// pause.
const SETTLED: Duration = Duration::from_secs(1);
/// Longest wait between attempts. A guest should not wait much longer than the gateway takes to
/// start.
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// Longest wait for a welcome. When a link resumes, the gateway first finishes the old link's
/// requests and may have to ask for the lease.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest wait for a gateway to close the link after it has announced that it leaves. Its own
/// drain limit is 2 s.
const LEAVING_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes of one read while a welcome is awaited: more than the largest welcome.
const GREETING_BYTES: usize = 4096;
/// Longest wait for the gateway to give the volume back. If it takes longer, the gateway still
/// gives it back, or its lease runs out.
const PARTING_LIMIT: Duration = Duration::from_secs(5);

/// Why a link ended.
#[derive(Debug, Error)]
pub enum LinkDown {
    /// Nobody listens, or the socket failed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The gateway closed it.
    #[error("closed by the gateway")]
    Closed,
    /// The gateway broke the link's protocol.
    #[error("gateway broke the link's protocol: {0}")]
    Contract(#[from] LinkError),
    /// The gateway answered a request that it had not been sent, or gave an answer that does not
    /// fit the request.
    #[error("gateway gave a wrong answer: request={0}")]
    WrongAnswer(RequestId),
    /// The gateway sent no welcome, or did not close the link after it announced that it leaves.
    #[error("gateway did not answer in time")]
    Timeout,
    /// The gateway refused the hello.
    #[error("gateway refuses the volume: {}", .0.text)]
    Refused(Refused),
    /// The gateway accepted no ring and lent no file, so requests have no way.
    #[error(
        "gateway did not accept the shared memory for requests, it may have no descriptors left"
    )]
    NoRing,
    /// A newer session holds the volume.
    #[error("a newer session holds the volume")]
    Lost,
    /// The gateway has its file back, as it asked.
    #[error("the gateway asked for the volume's file back")]
    Recalled,
    /// nebd has ended the link, because only the next one proves that these requests have ended.
    #[error("the front-end has gone while the gateway executed requests of a lent queue")]
    Abandoned,
}

/// What the link's owner does after a link ended.
#[derive(Debug, PartialEq, Eq)]
pub enum Next {
    /// Nothing: the link reconnects by itself.
    Retry,
    /// End nebd with this message: the volume is not available.
    GiveUp(String),
    /// Fail all unanswered requests as fenced: another gateway has taken the volume.
    Fenced,
}

#[derive(Debug)]
enum State {
    Down {
        retry_at: Instant,
    },
    Greeting {
        socket: OwnedFd,
        deadline: Instant,
        ring: Option<Box<NebdRing>>,
        porter_call: Option<PorterCall>,
    },
    Up {
        socket: OwnedFd,
        since: Instant,
        leaving: Option<Instant>,
    },
    Ended,
}

/// A hello that the porter says. Until it has answered, the link's socket leads to the porter.
#[derive(Debug)]
struct PorterCall {
    answer: Answer,
    /// Where the socket that leads to the gateway is to be watched.
    poller: Poller,
    token: u64,
}

/// The error for a frame that a gateway must not send on this kind of link.
pub fn not_ours(message: &Message) -> LinkDown {
    let kind = Header::bare(message.clone()).encode()[4];
    LinkError::Unknown { field: "kind", value: kind.into() }.into()
}

/// Waits until the other side has closed `socket`. Ignores what it sends before.
fn wait_for_end(socket: &OwnedFd) -> io::Result<()> {
    let deadline = Instant::now() + PARTING_LIMIT;
    loop {
        // poll() always reports a closed socket, also when no events are asked for.
        let mut wanted = [PollFd::new(socket, PollFlags::empty())];
        let left = deadline.saturating_duration_since(Instant::now());
        match poll(&mut wanted, Some(&Timespec::try_from(left).map_err(io::Error::other)?)) {
            Ok(0) => return Err(io::ErrorKind::TimedOut.into()),
            Ok(_) => return Ok(()),
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// The link. Owned by one thread.
#[derive(Debug)]
pub struct Link {
    path: PathBuf,
    hello: Hello,
    state: State,
    /// The incomplete welcome; afterwards the bytes that followed it.
    greeting: Vec<u8>,
    window: Limits,
    on_unavailable: OnUnavailable,
    /// A gateway has served the volume at some time.
    served: bool,
    backoff: Duration,
    /// Whether the link that is about to end has carried an answer.
    has_served: bool,
    down_since: Instant,
    /// The ring of a link that has just come up, until the owner takes it.
    ring: Option<Box<NebdRing>>,
    /// Descriptors that came with the welcome.
    came: Vec<OwnedFd>,
    /// The file that the gateway has lent, until the owner takes it.
    loan: Option<Loan>,
    /// Set while this thread has the volume's file: what each new gateway is shown. A gateway can
    /// then end the service of the volume only by recalling the file.
    shown: Option<LoanProof>,
    /// The last logged reason for a failed attempt. Each reason is logged once.
    logged_reason: Option<String>,
    is_silent: bool,
    lends_queues: bool,
    /// `None` for NVMe, where the portal tells each nebd its volume.
    record: Option<Arc<SessionRecord>>,
    /// A link that waited was replaced without a pause. That is done once, so that a faulty gateway
    /// is not asked all the time.
    hurried: bool,
}

impl Link {
    /// A link that connects to the socket at `path` on its first tick.
    pub fn new(path: PathBuf, hello: Hello, now: Instant) -> Self {
        Self {
            path,
            state: State::Down { retry_at: now },
            greeting: Vec::new(),
            window: Limits { requests: 1, bytes: 0 },
            on_unavailable: OnUnavailable::Wait,
            // A known identity was learned over another link, from a gateway that served the
            // volume.
            served: hello.identity.is_some(),
            backoff: BACKOFF_MIN,
            has_served: false,
            down_since: now,
            ring: None,
            came: Vec::new(),
            loan: None,
            shown: None,
            logged_reason: None,
            is_silent: false,
            lends_queues: false,
            record: None,
            hurried: false,
            hello,
        }
    }

    /// Makes this one of the links of the export that has this record.
    #[must_use]
    pub fn sharing(self, record: Arc<SessionRecord>) -> Self {
        Self { record: Some(record), ..self }
    }

    /// Leaves it to the owner to log failures, because its clients have other paths.
    #[must_use]
    pub fn silent(self) -> Self {
        Self { is_silent: true, ..self }
    }

    /// Tells each gateway that the owner lends virtqueues.
    #[must_use]
    pub fn lending_queues(self) -> Self {
        Self { lends_queues: true, ..self }
    }

    /// Makes the gateway close the link, and waits for that.
    ///
    /// # Errors
    /// `TimedOut` if it does not.
    pub fn await_close(&self) -> io::Result<()> {
        let State::Up { socket, .. } = &self.state else { return Ok(()) };
        // This fails only if the gateway has closed the link.
        let _ = rustix::net::shutdown(socket, rustix::net::Shutdown::Write);
        wait_for_end(socket)
    }

    /// Whether the link carries requests.
    pub fn is_up(&self) -> bool {
        matches!(self.state, State::Up { .. })
    }

    /// Whether the welcome is awaited.
    pub fn is_greeting(&self) -> bool {
        matches!(self.state, State::Greeting { .. })
    }

    /// The socket, while the link carries requests.
    pub fn socket(&self) -> Option<BorrowedFd<'_>> {
        match &self.state {
            State::Up { socket, .. } => Some(socket.as_fd()),
            _ => None,
        }
    }

    /// The limit for requests on the link. `None` while there is no link or the gateway is leaving.
    pub fn window(&self) -> Option<Limits> {
        matches!(self.state, State::Up { leaving: None, .. }).then_some(self.window)
    }

    /// Whether the config asks for read-only access.
    pub fn is_read_only(&self) -> bool {
        self.hello.read_only
    }

    /// When [`tick`](Self::tick) has something to do.
    pub fn deadline(&self) -> Option<Instant> {
        match &self.state {
            State::Down { retry_at } => Some(*retry_at),
            State::Greeting { deadline, .. } => Some(*deadline),
            State::Up { leaving, .. } => *leaving,
            State::Ended => None,
        }
    }

    /// The session of the last welcome, and its volume. `None` before the first.
    pub fn known(&self) -> Option<KnownSession> {
        match (self.hello.mode, self.hello.identity) {
            (Mode::Resume { epoch }, Some(identity)) => {
                Some(KnownSession { epoch: epoch.get(), identity: identity.parts() })
            }
            _ => None,
        }
    }

    /// What happens to requests while the volume can not be served.
    pub fn on_unavailable(&self) -> OnUnavailable {
        self.on_unavailable
    }

    /// Since when requests have been waiting, and how long they may wait. `None` while the link is
    /// up, or if they may wait for ever.
    pub fn patience(&self) -> Option<(Instant, Duration)> {
        match (&self.state, self.on_unavailable) {
            (State::Down { .. } | State::Greeting { .. }, OnUnavailable::FailAfter(limit))
                if self.shown.is_none() =>
            {
                Some((self.down_since, limit))
            }
            _ => None,
        }
    }

    /// Acts on deadlines: connects again, or gives up on a silent gateway. `has_changes` tells
    /// whether a client waits for a change.
    ///
    /// # Errors
    /// The link ended; the caller calls [`fail`](Self::fail).
    pub fn tick(
        &mut self,
        now: Instant,
        poller: &Poller,
        token: u64,
        has_changes: impl FnOnce() -> bool,
    ) -> Result<(), LinkDown> {
        match self.deadline() {
            Some(deadline) if deadline <= now => {}
            _ => return Ok(()),
        }
        if !matches!(self.state, State::Down { .. }) {
            return Err(LinkDown::Timeout);
        }

        if let Some(record) = &self.record {
            record.update(&mut self.hello);
            // A thread with the volume's file must connect, so that the gateway can recall it.
            if record.is_lost() && self.shown.is_none() {
                return Err(LinkDown::Lost);
            }
            self.hello.features &= !FEATURE_CHANGES;
            if self.hello.features & FEATURE_WAITS != 0 && has_changes() {
                self.hello.features |= FEATURE_CHANGES;
            }
        }

        let (socket, ring, porter_call) = match porter::current() {
            Some(porter) => {
                let porter_call =
                    PorterCall { answer: Answer::default(), poller: poller.clone(), token };
                let said = self.say_hello(|hello, fds| porter.link(hello, fds));
                let (socket, ring) = said.map_err(|error| self.without_porter(error))?;
                (socket, ring, Some(porter_call))
            }
            None => {
                let socket = socket::unix()?;
                socket::connect(&socket, &self.path)?;
                // The hello fits the socket's empty buffer.
                let (_, ring) = self.say_hello(|hello, fds| {
                    fd_passing::send(socket.as_fd(), &hello.encode(), fds)
                })?;
                (socket, ring, None)
            }
        };

        poller.add(socket.as_fd(), token, EventFlags::IN)?;
        self.greeting.clear();
        self.state = State::Greeting { socket, deadline: now + WELCOME_TIMEOUT, ring, porter_call };
        Ok(())
    }

    /// Sends the hello. A new ring goes with it, unless this thread has the volume's file.
    fn say_hello<T>(
        &self,
        send: impl FnOnce(&Hello, &[BorrowedFd<'_>]) -> io::Result<T>,
    ) -> io::Result<(T, Option<Box<NebdRing>>)> {
        if let Some(shown) = &self.shown {
            let features = self.hello.features & !FEATURE_RING | FEATURE_HOLDS;
            return Ok((send(&Hello { features, ..self.hello.clone() }, &shown.fds())?, None));
        }
        let (ring, fds) = NebdRing::create().map_err(io::Error::other)?;
        if self.lends_queues {
            ring.offer_queues();
        }
        let fds = [fds.memory.as_fd(), fds.to_gateway.as_fd(), fds.to_nebd.as_fd()];
        Ok((send(&self.hello, &fds)?, Some(Box::new(ring))))
    }

    /// Handles an ask that did not reach the porter. If porter and standby were killed together,
    /// requests would wait for ever. Then this process ends as if it had been killed with them, and
    /// the next nebd executes the requests.
    fn without_porter(&self, error: io::Error) -> io::Error {
        if error.kind() != io::ErrorKind::BrokenPipe {
            return error;
        }
        let why =
            "nebd's porter and its standby were killed, so only a new nebd can reach the gateway";
        if self.shown.is_none() {
            tracing::error!(volume = %self.hello.volume, "{why}; this one ends");
            std::process::exit(1);
        }
        io::Error::other(why)
    }

    /// Reads from the gateway or the porter. Returns whether no more will come.
    fn hear(&mut self) -> io::Result<bool> {
        let State::Greeting { socket, porter_call, .. } = &mut self.state else { return Ok(false) };
        if let Some(porter_call) = porter_call {
            let Some(Answer { bytes, mut fds }) = porter_call.answer.read(socket.as_fd())? else {
                return Ok(false);
            };
            if let Ok(Some((Welcome::Accepted(_), _))) = Welcome::decode(&bytes) {
                // The kernel drops the last descriptors if this process has reached its limit.
                let is_socket = |fd: &OwnedFd| rustix::net::sockopt::socket_type(fd).is_ok();
                *socket = fds.pop().filter(is_socket).ok_or(Errno::MFILE)?;
                porter_call.poller.add(socket.as_fd(), porter_call.token, EventFlags::IN)?;
            }
            (self.greeting, self.came) = (bytes, fds);
            return Ok(true);
        }

        let mut buffer = [0; GREETING_BYTES];
        match fd_passing::receive(socket.as_fd(), &mut buffer, &mut self.came) {
            Ok(count) => {
                self.greeting.extend_from_slice(&buffer[..count]);
                Ok(count == 0)
            }
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                ) =>
            {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Reads the welcome. Returns it once it is complete, if the gateway accepts. The bytes that
    /// followed it are [`left_over`](Self::left_over).
    ///
    /// # Errors
    /// The link ended; the caller calls [`fail`](Self::fail).
    pub fn greet(&mut self, now: Instant) -> Result<Option<Accepted>, LinkDown> {
        if !self.is_greeting() {
            return Ok(None);
        }
        let ended = self.hear()?;
        let Some((welcome, used)) = Welcome::decode(&self.greeting)? else {
            return if ended { Err(LinkDown::Closed) } else { Ok(None) };
        };
        self.greeting.drain(..used);
        let accepted = match welcome {
            Welcome::Accepted(accepted) => accepted,
            Welcome::Refused(refused) => return Err(LinkDown::Refused(refused)),
        };
        if self.hello.identity.is_some_and(|known| known != accepted.identity) {
            // The porter of a restarted nebd opens a snapshot by its name.
            if !self.served && self.hello.volume.snapshot().is_some() {
                let text = format!("another snapshot has this name: name={}", self.hello.volume);
                return Err(LinkDown::Refused(Refused { refusal: Refusal::Replaced, text }));
            }
            return Err(LinkError::Mismatch {
                field: "identity",
                value: accepted.identity.parts().1,
            }
            .into());
        }
        if let Some(record) = &self.record {
            record.welcomed(&accepted)?;
        }
        self.accept(&accepted, now)?;
        Ok(Some(accepted))
    }

    /// The ring of a link that has just come up; `None` if the gateway has lent the file. Must be
    /// taken once.
    pub fn take_ring(&mut self) -> Option<Box<NebdRing>> {
        self.ring.take()
    }

    /// The volume's file, if the gateway has just lent it. Must be taken once.
    pub fn take_loan(&mut self) -> Option<Loan> {
        self.loan.take()
    }

    /// Records that this thread has the volume's file, or with `None` that it no longer has it.
    pub fn hold(&mut self, shown: Option<LoanProof>) {
        self.shown = shown;
    }

    /// The link continues with a session of this epoch, maybe in another gateway process.
    pub fn renewed(&mut self, epoch: Epoch) {
        self.hello.mode = Mode::Resume { epoch };
        if let Some(record) = &self.record {
            record.renewed(epoch);
        }
        tracing::info!(%epoch, "the link has a new session");
    }

    /// The bytes that followed the welcome. Must be taken once.
    pub fn left_over(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.greeting)
    }

    fn accept(&mut self, accepted: &Accepted, now: Instant) -> Result<(), LinkDown> {
        let with_ring = accepted.features & FEATURE_RING != 0;
        let came = std::mem::take(&mut self.came);
        if accepted.features & FEATURE_LEND != 0 && self.shown.is_none() {
            let count = came.len() as u64;
            // The kernel drops received descriptors if this process has reached its limit.
            let missing = LinkError::Mismatch { field: "lent_descriptors", value: count };
            self.loan = Some(Loan::of(came).ok_or(missing)?);
        }
        if !with_ring && self.loan.is_none() && self.shown.is_none() {
            return Err(LinkDown::NoRing);
        }

        let state = std::mem::replace(&mut self.state, State::Down { retry_at: now });
        if let State::Greeting { socket, ring, .. } = state {
            self.ring = ring.filter(|_| with_ring);
            if with_ring && self.ring.is_none() {
                return Err(
                    LinkError::Mismatch { field: "features", value: accepted.features }.into()
                );
            }
            self.state = State::Up { socket, since: now, leaving: None };
        }

        self.window =
            Limits { requests: accepted.requests_max as usize, bytes: accepted.bytes_max };
        self.on_unavailable = accepted.on_unavailable;
        (self.hello.mode, self.hello.identity) =
            (Mode::Resume { epoch: accepted.epoch }, Some(accepted.identity));
        if accepted.features & FEATURE_WAITS == 0 {
            self.hello.features &= !FEATURE_WAITS;
        }
        self.hello.features &= !FEATURE_FIRST_LINK;
        self.served = true;
        self.logged_reason = None;

        tracing::info!(
            epoch = %accepted.epoch,
            size = accepted.geometry.size,
            ring = with_ring,
            lent = self.loan.is_some(),
            "link to the gateway is up"
        );
        Ok(())
    }

    /// Records that the gateway is leaving. It gets no more requests, answers what it can and
    /// closes the link.
    pub fn gateway_leaves(&mut self, now: Instant) {
        if let State::Up { leaving, .. } = &mut self.state {
            leaving.get_or_insert(now + LEAVING_TIMEOUT);
        }
    }

    /// Notes that the link has carried an answer, so that its end is no failed attempt.
    pub fn note_served(&mut self) {
        self.has_served = true;
    }

    /// Ends a link and decides what follows. If the link was up, the caller makes its in-flight
    /// table replay the `waiting` requests.
    pub fn fail(&mut self, why: &LinkDown, waiting: usize, now: Instant) -> Next {
        let up_since = match &self.state {
            State::Up { since, .. } => Some(*since),
            _ => None,
        };
        let was_up = up_since.is_some();
        // The gateway ends the links of a waiting export to take the volume over, while the guest's
        // first write waits.
        let takes_over = was_up
            && self.hello.features & FEATURE_WAITS != 0
            && matches!(why, LinkDown::Closed | LinkDown::Io(_));

        self.ring = None;
        self.loan = None;
        self.came.clear();
        // Closing the socket also takes it out of epoll.
        self.state = State::Down { retry_at: now + self.backoff };
        self.greeting = Vec::new();

        if was_up {
            self.down_since = now;
            match self.shown {
                Some(_) => {
                    tracing::info!(
                        reason = %why,
                        "link to the gateway lost, nebd keeps serving the volume's file"
                    );
                }
                None if takes_over
                    || matches!(why, LinkDown::Lost | LinkDown::Recalled | LinkDown::Abandoned) =>
                {
                    tracing::info!(reason = %why, waiting, "link to the gateway has ended");
                }
                None => tracing::warn!(reason = %why, waiting, "link to the gateway lost"),
            }
        }

        let has_served = std::mem::take(&mut self.has_served);
        if up_since.is_some_and(|since| now >= since + SETTLED)
            || (takes_over && !std::mem::replace(&mut self.hurried, true))
        {
            self.backoff = BACKOFF_MIN;
            self.state = State::Down { retry_at: now };
        } else if has_served {
            self.backoff = BACKOFF_MIN;
            self.state = State::Down { retry_at: now + BACKOFF_MIN };
        } else if was_up || !matches!(why, LinkDown::Io(_)) || now > self.down_since + RESTART_TIME
        {
            self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
        }

        let next = self.judge(why);
        if next != Next::Retry {
            self.state = State::Ended;
        }
        if next == Next::Fenced
            && let Some(record) = &self.record
        {
            record.set_lost();
        }
        if next == Next::Fenced || !was_up {
            self.tell(why, &next, waiting);
        }
        next
    }

    fn judge(&self, why: &LinkDown) -> Next {
        let first = !self.served;
        // Clients of the previous nebd would wait for ever if this one ended.
        let may_have_clients =
            !first || self.record.as_ref().is_some_and(|record| record.inherited().is_some());
        match why {
            _ if self.shown.is_some() => Next::Retry,
            LinkDown::Lost if may_have_clients => Next::Fenced,
            LinkDown::Lost => self.give_up(why),
            LinkDown::Refused(refused) => match refused.refusal {
                Refusal::Held | Refusal::Replaced if may_have_clients => Next::Fenced,
                Refusal::Held | Refusal::Replaced => self.give_up(why),
                Refusal::NotFound | Refusal::Version | Refusal::Internal if first => {
                    Next::GiveUp(why.to_string())
                }
                _ => Next::Retry,
            },
            LinkDown::Contract(_) if first => Next::GiveUp(why.to_string()),
            _ => Next::Retry,
        }
    }

    fn give_up(&self, why: &LinkDown) -> Next {
        let reason = why.to_string();
        match self.record.as_ref().and_then(|record| record.remedy(&reason)) {
            Some(remedy) => Next::GiveUp(format!("{reason}; {remedy}")),
            None => Next::GiveUp(reason),
        }
    }

    /// Logs why the volume is not served, once for each reason.
    fn tell(&mut self, why: &LinkDown, next: &Next, waiting: usize) {
        let reason = why.to_string();
        if self.is_silent || self.logged_reason.as_ref() == Some(&reason) {
            return;
        }

        let path = self.path.display();
        match why {
            LinkDown::Refused(_) if self.shown.is_some() => tracing::error!(
                %reason,
                gateway = %path,
                "gateway no longer recognises the volume's file; nebd keeps serving it, and tries \
                 again"
            ),
            LinkDown::Refused(Refused { refusal: Refusal::Replaced, .. }) => tracing::error!(
                %reason,
                "the name now belongs to another volume, so requests fail; end the export's \
                 clients, then stop the export and start it again"
            ),
            _ if *next == Next::Fenced && !self.served => tracing::warn!(
                %reason,
                "the export has lost its volume, so requests fail; end its clients, then run \
                 spline export start, or stop nebd and run spline export stop"
            ),
            _ if *next == Next::Fenced && waiting == 0 => tracing::info!(
                %reason,
                "another gateway has the volume now; no request has failed, but further reads and \
                 writes will"
            ),
            _ if *next == Next::Fenced => tracing::error!(
                %reason,
                "volume lost to another gateway, its clients' requests fail; end these clients, \
                 then stop the export"
            ),
            LinkDown::Refused(_) | LinkDown::Contract(_) if self.served => {
                tracing::error!(
                    %reason,
                    gateway = %path,
                    "gateway refuses to serve the volume again, still trying"
                );
            }
            _ => tracing::info!(%reason, gateway = %path, "waiting for the gateway"),
        }
        self.logged_reason = Some(reason);
    }

    /// Ends the link for good. The caller has said goodbye
    /// ([`Message::Detach`](spline_link::Message::Detach)). The gateway closes the link once it has
    /// given the volume back. Waiting for that ensures that the volume can be deleted as soon as
    /// this process has ended.
    pub fn end(&mut self) {
        if let State::Up { socket, .. } = std::mem::replace(&mut self.state, State::Ended)
            && let Err(error) = wait_for_end(&socket)
        {
            tracing::debug!(%error, "gateway did not confirm that it gave the volume back");
        }
    }
}
