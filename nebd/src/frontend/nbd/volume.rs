//! The volume as NBD clients use it: the export that they are told of, their unanswered requests,
//! and the data of these requests.
//!
//! Used by the connections and the carrier; owned by the event loop. Must not know: sockets.
//! `complete_once`: an answer that fits no sent request is an error and ends the link.

use crate::backend::export_info::Export;
use crate::backend::inflight::{Entry, Inflight, Outcome};
use crate::backend::link::frames::{LinkRing, News};
use crate::backend::link::not_ours;
use crate::backend::link::{Link, LinkDown};
use crate::frontend::connection_id::ConnectionId;
use crate::frontend::nbd::memory_budget::{Budget, COMMON_BYTES, SHARE_BYTES};
use crate::frontend::nbd::transmission::{STATUS_BYTES_MAX, Ticket};
use crate::frontend::stream::buffer_area::{Area, Buffer};
use crate::frontend::stream::splice_pipes::PipedData;
use crate::metrics::Metrics;
use spline_link::Message;
use spline_link::shared_memory::MemoryError;
use spline_link::{Accepted, extents};
use spline_types::{BlockOp, Completion, Extent, Fault, RequestId, Unavailable};
use std::rc::Rc;
use std::time::Instant;

// The largest list of extents that a gateway may send fits the buffer of a status request.
const _: () = assert!(extents::EXTENT_BYTES * extents::EXTENTS_MAX <= STATUS_BYTES_MAX as usize);

/// Whom to answer.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    /// The client.
    pub connection: ConnectionId,
    /// The client's request.
    pub ticket: Ticket,
}

/// What the in-flight table keeps for a client's request.
#[derive(Debug)]
pub struct PendingRequest {
    /// Whom to answer.
    pub origin: Origin,
    /// A write's data, kept for a replay, or the buffer for the result of a read or a status.
    /// `None` for other requests.
    pub data: Option<Rc<Buffer>>,
}

/// The result of a successful request.
#[derive(Debug)]
pub enum Answer {
    /// Nothing but success.
    Done,
    /// As many bytes as the client asked for.
    Data(Rc<Buffer>),
    /// The same, in a pipe.
    PipedData(PipedData),
    /// At least one extent. They start at the requested offset and do not extend past the requested
    /// end.
    Extents(Vec<Extent>),
}

/// A client's request that has ended, and its result.
pub type Ended = (Origin, Result<Answer, Fault>);

/// The volume.
#[derive(Debug)]
pub struct Volume {
    /// What clients are told of the volume.
    pub export: Export,
    /// The unanswered requests.
    pub inflight: Inflight<PendingRequest>,
    /// The memory for clients' data.
    pub budget: Budget,
    /// Holds the data of new requests.
    pub area: Rc<Area>,
    /// Another gateway has taken the volume. The requests of later clients fail too, because they
    /// may be old clients that have reconnected (`one_writer`).
    pub lost: bool,
    /// Counters.
    pub metrics: Metrics,
    /// When this iteration of the event loop began.
    pub now: Instant,
}

/// An area large enough for everything that `connections` clients may hold together.
///
/// # Errors
/// If there is no descriptor or address space left.
pub fn area_for(connections: usize) -> Result<Rc<Area>, MemoryError> {
    Area::create(COMMON_BYTES + SHARE_BYTES * connections as u64)
}

impl Volume {
    /// Prepares for a replay after the link was lost. If the gateway maps the area (`shared`), it
    /// may still write the data of reads there; from now on the area returned by `next` is used.
    pub fn link_lost(
        &mut self,
        shared: bool,
        next: impl FnOnce() -> Result<Rc<Area>, MemoryError>,
    ) {
        self.metrics.link_up.set(0);
        let replays = self.inflight.link_lost();
        self.metrics.replays.inc_by(replays as u64);
        if shared {
            match next() {
                Ok(area) => self.move_to(area),
                Err(error) => tracing::error!(
                    %error,
                    "no new memory for the next link, so the old memory is used again; end a \
                     gateway that hangs, because it could still write there"
                ),
            }
        }
    }

    /// Replaces the area. Unanswered writes keep their buffers, because a gateway only reads those.
    /// Reads get new buffers.
    fn move_to(&mut self, area: Rc<Area>) {
        let old = std::mem::replace(&mut self.area, area);
        let area = &self.area;
        self.inflight.contexts_mut(|asked| {
            let Some(data) = &mut asked.data else { return };
            // There is room: the new area is as large as the old one, and still empty.
            if asked.origin.ticket.op != BlockOp::Write
                && let Some(room) = area.take(data.length())
            {
                *data = Rc::new(room);
            }
        });
        old.retire();
    }

    /// Takes over what a new gateway says of the volume. `read_only` is the setting of the config.
    pub fn accepted(&mut self, accepted: &Accepted, read_only: bool) {
        self.export.update(accepted, read_only);
        self.metrics.link_up.set(1);
        self.metrics.link_connects.inc();
    }

    /// Sets a new size, in bytes.
    pub fn resized(&mut self, size: u64) {
        if size != self.export.geometry.size {
            tracing::info!(size, "volume resized");
            self.export.geometry.size = size;
        }
    }

