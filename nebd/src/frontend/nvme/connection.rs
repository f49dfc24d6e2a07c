//! The transport of one queue: turns bytes into commands with their data, and completions into
//! bytes. Must not know what a command means.
//!
//! `bounded`: the socket is always read, because the data of one write may lie behind any number of
//! commands. But a queue holds only so many, and a command waits until there is memory for it.

use super::authentication::MESSAGE_BYTES_MAX;
use super::command::{Command, Connect, Status, Transfer, number};
use super::pdu::{self, Format, Pdu, Violation};
use crate::frontend::stream::buffer_area::{Area, Buffer};
use crate::frontend::stream::send_queue::SendQueue;
use crate::frontend::stream::socket_reader::{DIRECT_MIN, read_direct};
use crate::sys::socket::{READS_PER_ITERATION, Received, read_after};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Memory of an IO queue and of any other, bytes, above which no further command begins.
pub const IO_QUEUE_BYTES: usize = 8 << 20;
const ADMIN_QUEUE_BYTES: usize = 64 << 10;
/// Most bytes up to the end of the Connect command.
const HANDSHAKE_BYTES_MAX: usize = 2048;
/// Longest time for that, and for any one PDU.
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(10);
const PDU_LIMIT: Duration = Duration::from_secs(30);

/// Why a connection ends.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "each has its text")]
pub enum Disconnect {
    #[error("the host has closed it")]
    Closed,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Protocol(#[from] Violation),
    #[error("{0}")]
    ByTarget(&'static str),
}

/// A command that can be executed. It must go back to [`Connection::complete`].
#[derive(Clone, Debug)]
pub struct Task {
    /// What to do.
    pub command: Command,
    /// The data from the host, or the room for the data to it.
    pub data: Option<Rc<Buffer>>,
}

impl Task {
    /// Writes the data for the host: all of the buffer, because that has held other data before.
    pub(super) fn fill(&self, mut bytes: Vec<u8>) {
        if let Some(data) = &self.data {
            bytes.resize(data.length(), 0);
            data.write(0, &bytes);
        }
    }
}

/// A command whose data was asked for.
#[derive(Debug)]
struct Transferring {
    command: Command,
    data: Rc<Buffer>,
    /// Bytes that have come.
    have: usize,
    is_damaged: bool,
}

/// One connection.
#[derive(Debug)]
pub struct Connection {
    format: Option<Format>,
    /// All bytes so far, until it is connected.
    handshake: Option<Vec<u8>>,
    /// Its host has yet to authenticate, and gets memory only for that.
    is_unproven: bool,
    queue: u16,
    entries: u16,
    /// Of the submission queue, for the host's flow control.
    head: u16,
    /// Commands that are not completed, and the memory of their buffers.
    open: u16,
    held: usize,
    /// Commands without a buffer yet, with the data of their capsules unless that is damaged.
    waiting: VecDeque<(Command, Option<Vec<u8>>)>,
    transferring: BTreeMap<u16, Transferring>,
    /// The transfer to which the next bytes belong, and the part that their PDU fills.
    arriving: Option<(Transferring, Range<usize>)>,
    ready: VecDeque<Task>,
    /// The start of a PDU.
    partial: Vec<u8>,
    /// When the handshake, or the PDU that has begun, must have ended.
    deadline: Option<Instant>,
    out: SendQueue,
}

impl Connection {
    /// A connection that was just accepted.
    pub fn new(now: Instant) -> Self {
        Self {
            format: None,
            handshake: Some(Vec::new()),
            is_unproven: false,
            queue: 0,
            entries: 1,
            head: 0,
            open: 0,
            held: 0,
            waiting: VecDeque::new(),
            transferring: BTreeMap::new(),
            arriving: None,
            ready: VecDeque::new(),
            partial: Vec::new(),
            deadline: Some(now + HANDSHAKE_LIMIT),
            out: SendQueue::default(),
        }
    }

    /// Continues a [`handshake`](Self::handshake) whose first PDU another process has answered.
    pub(super) fn resuming(received: &[u8], now: Instant) -> Result<Self, Disconnect> {
        let mut connection = Self::new(now);
        connection.feed(received, now)?;
        Ok(Self { out: SendQueue::default(), ..connection })
    }

    /// All that the host has sent, if it is not connected yet.
    pub(super) fn handshake(&self) -> Option<Vec<u8>> {
        Some([&self.handshake.as_ref()?[..], &self.partial].concat())
    }

    /// Makes it the queue that the host has asked for.
    pub fn connected(&mut self, connect: &Connect) {
        (self.queue, self.entries, self.head) = (connect.queue, connect.entries, 1);
        (self.handshake, self.deadline) = (None, None);
    }

    pub(super) const fn set_unproven(&mut self, is_unproven: bool) {
        self.is_unproven = is_unproven;
    }

    pub(super) const fn queue(&self) -> u16 {
        self.queue
    }

    pub(super) const fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Reads what the socket has, or a fair share of it.
    pub(super) fn receive(
        &mut self,
        socket: BorrowedFd<'_>,
        scratch: &mut [u8],
        now: Instant,
    ) -> Result<(), Disconnect> {
        for _ in 0..READS_PER_ITERATION {
            // While data is expected, little is read beyond a header, so that it is not copied.
            let is_large = |it: &Transferring| it.data.length() - it.have >= DIRECT_MIN;
            let expects = self.transferring.values().any(is_large);
            let room = if expects { DIRECT_MIN } else { scratch.len() };
            let scratch = &mut scratch[..room];

            let received = match &mut self.arriving {
                Some((to, part)) if part.end == to.data.length() && is_large(to) => {
                    let (count, received) = read_direct(socket, &to.data, to.have, scratch)?;
                    to.have += count;
                    received
                }
                _ => read_after(socket, &mut self.partial, scratch)?,
            };
            match received {
                Received::Bytes { count, drained: false } => self.feed(&scratch[..count], now)?,
                Received::Bytes { count, drained: true } => {
                    return self.feed(&scratch[..count], now);
                }
                Received::Nothing => break,
                Received::Closed => return Err(Disconnect::Closed),
            }
        }
        Ok(())
    }

    /// Takes bytes from the host.
    ///
    /// # Errors
    /// The connection must end.
    pub fn feed(&mut self, bytes: &[u8], now: Instant) -> Result<(), Disconnect> {
        if !self.partial.is_empty() {
            let joined = [&std::mem::take(&mut self.partial)[..], bytes].concat();
            return self.feed(&joined, now);
        }

        let (mut rest, mut deadline) = (bytes, self.deadline);
        while self.take_pdu(&mut rest)? {
            deadline = None;
        }
        self.partial.extend_from_slice(rest);

        match &mut self.handshake {
            Some(all) if all.len() + bytes.len() > HANDSHAKE_BYTES_MAX => {
                return Err(Violation::TooLarge.into());
            }
            Some(all) => all.extend_from_slice(&bytes[..bytes.len() - rest.len()]),
            None if rest.is_empty() && self.arriving.is_none() => self.deadline = None,
            None => self.deadline = deadline.or(Some(now + PDU_LIMIT)),
        }
        Ok(())
    }

    /// Returns whether a PDU has ended.
    fn take_pdu(&mut self, rest: &mut &[u8]) -> Result<bool, Disconnect> {
        if let Some((to, part)) = self.arriving.take() {
            return Ok(self.take_data(to, part, rest));
        }
        let Some((pdu, used)) = pdu::decode(self.format, rest)? else { return Ok(false) };
        *rest = &rest[used..];

        match pdu {
            Pdu::Terminate => return Err(Disconnect::Closed),
            Pdu::Initialize(format) => {
                self.format = Some(format);
                self.out.push(&format.response());
            }
            Pdu::Command(..) if self.is_unproven && self.open > 1 => {
                return Err(Violation::Sequence.into());
            }
            // Linux does not count its request for events.
            Pdu::Command(..) if self.open > self.entries => return Err(Violation::Sequence.into()),
            Pdu::Command(command, data) => {
                self.open += 1;
                self.head = (self.head + 1) % self.entries;
                self.waiting.push_back((command, data.map(<[u8]>::to_vec)));
            }
            Pdu::Data { id, offset, length } => {
                let to = self.transferring.remove(&id).ok_or(Violation::Sequence)?;
                if offset != to.have || offset + length > to.data.length() {
                    return Err(Violation::Range.into());
                }
                return Ok(self.take_data(to, offset..offset + length, rest));
            }
        }
        Ok(true)
    }

    fn take_data(&mut self, mut to: Transferring, part: Range<usize>, rest: &mut &[u8]) -> bool {
        let (data, after) = rest.split_at(rest.len().min(part.end - to.have));
        to.data.write(to.have, data);
        to.have += data.len();
        *rest = after;

        let tail = after.split_at_checked(self.format.unwrap_or_default().data_digest_bytes());
        let Some((sent, after)) = tail.filter(|_| to.have == part.end) else {
            self.arriving = Some((to, part));
            return false;
        };
        *rest = after;
        to.is_damaged |=
            !sent.is_empty() && number::<4>(sent, 0) != u64::from(digest(&to.data, part));

        if to.have < to.data.length() {
            self.transferring.insert(to.command.id(), to);
            return true;
        }
        let task = Task { command: to.command, data: Some(to.data) };
        if to.is_damaged {
            self.complete(task, Err(Status::TRANSIENT_TRANSPORT_ERROR));
        } else {
            self.ready.push_back(task);
        }
        true
    }

    /// The next command that has its data. Asks for the data of others.
    pub fn next_task(&mut self, area: &Rc<Area>) -> Option<Task> {
        let memory = match self.queue {
            _ if self.is_unproven => MESSAGE_BYTES_MAX,
            0 => ADMIN_QUEUE_BYTES,
            _ => IO_QUEUE_BYTES,
        };
        while self.ready.is_empty() && self.held + self.out.held() < memory {
            let (command, capsule) = self.waiting.front()?;
            let (command, bytes) = (*command, command.data_bytes());
            let transfer = match capsule {
                None => Err(Status::TRANSIENT_TRANSPORT_ERROR),
                Some(_) if self.is_transferring(command.id()) => Err(Status::SEQUENCE_ERROR),
                Some(_) if self.handshake.is_some() && bytes > HANDSHAKE_BYTES_MAX => {
                    Err(Status::SEQUENCE_ERROR)
                }
                Some(_)
                    if self.is_unproven
                        && (bytes > MESSAGE_BYTES_MAX || command.fabrics_type().is_none()) =>
                {
                    Err(Status::AUTHENTICATION_REQUIRED)
                }
                Some(capsule) => command.transfer(capsule.len()),
            };
            let data = match transfer {
                Err(_) | Ok(Transfer::None) => None,
                Ok(_) => Some(Rc::new(area.take(bytes)?)),
            };
            self.held += data.as_ref().map_or(0, |data| data.held());

            let capsule = self.waiting.pop_front()?.1.unwrap_or_default();
            match (transfer, data) {
                (Err(status), data) => self.complete(Task { command, data }, Err(status)),
                (Ok(Transfer::FromHost), Some(data)) => {
                    let id = u32::from(command.id());
                    self.send(pdu::READY_TO_TRANSFER, [id | id << 16, 0, bytes as u32, 0], 0);
                    let to = Transferring { command, data, have: 0, is_damaged: false };
                    self.transferring.insert(command.id(), to);
                }
                (_, data) => {
                    data.iter().for_each(|data| data.write(0, &capsule));
                    return Some(Task { command, data });
                }
            }
        }
        self.ready.pop_front()
    }

    fn is_transferring(&self, id: u16) -> bool {
        self.transferring.contains_key(&id)
            || self.arriving.as_ref().is_some_and(|(to, _)| to.command.id() == id)
    }

    /// Makes a task that can not begin yet the next one again.
    pub(super) fn put_back(&mut self, task: Task) {
        self.ready.push_front(task);
    }

    /// Ends a task with the result for the host. After a success, its data goes there too, so all
    /// of it must have been written.
    pub fn complete(&mut self, Task { command, data }: Task, result: Result<u64, Status>) {
        let id = u32::from(command.id());
        self.open -= 1;
        self.held -= data.as_ref().map_or(0, |data| data.held());

        if let Some(data) = data.filter(|_| result.is_ok() && !command.sends_data()) {
            let bytes = data.length();
            self.send(pdu::DATA_TO_HOST, [id, 0, bytes as u32, 0], bytes);
            self.out.push_buffer(&data, 0..bytes);
            if self.format.unwrap_or_default().data_digest_bytes() > 0 {
                self.out.push(&digest(&data, 0..bytes).to_le_bytes());
            }
        }

        let (value, status) = (result.unwrap_or(0), result.err().unwrap_or(Status::SUCCESS));
        let queue = u32::from(self.head) | u32::from(self.queue) << 16;
        let entry = [value as u32, (value >> 32) as u32, queue, id | u32::from(status.0) << 17];
        self.send(pdu::RESPONSE, entry, 0);
    }

    fn send(&mut self, kind: u8, dwords: [u32; 4], data: usize) {
        self.format.unwrap_or_default().header(kind, dwords, data, |bytes| self.out.push(bytes));
    }

    /// Tells the host why the connection ends, if the socket has room.
    pub(super) fn terminate(&mut self, socket: BorrowedFd<'_>, violation: Violation) {
        violation.terminate(|bytes| self.out.push(bytes));
        // It is closed in any case.
        let _ = self.out.write_to(socket);
    }

    /// Sends what the socket takes. Returns whether that has made room for a command that waits.
    pub(super) fn flush(&mut self, socket: BorrowedFd<'_>) -> io::Result<bool> {
        let before = self.out.held();
        self.out.write_to(socket)?;
        Ok(self.out.held() < before && !self.waiting.is_empty())
    }

    pub(super) fn is_flushed(&self) -> bool {
        self.out.is_empty()
    }
}

/// By way of a copy, because no reference to the bytes of an area may exist.
fn digest(data: &Buffer, part: Range<usize>) -> u32 {
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
    let mut copy = [0; 8192];
    for at in part.clone().step_by(copy.len()) {
        let piece = &mut copy[..(part.end - at).min(8192)];
        data.read(at, piece);
        digest.update(piece);
    }
    digest.finalize() as u32
}
