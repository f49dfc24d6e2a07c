//! One virtqueue that nebd has lent: its requests are fetched and answered here.
//!
//! Used by [`borrowed_queues`](super::borrowed_queues). Must not know: how a request is executed.
//! `guest_cannot_crash_us`: the queue can name only the regions of its link, and
//! `spline_virtqueue` checks all that the guest has written.

use super::call_eventfd::CallEventfd;
use crate::engine::doorbell::Doorbell;
use crate::link::memory_regions::{Regions, SharedData};
use anyhow::{Context as _, ensure};
use spline_link::queue_loan::{QUEUE_FDS, QueueLoan, RingAddresses};
use spline_link::ring::memfd::check_eventfd;
use spline_link::ring::{PIECES_MAX, Piece};
use spline_types::{BlockOp, BlockRequest, RequestId};
use spline_virtqueue::inflight_record::{QueueRecord, RecordPlace};
use spline_virtqueue::memory::{GuestMemory, Segment};
use spline_virtqueue::queue::{Chain, Queue, QueueStart, find_rings};
use spline_virtqueue::request::{self, Command, Disk};
use spline_virtqueue::status_codes::BlkStatus;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

/// A request of the guest.
pub(super) struct Fetched {
    pub request: BlockRequest,
    pub data: SharedData,
    pub head: u16,
    /// The place of its status byte.
    pub status: Segment,
}

/// The next chain is one that only nebd handles, or is corrupt. nebd will find it.
pub(super) struct Unusual;

/// The queue.
pub(super) struct BorrowedQueue {
    pub number: u16,
    /// When it has last had a request.
    pub used_at: Instant,
    queue: Queue,
    writethrough: bool,
    regions: Arc<Regions>,
    /// The number on the link of each region of the guest's memory.
    numbers: Vec<u32>,
    kick: Doorbell,
    call: CallEventfd,
    /// Reused for each request.
    chain: Chain,
    pieces: Vec<Piece>,
}

impl BorrowedQueue {
    /// Takes a queue over.
    ///
    /// # Errors
    /// If the loan is unusable, or this process lacks something.
    pub(super) fn new(
        mut loan: QueueLoan,
        [record, kick, call]: [OwnedFd; QUEUE_FDS],
        regions: &Arc<Regions>,
        now: Instant,
    ) -> anyhow::Result<Self> {
        check_eventfd(&kick).and(check_eventfd(&call))?;
        let call = CallEventfd::new(&call).context("no io_uring")?;
        let kick = Doorbell::new(kick)?;

        // A segment names its region by this order.
        loan.regions.sort_by_key(|region| region.guest_address);
        let mapped = loan.regions.iter().map(|region| {
            Some((region.guest_address, Arc::clone(regions.get(region.number)?).into()))
        });
        let mapped = mapped.collect::<Option<Vec<_>>>().context("a region is not shared")?;
        let memory = Arc::new(GuestMemory::of_mapped(mapped)?);
        ensure!(!memory.is_damaged(), "the guest's memory has vanished");

        let RingAddresses { descriptors, available, used } = loan.rings;
        let (offset, size) = (loan.record_offset, loan.record_size);
        let queue = Queue::start(&mut QueueStart {
            queue: loan.queue,
            size: loan.size,
            rings: find_rings(&memory, loan.size, (descriptors, available, used), None)?,
            memory,
            next_available: 0,
            features: loan.features,
            enabled: true,
            kick: None,
            call: None,
            error: None,
            record: Some(QueueRecord::adopt(RecordPlace { file: record.as_fd(), offset, size })?),
        })?;

        Ok(Self {
            number: loan.queue,
            used_at: now,
            queue,
            writethrough: loan.writethrough,
            regions: Arc::clone(regions),
            numbers: loan.regions.iter().map(|region| region.number).collect(),
            kick,
            call,
            chain: Chain::default(),
            pieces: Vec::new(),
        })
    }

    /// Has the task woken by the guest's next kick.
    pub(super) fn watch(&self, cx: &mut Context<'_>) {
        while matches!(self.kick.poll(cx), Poll::Ready(Ok(()))) {}
    }

    /// Fetches the next request, and enters it into the record.
    pub(super) fn fetch(&mut self, disk: Disk) -> Result<Option<Fetched>, Unusual> {
        let Self { queue, chain, .. } = self;
        if !queue.has_work() {
            return Ok(None);
        }
        queue.ignore();
        if !queue.fetch(chain).map_err(|_| Unusual)? {
            return Ok(None);
        }

        let parsed = request::parse(chain, queue.memory(), disk, self.writethrough);
        let Ok((Command::Block { op, range, fua }, status)) = parsed else { return Err(Unusual) };
        let segments = match op {
            BlockOp::Read => &chain.writable[..],
            BlockOp::Write => &chain.readable,
            _ => &[],
        };
        if segments.len() > PIECES_MAX || queue.memory().is_damaged() {
            return Err(Unusual);
        }

        self.pieces.clear();
        self.pieces.extend(segments.iter().map(|&Segment { region, offset, length }| Piece {
            region: self.numbers[region as usize],
            offset,
            length,
        }));
        let data = SharedData::new(&self.regions, &self.pieces).map_err(|_| Unusual)?;
        let request = BlockRequest { id: RequestId::new(0), op, range, fua };
        Ok(Some(Fetched { request, data, head: chain.head, status }))
    }

    /// Answers a request that has succeeded. The guest sees that after [`Self::publish`].
    pub(super) fn answer(&mut self, request: &BlockRequest, head: u16, status: Segment) {
        request::answer(self.queue.memory(), status, BlkStatus::Ok);
        // A read has at most 32 MiB.
        let read = if request.op == BlockOp::Read { request.range.length() as u32 } else { 0 };
        self.queue.add_used(head, read + 1);
    }

    pub(super) fn has_answers(&self) -> bool {
        self.queue.has_unpublished()
    }

    /// Shows answers to the guest, and notifies it if it has asked for that.
    ///
    /// # Errors
    /// If the guest may not have got them. The queue must then be returned.
    pub(super) fn publish(&mut self) -> io::Result<()> {
        // The rings may be private zeros by now, and the record must not say what they lack.
        if self.queue.memory().is_damaged() {
            return Err(io::Error::other("the guest's memory has vanished"));
        }
        if self.queue.publish() { self.call.notify() } else { Ok(()) }
    }

    /// Asks the guest for a kick. Returns whether a chain has come for which it sends none.
    pub(super) fn listen(&mut self) -> bool {
        self.queue.listen()
    }

    /// Its requests without an answer.
    pub(super) fn open(&self) -> u16 {
        self.queue.open()
    }
}
