//! One client's connection: its socket, the state machine of its phase, and its unsent replies.
//!
//! Called by the event loop. Must not know: the link, other connections. `handshake` and
//! `transmission` check every byte that comes; this module moves bytes and keeps the limits.
//!
//! `bounded`: a client may have [`REQUESTS_MAX`] unanswered requests, which hold at most
//! [`CLIENT_BYTES`]. If it leaves more than [`UNSENT_MAX`] bytes of replies unread, nothing more is
//! read from it. [`memory_budget`](super::memory_budget) limits all clients together.

use crate::frontend::connection_id::ConnectionId;
use crate::frontend::nbd::errno::nbd_error;
use crate::frontend::nbd::handshake::{Handshake, Step};
use crate::frontend::nbd::long_request;
use crate::frontend::nbd::memory_budget::{CLIENT_BYTES, SHARE_BYTES};
use crate::frontend::nbd::reply::{self, ReplyTarget};
use crate::frontend::nbd::transmission::{
    Allowance, Event, Incoming, Negotiated, Style, Ticket, Transmission,
};
use crate::frontend::nbd::volume::{Answer, Origin, PendingRequest, Volume};
use crate::frontend::stream::send_queue::SendQueue;
use crate::frontend::stream::socket_reader::{DIRECT_MIN, read_direct};
use crate::sys::socket::{READS_PER_ITERATION, Received, read_after};
use rustix::event::epoll::EventFlags;
use spline_export::nbd::EXTENDED_REQUEST_BYTES;
use spline_types::{BlockOp, Fault};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::rc::Rc;
use std::time::{Duration, Instant};
use thiserror::Error;

/// Most unanswered requests of one client: half of the volume's, so that one client cannot starve
/// the others.
pub const REQUESTS_MAX: usize = 512;
/// Unread bytes of replies after which no more requests are read from a client.
pub const UNSENT_MAX: usize = 4 << 20;
/// Part of the shared buffer that is used for a client that sends large writes. It holds little
/// more than a header, so that the data after it is read directly into its buffer instead of being
/// copied.
const SCRATCH_OF_LARGE: usize = 4 << 10;

/// Why nebd closes a connection.
#[derive(Debug, Error)]
pub enum Disconnect {
    /// The socket failed.
    #[error("socket failed: {0}")]
    Io(#[from] io::Error),
    /// The client broke the protocol.
    #[error("protocol error: {0}")]
    Protocol(String),
}

#[derive(Debug)]
enum Phase {
    Handshake { machine: Handshake, deadline: Instant },
    Transmission(Transmission),
}

/// One client.
#[derive(Debug)]
pub struct Connection {
    id: ConnectionId,
    socket: OwnedFd,
    phase: Phase,
    /// Bytes that were received but not parsed yet: an incomplete message, or everything that waits
    /// while the client is stalled.
    partial: Vec<u8>,
    out: SendQueue,
    /// The client's last write was a large one.
    is_large: bool,
    open: usize,
    open_bytes: u64,
    /// A request for which the in-flight table had no room.
    parked: Option<Incoming>,
    stalled: bool,
    /// Nothing more is read from the client, because it said goodbye or closed its side.
    ending: bool,
    /// The client has sent NBD_CMD_DISC.
    said_goodbye: bool,
    /// When the client last sent or read a byte, or a reply was queued for it after it had read all
    /// others.
    active: Instant,
    /// The log has named the client as stuck since then.
    told_stuck: bool,
    /// The events that epoll watches for.
    watched: EventFlags,
}

impl Connection {
    /// Greets a client on a non-blocking socket. The handshake must be complete within `patience`.
    pub fn new(id: ConnectionId, socket: OwnedFd, now: Instant, patience: Duration) -> Self {
        let deadline = now + patience;
        let mut out = SendQueue::default();
        let machine = Handshake::start(&mut out);
        Self::begin(id, socket, Phase::Handshake { machine, deadline }, out, now)
    }

    /// The kernel's connection. It knows the volume already, and needs no handshake.
    pub fn of_kernel(id: ConnectionId, socket: OwnedFd, now: Instant) -> Self {
        let machine = Transmission::new(Negotiated::default());
        Self::begin(id, socket, Phase::Transmission(machine), SendQueue::default(), now)
    }

    fn begin(
        id: ConnectionId,
        socket: OwnedFd,
        phase: Phase,
        out: SendQueue,
        now: Instant,
    ) -> Self {
        Self {
            id,
            socket,
            phase,
            partial: Vec::new(),
            out,
            is_large: false,
            open: 0,
            open_bytes: 0,
            parked: None,
            stalled: false,
            ending: false,
            said_goodbye: false,
            active: now,
            told_stuck: false,
            watched: EventFlags::IN,
        }
    }