    /// Prepares to replay the requests that were withdrawn when another gateway process took the
    /// link over.
    pub fn renewed(&mut self) {
        let replays = self.inflight.renew();
        self.metrics.replays.inc_by(replays as u64);
    }

    /// Ends a request with the gateway's `completion`. For a status, the gateway has put `payload`
    /// bytes of extents into the request's buffer. Returns the client and the result for it, or
    /// `None` if the request will be sent again.
    ///
    /// # Errors
    /// If the request was not sent, or the answer does not fit it.
    pub fn complete(
        &mut self,
        id: RequestId,
        completion: Completion,
        payload: usize,
    ) -> Result<Option<Ended>, LinkDown> {
        let entry = self.inflight.sent(id).ok_or(LinkDown::WrongAnswer(id))?;
        let request = entry.request;
        let found = match (&completion, request.op, &entry.context.data) {
            (Completion::Done(()), BlockOp::Status, Some(data)) if payload <= data.length() => {
                // The extents are decoded from a copy, because the gateway may still change the
                // buffer.
                let mut bytes = vec![0; payload];
                data.read(0, &mut bytes);
                extents::decode(&bytes, request.range.length())?
            }
            _ if payload == 0 => Vec::new(),
            _ => return Err(LinkDown::WrongAnswer(id)),
        };
        self.end(id, completion, found)
    }

    /// Ends a request. `found` holds the extents for a status. Returns the same as
    /// [`complete`](Self::complete).
    ///
    /// # Errors
    /// If the request was not sent.
    pub fn end(
        &mut self,
        id: RequestId,
        completion: Completion,
        found: Vec<Extent>,
    ) -> Result<Option<Ended>, LinkDown> {
        let Entry { request, context, started, mark, .. } =
            match self.inflight.complete(id, &completion) {
                Outcome::Answer(entry) => entry,
                // Withdrawn: it will be sent again, and the client is not told.
                Outcome::Kept => return Ok(None),
                Outcome::Unknown => return Err(LinkDown::WrongAnswer(id)),
            };
        let result = match (completion, request.op, context.data) {
            (Completion::Done(()), BlockOp::Read, Some(data)) => Ok(Answer::Data(data)),
            (Completion::Done(()), BlockOp::Status, _) => Ok(Answer::Extents(found)),
            (Completion::Done(()), ..) => Ok(Answer::Done),
            (Completion::Failed(fault), ..) => Err(fault),
            (Completion::Withdrawn, ..) => Err(Fault::Unavailable(Unavailable::Unreachable)),
        };
        let outcome = result.as_ref().map(|_| ()).map_err(|fault| *fault);
        let outcome = self.inflight.unflushed().ended(
            &request,
            mark,
            self.export.traits.volatile_cache,
            outcome,
        );
        self.metrics.answered(request.op, request.range.length(), self.now - started, &outcome);
        Ok(Some((context.origin, outcome.map(|()| result.unwrap_or(Answer::Done)))))
    }

    /// Counts and logs a request that ends without an answer from the gateway. Returns the result
    /// for its client.
    ///
    /// # Errors
    /// `fault`, unless only a needless flush was fenced.
    pub fn failed(&self, entry: &Entry<PendingRequest>, fault: Fault) -> Result<Answer, Fault> {
        let request = &entry.request;
        let result = self.inflight.unflushed().ended(
            request,
            entry.mark,
            self.export.traits.volatile_cache,
            Err(fault),
        );
        self.metrics.answered(
            request.op,
            request.range.length(),
            self.now - entry.started,
            &result,
        );
        result.map(|()| Answer::Done).inspect_err(|fault| self.metrics.log(*fault))
    }

    /// Takes completions. Each answered request goes to `answer`, exactly once (`complete_once`).
    ///
    /// # Errors
    /// The link ended; the caller calls [`Link::fail`].
    pub(crate) fn receive(
        &mut self,
        ring: &mut LinkRing,
        answer: &mut impl FnMut(&mut Volume, Origin, Result<Answer, Fault>),
    ) -> Result<(), LinkDown> {
        while let Some(ended) = ring.ring.pop()? {
            if let Some((origin, result)) =
                self.complete(ended.id, ended.completion, ended.payload as usize)?
            {
                answer(self, origin, result);
            }
        }
        Ok(())
    }

    /// Reads frames from the socket.
    ///
    /// # Errors
    /// The link ended; the caller calls [`Link::fail`].
    pub(crate) fn receive_frames(
        &mut self,
        link: &mut Link,
        ring: &mut LinkRing,
        scratch: &mut [u8],
        answer: &mut impl FnMut(&mut Volume, Origin, Result<Answer, Fault>),
    ) -> Result<(), LinkDown> {
        let mut reads = 0;
        while let Some(news) = ring.next_news(link, scratch, self.now, &mut reads)? {
            match news {
                News::Queues(_) => return Err(not_ours(&Message::QueuesWanted)),
                News::Resized(size) => self.resized(size),
                News::Renewed(epoch) => {
                    self.receive(ring, answer)?;
                    link.renewed(epoch);
                    self.renewed();
                }
                News::Ended(why) => {
                    self.receive(ring, answer)?;
                    return Err(why);
                }
            }
        }
        Ok(())
    }
}
