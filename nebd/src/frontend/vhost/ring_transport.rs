//! A guest's requests over a worker's link: requests and completions are in the ring, data stays in
//! the guest's memory.
//!
//! Called by the worker once its link is up. The gateway maps the guest's memory. Each region is
//! shared once, before the first request that names it, and withdrawn when no request can name it
//! any more. Must not know: virtqueues. `complete_once`: a completion that matches no sent request
//! ends the link.

use super::pending_request::{Event, PendingRequest, end};
use crate::backend::Transport;
use crate::backend::inflight::Inflight;
use crate::backend::link::frames::{LinkRing, News, QueueNews};
use crate::backend::link::{Link, LinkDown};
use spline_link::fd_passing::FDS_MAX;
use spline_link::queue_loan::{GuestRegion, QUEUE_FDS, QueueLoan};
use spline_link::ring::{PIECES_MAX, Piece};
use spline_link::{Header, Message};
use spline_types::BlockOp;
use spline_virtqueue::memory::{GuestMemory, Region, Segment};
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Weak};
use std::time::Instant;

/// A guest's memory that requests name, and the numbers of its regions on this link. Other owners
/// keep the memory mapped.
#[derive(Debug)]
struct SharedRegions {
    memory: Weak<GuestMemory>,
    regions: Vec<(Weak<Region>, u32)>,
}

/// A frame that shares or withdraws a region, or recalls a queue.
#[derive(Debug)]
enum Notice {
    Region(u32, Arc<Region>),
    Gone(u32),
    Recall(u16),
}

/// A ring, and the guest's memory that the gateway knows.
#[derive(Debug)]
pub(crate) struct RingTransport {
    link: LinkRing,
    /// The newest last.
    known: Vec<SharedRegions>,
    next_number: u32,
    /// Frames for which the socket had no room.
    notices: Vec<Notice>,
    pieces: Vec<Piece>,
    /// The gateway's present process takes queues.
    wants_queues: bool,
}

impl Transport for RingTransport {
    fn new(link: LinkRing) -> Self {
        let (known, notices, pieces) = Default::default();
        Self { link, known, next_number: 0, notices, pieces, wants_queues: false }
    }

    fn link(&mut self) -> &mut LinkRing {
        &mut self.link
    }
}

impl RingTransport {
    /// Puts unsent requests into the ring, oldest first, as far as there is room, and shows them to
    /// the gateway.
    ///
    /// # Errors
    /// The link ended; the caller calls [`Link::fail`].
    pub(crate) fn flush(
        &mut self,
        link: &Link,
        table: &mut Inflight<PendingRequest>,
    ) -> Result<(), LinkDown> {
        self.link.frames.full = false;
        if !self.notices.is_empty() && !self.tell(link)? {
            return Ok(());
        }

        while let Some(window) = link.window() {
            let Some(entry) = table.peek_to_send(window) else { break };
            let request = entry.request;
            let context = &entry.context;
            self.pieces.clear();
            if let PendingRequest::Guest(guest) = context
                && matches!(request.op, BlockOp::Read | BlockOp::Write)
            {
                let known = self.index_of(&guest.memory);
                gather(&mut self.pieces, &guest.data, &self.known[known].regions);
            }
            if !self.link.ring.has_room(self.pieces.len())? || !self.tell(link)? {
                break;
            }
            self.link.ring.push(&request, &self.pieces);
            table.next_to_send(window);
        }

        self.link.ring.publish();
        Ok(())
    }

    /// Whether the gateway takes queues now.
    pub(crate) fn takes_queues(&self, link: &Link) -> bool {
        self.wants_queues && link.window().is_some()
    }

    /// The regions of a memory, as a loan names them.
    pub(crate) fn regions_of(&mut self, memory: &Arc<GuestMemory>) -> Vec<GuestRegion> {
        let known = self.index_of(memory);
        let numbers = self.known[known].regions.iter().map(|(_, number)| *number);
        let region = |(number, region): (_, &Arc<Region>)| GuestRegion {
            number,
            guest_address: region.guest_address(),
        };
        numbers.zip(memory.regions()).map(region).collect()
    }

