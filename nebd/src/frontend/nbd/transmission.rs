//! The transmission phase: one client's requests, as a state machine over bytes (proto.md,
//! "Transmission phase").
//!
//! Called by `connection`. Must not know: sockets, the link, the encoding of replies. Each request
//! is parsed once and checked against the export here. The result is a request for the gateway, or
//! a refusal. `guest_cannot_crash_us`: no length is used before it is checked. `bounded`: a
//! request's buffer is taken only within the connection's [`Allowance`].

use crate::backend::export_info::Export;
use crate::frontend::nbd::errno::{NbdError, nbd_error};
use crate::frontend::stream::buffer_area::{Area, Buffer, page_bytes};
use spline_export::nbd::*;
use spline_types::limits::REQUEST_BYTES_MAX;
use spline_types::{BlockOp, ByteRange, Extent, Fault, Invalid};
use std::rc::Rc;

/// Longest payload of a refused compact write that is skipped, bytes. A longer one ends the
/// connection.
pub const DRAIN_MAX: u32 = 2 * REQUEST_BYTES_MAX;

/// The form of requests and replies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Style {
    /// Compact requests, simple replies.
    #[default]
    Simple,
    /// Compact requests, structured replies.
    Structured,
    /// Extended headers, with lengths of 64 bits.
    Extended,
}

impl Style {
    /// Whether reads, errors and block status are answered in chunks.
    pub fn has_chunks(self) -> bool {
        self != Self::Simple
    }
}

/// What the handshake agreed upon.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Negotiated {
    /// The form of requests and replies.
    pub style: Style,
    /// Block status with base:allocation.
    pub allocation: bool,
}

/// What is needed to answer a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ticket {
    /// The client's id for the request.
    pub cookie: u64,
    /// What was asked.
    pub op: BlockOp,
    /// Where.
    pub range: ByteRange,
    /// The front of the range that earlier pieces of a long request have covered; for a
    /// status, with its state.
    pub done: Extent,
    /// The write must be durable before it is answered.
    pub fua: bool,
    /// A read's answer must be one chunk (NBD_CMD_FLAG_DF).
    pub one_chunk: bool,
    /// A status's answer must be one extent (NBD_CMD_FLAG_REQ_ONE).
    pub one_extent: bool,
}

/// Memory for the gateway's answer to a status request, and for the reply to the client, bytes.
pub const STATUS_BYTES_MAX: u64 = 96 << 10;

impl Ticket {
    /// Bytes of the request's buffer.
    pub fn data_bytes(&self) -> u64 {
        match self.op {
            BlockOp::Status => STATUS_BYTES_MAX,
            op if op.carries_data() => self.range.length(),
            _ => 0,
        }
    }

    /// Memory that the request and its answer hold at most, bytes. Headers are not counted.
    pub fn holds(&self) -> u64 {
        page_bytes(self.data_bytes())
    }
}

/// A request for the gateway.
#[derive(PartialEq, Eq, Debug)]
pub struct Incoming {
    /// How to answer the request. Also holds its operation and range.
    pub ticket: Ticket,
    /// A write's data, or the buffer for the result of a read or a status, of
    /// [`Ticket::data_bytes`]. `None` for other requests.
    pub data: Option<Buffer>,
}

/// A request that is answered with an error at once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Refused {
    /// The client's id for the request.
    pub cookie: u64,
    /// The offset that it named.
    pub offset: u64,
    /// The error number in the reply.
    pub error: NbdError,
    /// The reason, for the text of a structured reply.
    pub fault: Fault,
}

/// What a connection may still accept.
#[derive(Clone, Copy, Debug)]
pub struct Allowance<'a> {
    /// Requests.
    pub requests: usize,
    /// Memory for requests and their answers, bytes.
    pub bytes: u64,
    /// Where to take buffers from.
    pub area: &'a Rc<Area>,
}

/// The result of the bytes so far.
#[derive(PartialEq, Eq, Debug)]
pub enum Event {
    /// More bytes are needed.
    NeedMore,
    /// The next request does not fit the room. None of its bytes were used.
    Full,
    /// A request for the gateway.
    Request(Incoming),
    /// A request for zero bytes, which is complete already.
    Nothing(Ticket),
    /// A request that is refused here.
    Refused(Refused),
    /// NBD_CMD_DISC: answer unanswered requests, then close.
    Disconnect,
    /// The client broke the protocol and must be disconnected.
    Violation(Violation),
}

/// Why a client is disconnected during transmission.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Violation {
    /// Bytes that are not a request.
    #[error("not a request: magic={0:#x}")]
    Magic(u32),
    /// A payload that is too long to be skipped.
    #[error("payload is too long: bytes={0} limit={REQUEST_BYTES_MAX}")]
    Payload(u64),
}

