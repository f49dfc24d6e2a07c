//! The requests to a lent file that are under way, and the pages that they use.
//!
//! Used by [`file`](super). Must not know: io_uring, threads.

use spline_file::{PAGE_BYTES, PartWrite, RawPiece};
use spline_types::{BlockOp, BlockRequest, ByteRange};
use std::ops::{Index, IndexMut};

/// One request under way.
#[derive(Debug)]
pub(super) struct Flight<K> {
    pub(super) request: BlockRequest,
    /// Its memory.
    pub(super) pieces: Vec<RawPiece>,
    /// Set for a write that io_uring or this thread carries out.
    pub(super) part: Option<PartWrite>,
    /// After the request has succeeded, the file must be synced before the request is answered.
    pub(super) syncs_after: bool,
    /// Keeps that memory mapped; `None` if the slot is free.
    keep: Option<K>,
}

impl<K> Flight<K> {
    /// Makes a request that must be durable end with a sync of the file, instead of being durable
    /// by itself.
    pub(super) fn sync_after(&mut self) {
        if self.request.fua && self.request.op.modifies() {
            self.request.fua = false;
            self.syncs_after = true;
        }
    }
}

/// The pages of a request, from first to last, and whether it changes them.
#[derive(Clone, Copy, Debug)]
struct Claim {
    first: u64,
    last: u64,
    changes: bool,
}

impl Claim {
    /// A claim on no page, which conflicts with nothing.
    const NONE: Self = Self { first: u64::MAX, last: 0, changes: false };

    fn of(op: BlockOp, range: ByteRange) -> Self {
        if range.is_empty() {
            return Self::NONE;
        }
        let first = range.offset() / PAGE_BYTES;
        let last = (range.end() - 1) / PAGE_BYTES;
        Self { first, last, changes: op.modifies() }
    }

    const fn meets(&self, other: &Self) -> bool {
        (self.changes | other.changes) & (self.first <= other.last) & (other.first <= self.last)
    }
}

/// All requests under way, by slot.
#[derive(Debug)]
pub(super) struct Flights<K> {
    slots: Vec<Flight<K>>,
    /// By slot.
    claims: Vec<Claim>,
    free: Vec<u32>,
}

impl<K> Default for Flights<K> {
    fn default() -> Self {
        Self { slots: Vec::new(), claims: Vec::new(), free: Vec::new() }
    }
}

impl<K> Flights<K> {
    /// Number of requests.
    pub(super) fn count(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Whether a request conflicts with none of them.
    pub(super) fn may_take(&self, op: BlockOp, range: ByteRange) -> bool {
        let claim = Claim::of(op, range);
        !self.claims.iter().any(|other| claim.meets(other))
    }

    /// Adds a request. Returns its slot.
    pub(super) fn add(
        &mut self,
        request: &BlockRequest,
        pieces: impl IntoIterator<Item = RawPiece>,
        keep: K,
    ) -> u32 {
        let claim = Claim::of(request.op, request.range);
        let request = *request;
        let keep = Some(keep);
        match self.free.pop() {
            Some(slot) => {
                let flight = &mut self.slots[slot as usize];
                flight.request = request;
                flight.keep = keep;
                flight.part = None;
                flight.syncs_after = false;
                flight.pieces.clear();
                flight.pieces.extend(pieces);
                self.claims[slot as usize] = claim;
                slot
            }
            None => {
                let pieces = pieces.into_iter().collect();
                self.slots.push(Flight { request, pieces, part: None, syncs_after: false, keep });
                self.claims.push(claim);
                // There are at most as many slots as places in the in-flight table.
                (self.slots.len() - 1) as u32
            }
        }
    }

    /// The request of a slot, if one is under way there.
    pub(super) fn get(&self, slot: u32) -> Option<&Flight<K>> {
        self.slots.get(slot as usize).filter(|flight| flight.keep.is_some())
    }

    /// Frees the slot of a request that has ended.
    pub(super) fn remove(&mut self, slot: u32) {
        let flight = &mut self.slots[slot as usize];
        flight.part = None;
        if flight.keep.take().is_some() {
            self.claims[slot as usize] = Claim::NONE;
            self.free.push(slot);
        }
    }
}

impl<K> Index<u32> for Flights<K> {
    type Output = Flight<K>;

    fn index(&self, slot: u32) -> &Flight<K> {
        &self.slots[slot as usize]
    }
}

impl<K> IndexMut<u32> for Flights<K> {
    fn index_mut(&mut self, slot: u32) -> &mut Flight<K> {
        &mut self.slots[slot as usize]
    }
}

impl<K> Drop for Flights<K> {
    fn drop(&mut self) {
        // The kernel may still use this memory, so it stays mapped until the process ends.
        for flight in &mut self.slots {
            std::mem::forget(flight.keep.take());
        }
    }
}