    /// Lends a queue. Returns false if the socket has no room.
    ///
    /// # Errors
    /// The link ended, and the gateway has not got the queue.
    pub(crate) fn lend(
        &mut self,
        link: &Link,
        loan: &QueueLoan,
        fds: [BorrowedFd<'_>; QUEUE_FDS],
    ) -> Result<bool, LinkDown> {
        let payload = loan.encode();
        let header = Header { message: Message::LendQueue, payload: payload.len() as u32 };
        Ok(self.tell(link)?
            && self.link.frames.tell(link, &[&header.encode()[..], &payload].concat(), &fds)?)
    }

    /// Asks for a lent queue with the next [`flush`](Self::flush).
    pub(crate) fn recall(&mut self, queue: u16) {
        self.notices.push(Notice::Recall(queue));
    }

    fn index_of(&mut self, memory: &Arc<GuestMemory>) -> usize {
        let is_it =
            |known: &SharedRegions| std::ptr::eq(known.memory.as_ptr(), Arc::as_ptr(memory));
        self.known.iter().rposition(is_it).unwrap_or_else(|| self.learn(memory))
    }

    /// Assigns numbers to the regions of a memory. A region that is also in another known memory
    /// keeps its number.
    fn learn(&mut self, memory: &Arc<GuestMemory>) -> usize {
        // Also done here, because a guest that changes its memory often may never be idle.
        self.forget_memories();
        let mut regions = Vec::with_capacity(memory.regions().len());
        for region in memory.regions() {
            let number = self.number_of(region).unwrap_or_else(|| {
                let number = self.next_number;
                self.next_number += 1;
                self.notices.push(Notice::Region(number, Arc::clone(region)));
                number
            });
            regions.push((Arc::downgrade(region), number));
        }
        self.known.push(SharedRegions { memory: Arc::downgrade(memory), regions });
        self.known.len() - 1
    }

    fn number_of(&self, region: &Arc<Region>) -> Option<u32> {
        let all = self.known.iter().rev().flat_map(|known| &known.regions);
        all.into_iter()
            .find(|(other, _)| std::ptr::eq(other.as_ptr(), Arc::as_ptr(region)))
            .map(|found| found.1)
    }

    /// Forgets memories that no request and no queue uses any more, and withdraws the regions that
    /// only they had.
    pub(crate) fn forget_memories(&mut self) {
        let is_gone = |known: &SharedRegions| known.memory.strong_count() == 0;
        let (gone, left): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.known).into_iter().partition(is_gone);
        self.known = left;
        let mut unused: Vec<u32> =
            gone.iter().flat_map(|known| &known.regions).map(|region| region.1).collect();
        unused.sort_unstable();
        unused.dedup();
        let is_used = |number: &u32| {
            self.known.iter().any(|known| known.regions.iter().any(|r| r.1 == *number))
        };
        unused.retain(|number| !is_used(number));
        self.notices.extend(unused.into_iter().map(Notice::Gone));
    }

    /// Sends notices. Returns false if the socket has no room for all of them.
    fn tell(&mut self, link: &Link) -> Result<bool, LinkDown> {
        while !self.notices.is_empty() {
            let many = &self.notices[..self.notices.len().min(FDS_MAX)];
            let frames: Vec<u8> = many.iter().flat_map(|notice| notice.frame().encode()).collect();
            let fds: Vec<BorrowedFd<'_>> = many.iter().filter_map(Notice::file).collect();
            if !self.link.frames.tell(link, &frames, &fds)? {
                return Ok(false);
            }
            let told = many.len();
            self.notices.drain(..told);
        }
        Ok(true)
    }

    /// Takes completions. Each answered request becomes one event (`complete_once`).
    ///
    /// # Errors
    /// The link ended; the caller calls [`Link::fail`].
    pub(crate) fn receive(
        &mut self,
        table: &mut Inflight<PendingRequest>,
        mut on: impl FnMut(Event),
    ) -> Result<(), LinkDown> {
        while let Some(answer) = self.link.ring.pop()? {
            if answer.payload != 0 || table.sent(answer.id).is_none() {
                return Err(LinkDown::WrongAnswer(answer.id));
            }
            end(answer.id, answer.completion, table, &mut on)?;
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
        table: &mut Inflight<PendingRequest>,
        scratch: &mut [u8],
        now: Instant,
        mut on: impl FnMut(Event),
    ) -> Result<(), LinkDown> {
        let mut reads = 0;
        while let Some(news) = self.link.next_news(link, scratch, now, &mut reads)? {
            match news {
                News::Resized(size) => on(Event::Resized(size)),
                News::Renewed(epoch) => {
                    self.receive(table, &mut on)?;
                    link.renewed(epoch);
                    self.wants_queues = false;
                    on(Event::Renewed);
                }
                News::Queues(news) => {
                    self.wants_queues |= matches!(news, QueueNews::Wanted);
                    on(Event::Queues(news));
                }
                News::Ended(why) => {
                    self.receive(table, &mut on)?;
                    return Err(why);
                }
            }
        }
        Ok(())
    }
}

impl Notice {
    fn frame(&self) -> Header {
        Header::bare(match self {
            Self::Region(number, region) => {
                let layout = region.layout();
                Message::Region { number: *number, offset: layout.offset, length: layout.length }
            }
            Self::Gone(number) => Message::RegionGone { number: *number },
            Self::Recall(queue) => Message::RecallQueue { queue: *queue },
        })
    }

    fn file(&self) -> Option<BorrowedFd<'_>> {
        match self {
            Self::Region(_, region) => Some(region.file()),
            Self::Gone(_) | Self::Recall(_) => None,
        }
    }
}

/// Turns a request's segments into pieces of numbered regions, and joins adjacent ones. The worker
/// accepts only requests with at most [`PIECES_MAX`] pieces.
fn gather(pieces: &mut Vec<Piece>, segments: &[Segment], regions: &[(Weak<Region>, u32)]) {
    for segment in segments {
        let region = regions.get(segment.region as usize).map_or(u32::MAX, |region| region.1);
        match pieces.last_mut() {
            Some(last)
                if last.region == region
                    && last.offset + u64::from(last.length) == segment.offset
                    && last.length.checked_add(segment.length).is_some() =>
            {
                last.length += segment.length;
            }
            _ => pieces.push(Piece { region, length: segment.length, offset: segment.offset }),
        }
    }
    debug_assert!(pieces.len() <= PIECES_MAX);
}