#[derive(Debug)]
enum State {
    Header,
    /// A write of which the first `have` bytes of data have come.
    Payload {
        incoming: Incoming,
        have: usize,
    },
    Drain {
        refused: Refused,
        left: u32,
    },
}

/// The state machine of one connection's requests.
#[derive(Debug)]
pub struct Transmission {
    negotiated: Negotiated,
    state: State,
}

/// The header of a request, not checked yet.
struct RawHeader {
    flags: u16,
    command: u16,
    cookie: u64,
    offset: u64,
    length: u64,
    /// Bytes that follow the header.
    payload: u32,
}

impl Transmission {
    /// Starts with what the handshake agreed upon.
    pub fn new(negotiated: Negotiated) -> Self {
        Self { negotiated, state: State::Header }
    }

    /// What the handshake agreed upon.
    pub fn negotiated(&self) -> Negotiated {
        self.negotiated
    }

    /// Parses at most one request from `input`. Returns how many bytes it used, and the result.
    pub fn advance(
        &mut self,
        input: &[u8],
        export: &Export,
        room: Allowance<'_>,
    ) -> (usize, Event) {
        match &mut self.state {
            State::Header => self.header(input, export, room),
            State::Payload { incoming, have } => {
                let mut taken = 0;
                if let Some(data) = &incoming.data {
                    taken = input.len().min(data.length() - *have);
                    data.write(*have, &input[..taken]);
                    *have += taken;
                }
                (taken, self.finish())
            }
            State::Drain { refused, left } => {
                let taken = input.len().min(*left as usize);
                *left -= taken as u32;
                if *left > 0 {
                    return (taken, Event::NeedMore);
                }
                let refused = *refused;
                self.state = State::Header;
                (taken, Event::Refused(refused))
            }
        }
    }

    /// The buffer of a write whose data is incomplete, and how many bytes of it have come. The
    /// caller may read the rest into it directly.
    pub fn payload(&self) -> Option<(&Buffer, usize)> {
        match &self.state {
            State::Payload { incoming, have } => incoming.data.as_ref().map(|data| (data, *have)),
            _ => None,
        }
    }

    /// Records that `count` more bytes were read into the [`payload`](Self::payload).
    pub fn filled(&mut self, count: usize) {
        if let State::Payload { have, .. } = &mut self.state {
            *have += count;
        }
    }

    /// Memory of the write whose data is incomplete, bytes.
    pub fn coming(&self) -> u64 {
        match &self.state {
            State::Payload { incoming, .. } => incoming.ticket.holds(),
            State::Header | State::Drain { .. } => 0,
        }
    }

    fn finish(&mut self) -> Event {
        match std::mem::replace(&mut self.state, State::Header) {
            State::Payload { incoming, have }
                if have == incoming.data.as_ref().map_or(0, Buffer::length) =>
            {
                Event::Request(incoming)
            }
            unfinished => {
                self.state = unfinished;
                Event::NeedMore
            }
        }
    }

    fn header(&mut self, input: &[u8], export: &Export, room: Allowance<'_>) -> (usize, Event) {
        let extended = self.negotiated.style == Style::Extended;
        let used = if extended { EXTENDED_REQUEST_BYTES } else { REQUEST_BYTES };
        let Some((head, length)) = input.get(..used).and_then(<[u8]>::split_first_chunk) else {
            return (0, Event::NeedMore);
        };
        let raw = match RawHeader::parse(head, length, extended) {
            Ok(raw) => raw,
            Err(violation) => return (used, Event::Violation(violation)),
        };

        if raw.command == CMD_DISC {
            return (used, Event::Disconnect);
        }
        match self.check(&raw, export) {
            Err(fault) => match self.refuse(&raw, fault) {
                // The payload of a refused request follows its header.
                Event::NeedMore => {
                    let (taken, event) = self.advance(&input[used..], export, room);
                    (used + taken, event)
                }
                event => (used, event),
            },
            Ok(ticket) if ticket.range.is_empty() && ticket.op != BlockOp::Flush => {
                (used, Event::Nothing(ticket))
            }
            Ok(ticket) => {
                if room.requests == 0 || ticket.holds() > room.bytes {
                    return (0, Event::Full);
                }
                let data = match ticket.data_bytes() {
                    0 => None,
                    bytes => match room.area.take(bytes as usize) {
                        Some(data) => Some(data),
                        None => return (0, Event::Full),
                    },
                };
                let incoming = Incoming { ticket, data };
                if ticket.op != BlockOp::Write {
                    return (used, Event::Request(incoming));
                }
                self.state = State::Payload { incoming, have: 0 };
                let (taken, event) = self.advance(&input[used..], export, room);
                (used + taken, event)
            }
        }
    }

