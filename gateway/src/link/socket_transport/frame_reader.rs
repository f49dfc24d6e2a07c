//! Reads frames from a link's socket. Headers and small payloads are read through a buffer, large
//! payloads directly into their own. A request's permit is taken before its payload is read, so
//! that unread bytes stay in the socket (`bounded`).
//!
//! Called by the link. What nebd sends is not trusted: every field is checked before it is used
//! (`guest_cannot_crash_us`).

use crate::engine::buffer::{Buffer, BufferPool};
use crate::link::{ContractViolation, data_of};
use crate::session::admission::{Admission, Permit};
use crate::session::throttle::Held;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use spline_link::{HEADER_BYTES, Header, Message};
use spline_types::{BlockOp, BlockRequest};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::unix::OwnedReadHalf;

/// Size of the read buffer, bytes: 32 writes of 4 KiB with their headers are read by one call.
const READ_AHEAD: usize = 136 << 10;
/// From this size on, the missing part of a payload is read directly into its buffer. Copying less
/// is cheaper than the extra call.
const DIRECT_READ_MIN: usize = 32 << 10;

/// A message from nebd.
pub(super) enum Arrival {
    /// A request with its payload and permit.
    Request(BlockRequest, Bytes, Permit),
    /// nebd ends, and gives the volume back.
    Detach,
    /// The socket was closed.
    Closed,
}

/// The reading side of a link.
pub(super) struct FrameReader {
    half: OwnedReadHalf,
    ahead: Box<[u8]>,
    /// The unconsumed part of `ahead`.
    start: usize,
    end: usize,
    stage: Stage,
    pool: BufferPool,
    held: Held<BlockRequest>,
}

enum Stage {
    Header,
    /// A request waits because of the volume's limits.
    Held,
    /// The request waits for a permit.
    Admit(BlockRequest, BoxFuture<'static, Permit>),
    /// The rest of a write's payload is missing. The number says how many bytes have arrived.
    Payload(BlockRequest, Permit, Buffer, usize),
    /// Complete.
    Ready(BlockRequest, Permit, Bytes),
}

impl FrameReader {
    pub(super) fn new(half: OwnedReadHalf, pool: BufferPool, held: Held<BlockRequest>) -> Self {
        let ahead = vec![0; READ_AHEAD].into_boxed_slice();
        Self { half, ahead, start: 0, end: 0, stage: Stage::Header, pool, held }
    }

    /// Returns the next message. Progress is kept between polls.
    pub(super) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
        admission: &Admission,
    ) -> Poll<Result<Arrival, ContractViolation>> {
        loop {
            match std::mem::replace(&mut self.stage, Stage::Header) {
                Stage::Header => match ready!(self.poll_header(cx))? {
                    None => return Poll::Ready(Ok(Arrival::Closed)),
                    Some(Message::Detach) => return Poll::Ready(Ok(Arrival::Detach)),
                    Some(Message::Request(request)) => {
                        self.held.look();
                        self.stage = match self.held.pass(&request, data_of(&request), request) {
                            Some(request) => self.admit(request, admission),
                            None => Stage::Held,
                        };
                    }
                    Some(_) => return Poll::Ready(Err(ContractViolation::Direction)),
                },
                Stage::Held => {
                    self.stage = Stage::Held;
                    let request = ready!(self.held.poll_next(cx));
                    self.stage = self.admit(request, admission);
                }
                Stage::Admit(request, mut waiting) => match waiting.as_mut().poll(cx) {
                    Poll::Ready(permit) => self.stage = self.admitted(request, permit),
                    Poll::Pending => {
                        self.stage = Stage::Admit(request, waiting);
                        return Poll::Pending;
                    }
                },
                Stage::Payload(request, permit, mut buffer, mut filled) => {
                    let read = self.poll_payload(cx, buffer.as_mut_slice(), &mut filled);
                    self.stage = if filled == buffer.as_ref().len() {
                        Stage::Ready(request, permit, buffer.freeze())
                    } else {
                        Stage::Payload(request, permit, buffer, filled)
                    };
                    if !ready!(read)? {
                        return Poll::Ready(Ok(Arrival::Closed));
                    }
                }
                Stage::Ready(request, permit, payload) => {
                    return Poll::Ready(Ok(Arrival::Request(request, payload, permit)));
                }
            }
        }
    }

    fn admit(&self, request: BlockRequest, admission: &Admission) -> Stage {
        let bytes = data_of(&request);
        match admission.try_acquire(bytes) {
            Some(permit) => self.admitted(request, permit),
            None => Stage::Admit(request, admission.acquire(bytes)),
        }
    }

    fn admitted(&self, request: BlockRequest, permit: Permit) -> Stage {
        match request.op {
            BlockOp::Write if !request.range.is_empty() => {
                Stage::Payload(request, permit, self.pool.take(request.range.length() as usize), 0)
            }
            _ => Stage::Ready(request, permit, Bytes::new()),
        }
    }

    /// Returns one header, or `None` at the end of the stream.
    fn poll_header(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Message>, ContractViolation>> {
        loop {
            if let Some(bytes) = self.ahead[self.start..self.end].first_chunk::<HEADER_BYTES>() {
                let header = Header::decode(bytes)?;
                self.start += HEADER_BYTES;
                return Poll::Ready(Ok(Some(header.message)));
            }
            if !ready!(self.poll_fill(cx))? {
                return Poll::Ready(Ok(None));
            }
        }
    }

    /// Reads a further part of a payload. Returns false at the end of the stream.
    fn poll_payload(
        &mut self,
        cx: &mut Context<'_>,
        payload: &mut [u8],
        filled: &mut usize,
    ) -> Poll<io::Result<bool>> {
        let missing = payload.len() - *filled;
        if self.start == self.end {
            if missing >= DIRECT_READ_MIN {
                let mut target = ReadBuf::new(&mut payload[*filled..]);
                ready!(Pin::new(&mut self.half).poll_read(cx, &mut target))?;
                let read = target.filled().len();
                *filled += read;
                return Poll::Ready(Ok(read > 0));
            }
            if !ready!(self.poll_fill(cx))? {
                return Poll::Ready(Ok(false));
            }
        }
        let take = missing.min(self.end - self.start);
        payload[*filled..*filled + take]
            .copy_from_slice(&self.ahead[self.start..self.start + take]);
        self.start += take;
        *filled += take;
        Poll::Ready(Ok(true))
    }

    /// Fills the read buffer. Returns false at the end of the stream.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        if self.start == self.end {
            (self.start, self.end) = (0, 0);
        } else if self.ahead.len() - self.end < HEADER_BYTES {
            self.ahead.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        let mut target = ReadBuf::new(&mut self.ahead[self.end..]);
        ready!(Pin::new(&mut self.half).poll_read(cx, &mut target))?;
        let read = target.filled().len();
        self.end += read;
        Poll::Ready(Ok(read > 0))
    }
}