    /// The socket, to be watched.
    pub fn socket(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// When the handshake must be complete; `None` once it is.
    pub fn deadline(&self) -> Option<Instant> {
        match &self.phase {
            Phase::Handshake { deadline, .. } => Some(*deadline),
            Phase::Transmission(_) => None,
        }
    }

    /// Memory that the client's data takes, bytes: unanswered requests, an incoming write, and
    /// unsent replies.
    pub fn held(&self) -> u64 {
        let coming = match &self.phase {
            Phase::Handshake { .. } => 0,
            Phase::Transmission(machine) => machine.coming(),
        };
        self.open_bytes + coming + self.out.held() as u64
    }

    /// Since when the client has been stuck: it holds more than its share of memory, and neither
    /// reads its replies nor continues a write. `None` if it is not stuck, or
    /// [`told_stuck`](Self::told_stuck) was called.
    pub fn stuck_since(&self) -> Option<Instant> {
        let its_turn = !self.out.is_empty()
            || matches!(&self.phase, Phase::Transmission(machine) if machine.coming() > 0);
        (its_turn && !self.told_stuck && self.held() > SHARE_BYTES).then_some(self.active)
    }

    /// Records that the log has named the client as stuck. It is not named again before it sends or
    /// reads something.
    pub fn told_stuck(&mut self) {
        self.told_stuck = true;
    }

    fn is_active(&mut self, now: Instant) {
        self.active = now;
        self.told_stuck = false;
    }

    /// Whether requests of the client wait for room.
    pub fn is_stalled(&self) -> bool {
        self.stalled
    }

    /// Whether the client has ended its connection and has all its replies.
    pub fn is_finished(&self) -> bool {
        self.ending && self.open == 0 && !self.stalled && self.out.is_empty()
    }

    /// Whether the client has ended its connection in an orderly way.
    pub fn has_said_goodbye(&self) -> bool {
        self.said_goodbye
    }

    /// What epoll must watch, if that has changed since the last call.
    pub fn watch(&mut self) -> Option<EventFlags> {
        let mut wanted = EventFlags::empty();
        if !self.stalled && !self.ending {
            wanted |= EventFlags::IN;
        }
        if !self.out.is_empty() {
            wanted |= EventFlags::OUT;
        }
        if wanted == self.watched {
            return None;
        }
        self.watched = wanted;
        Some(wanted)
    }

    /// Reads from the socket and handles what has come.
    ///
    /// # Errors
    /// The connection must be closed.
    pub fn receive(&mut self, volume: &mut Volume, scratch: &mut [u8]) -> Result<(), Disconnect> {
        for _ in 0..READS_PER_ITERATION {
            if self.stalled || self.ending {
                return Ok(());
            }
            let offered =
                if self.is_large { SCRATCH_OF_LARGE.min(scratch.len()) } else { scratch.len() };
            // Left-over bytes come first. After them nothing can be read directly into a buffer.
            let payload = match &self.phase {
                Phase::Transmission(machine) if self.partial.is_empty() => machine.payload(),
                _ => None,
            };
            let socket = self.socket.as_fd();
            let (direct, received) = match payload
                .filter(|(payload, have)| payload.length() - have >= DIRECT_MIN)
            {
                Some((payload, have)) => {
                    read_direct(socket, payload, have, &mut scratch[..offered])?
                }
                None => {
                    let offered =
                        offered.max(self.partial.len() + EXTENDED_REQUEST_BYTES).min(scratch.len());
                    (0, read_after(socket, &mut self.partial, &mut scratch[..offered])?)
                }
            };
            let drained = match received {
                Received::Nothing => return Ok(()),
                Received::Closed => {
                    self.ending = true;
                    return Ok(());
                }
                Received::Bytes { count, drained } => {
                    self.is_active(volume.now);
                    if let Phase::Transmission(machine) = &mut self.phase {
                        machine.filled(direct);
                    }
                    self.take(volume, &scratch[..count])?;
                    drained
                }
            };
            if drained {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Continues with requests that had to wait for room.
    ///
    /// # Errors
    /// The connection must be closed.
    pub fn resume(&mut self, volume: &mut Volume) -> Result<(), Disconnect> {
        self.stalled = self.out.bytes() > UNSENT_MAX;
        if self.stalled {
            // The client must read its replies first. Meanwhile other clients must not wait for its
            // turn.
            volume.budget.leave(self.id);
            volume.budget.unpark(self.id);
            return Ok(());
        }
        if let Some(incoming) = self.parked.take() {
            self.submit(volume, incoming);
        }
        if !self.stalled && !self.partial.is_empty() {
            let left = std::mem::take(&mut self.partial);
            self.take(volume, &left)?;
        }
        Ok(())
    }

    /// Accepts nothing more from the client. Unanswered requests are still answered.
    pub fn end(&mut self) {
        self.ending = true;
        self.stalled = false;
        self.partial = Vec::new();
        if let Some(incoming) = self.parked.take() {
            self.close(&incoming.ticket);
        }
    }

    /// Ends the connection at once. Returns the memory that its requests in the in-flight table
    /// hold, bytes. They stay there until they are answered; the answers are dropped.
    pub fn abandon(mut self) -> u64 {
        self.end();
        self.open_bytes
    }

    /// Answers a request of this connection that has just left the in-flight table. If it was a
    /// piece of a [`long_request`] one, the next piece takes its entry there instead.
    pub fn answer(
        &mut self,
        ticket: &Ticket,
        mut result: Result<Answer, Fault>,
        volume: &mut Volume,
    ) {
        if let Some(ticket) =
            result.as_mut().ok().and_then(|answer| long_request::next(ticket, answer))
        {
            if ticket.op != BlockOp::Status {
                return self.admit(volume, Incoming { ticket, data: None });
            }
            // Without a buffer, a status ends with what it has found.
            if let Some(data) = volume.area.take(ticket.data_bytes() as usize) {
                return self.admit(volume, Incoming { ticket, data: Some(data) });
            }
        }
        self.close(ticket);
        if self.out.is_empty() {
            self.is_active(volume.now);
        }
        let to = ReplyTarget::of(self.style(), ticket);
        match result {
            Ok(Answer::Done) => reply::done(&mut self.out, to),
            Ok(Answer::Data(data)) => reply::data(&mut self.out, to, ticket, &data),
            Ok(Answer::PipedData(data)) => reply::piped(&mut self.out, to, ticket, data),
            Ok(Answer::Extents(extents)) => reply::status(&mut self.out, to, ticket, &extents),
            Err(fault) => self.fail(ticket, fault),
        }
    }

    /// Sends as much as the socket accepts. Does nothing if the socket is known to be full, unless
    /// `again` says that it has room now. Returns whether the client has read so much that its
    /// waiting requests may continue.
    ///
    /// # Errors
    /// The connection must be closed.
    pub fn flush(&mut self, again: bool, now: Instant) -> Result<bool, Disconnect> {
        if self.out.is_empty() || (self.watched.contains(EventFlags::OUT) && !again) {
            return Ok(false);
        }
        let before = self.out.bytes();
        let behind = before > UNSENT_MAX;
        self.out.write_to(self.socket.as_fd())?;
        if self.out.bytes() < before {
            self.is_active(now);
        }
        Ok(self.stalled && behind && self.out.bytes() <= UNSENT_MAX)
    }

    /// Sends the answers from before the client broke the protocol, as far as the socket accepts
    /// them now.
    pub fn part(&mut self) {
        if let Err(error) = self.out.write_to(self.socket.as_fd()) {
            tracing::debug!(client = self.id.0, %error, "last answers not sent");
        }
    }

    /// Whether no reply can reach the client any more, if both directions of its socket are closed.
    pub fn is_abandoned(&self) -> bool {
        self.ending || self.stalled
    }

    /// Gives memory back while the client is idle.
    pub fn shrink(&mut self) {
        self.out.shrink();
        self.partial.shrink_to_fit();
    }

    fn close(&mut self, ticket: &Ticket) {
        self.open -= 1;
        self.open_bytes -= ticket.holds();
    }

    fn style(&self) -> Style {
        match &self.phase {
            Phase::Handshake { .. } => Style::Simple,
            Phase::Transmission(machine) => machine.negotiated().style,
        }
    }

    fn fail(&mut self, ticket: &Ticket, fault: Fault) {
        let read_at = (ticket.op == BlockOp::Read).then(|| ticket.range.offset());
        let to = ReplyTarget::of(self.style(), ticket);
        let error = nbd_error(ticket.op, fault);
        reply::failed(&mut self.out, to, error, &fault.to_string(), read_at);
    }

    /// Handles `input`, and keeps the part that cannot be handled yet.
    fn take(&mut self, volume: &mut Volume, input: &[u8]) -> Result<(), Disconnect> {
        let mut used = 0;
        loop {
            let (taken, more) = match &self.phase {
                Phase::Handshake { .. } => self.haggle(volume, &input[used..])?,
                Phase::Transmission(_) => self.serve(volume, &input[used..])?,
            };
            used += taken;
            if self.out.bytes() > UNSENT_MAX {
                self.stalled = true;
            }
            if self.ending {
                return Ok(());
            }
            if !more || self.stalled {
                self.partial.extend_from_slice(&input[used..]);
                return Ok(());
            }
        }
    }

    fn haggle(&mut self, volume: &Volume, input: &[u8]) -> Result<(usize, bool), Disconnect> {
        let Phase::Handshake { machine, .. } = &mut self.phase else { return Ok((0, false)) };
        let (taken, step) = machine.advance(input, &volume.export, &mut self.out);
        match step {
            Step::NeedMore => return Ok((taken, false)),
            Step::Enter(negotiated) => {
                self.phase = Phase::Transmission(Transmission::new(negotiated))
            }
            Step::Abort => self.ending = true,
            Step::Violation(violation) => return Err(Disconnect::Protocol(violation.to_string())),
        }
        Ok((taken, true))
    }

    fn serve(&mut self, volume: &mut Volume, input: &[u8]) -> Result<(usize, bool), Disconnect> {
        let held = self.held();
        // The room left by the client's own limit, and by the budget of all clients.
        let own = CLIENT_BYTES.saturating_sub(held);
        let common = volume.budget.room(self.id, held);
        let bytes = own.min(common);
        let room = Allowance { requests: REQUESTS_MAX - self.open, bytes, area: &volume.area };

        let Phase::Transmission(machine) = &mut self.phase else { return Ok((0, false)) };
        let (taken, event) = machine.advance(input, &volume.export, room);
        match event {
            Event::Full => {
                self.stalled = true;
                if room.requests > 0 && common < own {
                    volume.budget.wait(self.id);
                } else {
                    volume.budget.leave(self.id);
                }
                return Ok((taken, true));
            }
            _ => volume.budget.leave(self.id),
        }

        match event {
            Event::Full => {}
            Event::NeedMore => {
                volume.budget.took(held, self.held());
                return Ok((taken, false));
            }
            Event::Request(incoming) => {
                self.open += 1;
                self.open_bytes += incoming.ticket.holds();
                if incoming.ticket.op == BlockOp::Write {
                    self.is_large = incoming.ticket.data_bytes() >= DIRECT_MIN as u64;
                }
                volume.budget.took(held, self.held());
                self.submit(volume, incoming);
            }
            Event::Nothing(ticket) if ticket.op == BlockOp::Read => {
                reply::nothing(&mut self.out, ReplyTarget::of(machine.negotiated().style, &ticket));
            }
            Event::Nothing(ticket) => {
                reply::done(&mut self.out, ReplyTarget::of(machine.negotiated().style, &ticket))
            }
            Event::Refused(refused) => {
                let to = ReplyTarget {
                    style: machine.negotiated().style,
                    cookie: refused.cookie,
                    offset: refused.offset,
                };
                // An invalid range has no offset within it that could be reported.
                let text = refused.fault.to_string();
                reply::failed(&mut self.out, to, refused.error, &text, None);
                volume.metrics.refused(refused.fault);
            }
            Event::Disconnect => (self.ending, self.said_goodbye) = (true, true),
            Event::Violation(violation) => return Err(Disconnect::Protocol(violation.to_string())),
        }
        Ok((taken, true))
    }

    /// Gives a request to the volume, or parks it until there is room.
    fn submit(&mut self, volume: &mut Volume, incoming: Incoming) {
        let ticket = incoming.ticket;
        if volume.lost {
            volume.budget.unpark(self.id);
            let result = volume
                .inflight
                .unflushed()
                .fenced(ticket.op)
                .inspect_err(|fault| volume.metrics.refused(*fault));
            return self.answer(&ticket, result.map(|()| Answer::Done), volume);
        }
        if !volume.budget.may_enter(self.id) || !volume.inflight.has_room(ticket.op, ticket.range) {
            volume.budget.park(self.id);
            self.parked = Some(incoming);
            self.stalled = true;
            return;
        }
        volume.budget.unpark(self.id);
        self.admit(volume, incoming);
    }

    fn admit(&self, volume: &mut Volume, Incoming { ticket, data }: Incoming) {
        let origin = Origin { connection: self.id, ticket };
        let asked = PendingRequest { origin, data: data.map(Rc::new) };
        // Two clients with the same number would only share what the volume's limits leave to one.
        let client = self.id.0 as u16;
        volume.inflight.admit_of(
            client,
            ticket.op,
            long_request::piece(&ticket),
            ticket.fua,
            asked,
            volume.now,
        );
    }
}