    fn refuse(&mut self, raw: &RawHeader, fault: Fault) -> Event {
        let op = raw.op().unwrap_or(BlockOp::Flush);
        let refused =
            Refused { cookie: raw.cookie, offset: raw.offset, error: nbd_error(op, fault), fault };
        if raw.payload == 0 {
            return Event::Refused(refused);
        }
        self.state = State::Drain { refused, left: raw.payload };
        Event::NeedMore
    }

    /// Checks a request against the export. No later code checks it again (proto.md, "Request
    /// types" and "Error values").
    fn check(&self, raw: &RawHeader, export: &Export) -> Result<Ticket, Fault> {
        let op = raw.op().ok_or(Fault::Invalid(Invalid::Flags))?;
        // The specification allows FUA with every command.
        let known = CMD_FLAG_FUA
            | match op {
                BlockOp::Read if self.negotiated.style.has_chunks() => CMD_FLAG_DF,
                BlockOp::Write if self.negotiated.style == Style::Extended => CMD_FLAG_PAYLOAD_LEN,
                BlockOp::WriteZeroes { .. } => CMD_FLAG_NO_HOLE | CMD_FLAG_FAST_ZERO,
                BlockOp::Status => CMD_FLAG_REQ_ONE,
                _ => 0,
            };
        if raw.flags & !known != 0 {
            return Err(Fault::Invalid(Invalid::Flags));
        }

        let nothing_asked = raw.offset == 0 && raw.length == 0;
        let fits = match op {
            BlockOp::Flush => nothing_asked,
            BlockOp::Status => self.negotiated.allocation && raw.length > 0,
            _ => true,
        };
        if !fits {
            return Err(Fault::Invalid(Invalid::Flags));
        }

        if op.modifies() && export.read_only {
            return Err(Fault::ReadOnly);
        }
        let range =
            ByteRange::new(raw.offset, raw.length).ok_or(Fault::Invalid(Invalid::PastEnd))?;
        export.geometry.check(op, range)?;

        Ok(Ticket {
            cookie: raw.cookie,
            op,
            range,
            done: NOTHING,
            fua: op.modifies() && raw.flags & CMD_FLAG_FUA != 0,
            one_chunk: raw.flags & CMD_FLAG_DF != 0,
            one_extent: raw.flags & CMD_FLAG_REQ_ONE != 0,
        })
    }
}

impl RawHeader {
    /// Both forms of a header have the same fields, and differ in the size of the last one,
    /// `length`.
    fn parse(head: &[u8; 24], length: &[u8], extended: bool) -> Result<Self, Violation> {
        let [m0, m1, m2, m3, f0, f1, c0, c1, rest @ ..] = *head;
        let magic = u32::from_be_bytes([m0, m1, m2, m3]);
        if magic != if extended { EXTENDED_REQUEST_MAGIC } else { REQUEST_MAGIC } {
            return Err(Violation::Magic(magic));
        }
        let (flags, command) = (u16::from_be_bytes([f0, f1]), u16::from_be_bytes([c0, c1]));
        let length = length.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
        let (has_payload, limit) = if extended {
            // QEMU 10.0 sends its writes without the flag that the specification demands.
            (command == CMD_WRITE || flags & CMD_FLAG_PAYLOAD_LEN != 0, REQUEST_BYTES_MAX)
        } else {
            (command == CMD_WRITE, DRAIN_MAX)
        };
        let payload = match has_payload {
            true if length > limit.into() => return Err(Violation::Payload(length)),
            true => length as u32,
            false => 0,
        };
        let [k0, k1, k2, k3, k4, k5, k6, k7, offset @ ..] = rest;
        let cookie = u64::from_be_bytes([k0, k1, k2, k3, k4, k5, k6, k7]);
        Ok(Self { flags, command, cookie, offset: u64::from_be_bytes(offset), length, payload })
    }

    /// The operation of the command; `None` if it is unknown.
    fn op(&self) -> Option<BlockOp> {
        Some(match self.command {
            CMD_READ => BlockOp::Read,
            CMD_WRITE => BlockOp::Write,
            CMD_FLUSH => BlockOp::Flush,
            CMD_TRIM => BlockOp::Discard,
            CMD_CACHE => BlockOp::Cache,
            CMD_WRITE_ZEROES => BlockOp::WriteZeroes {
                no_hole: self.flags & CMD_FLAG_NO_HOLE != 0,
                fast: self.flags & CMD_FLAG_FAST_ZERO != 0,
            },
            CMD_BLOCK_STATUS => BlockOp::Status,
            _ => return None,
        })
    }
}

/// [`Ticket::done`] of a new request.
pub const NOTHING: Extent = Extent { length: 0, hole: false, zero: false };

#[cfg(test)]
mod tests;
