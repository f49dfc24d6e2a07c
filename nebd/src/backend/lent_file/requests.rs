//! The requests to a lent file that are under way, and the pages that they use.
//!
//! Used by [`lent_file`](super). Must not know: io_uring, threads.

use spline_file::{PAGE_BYTES, PartWrite, RawPiece};
use spline_types::{BlockOp, BlockRequest, ByteRange};
use std::ops::{Index, IndexMut};

/// One request under way.
#[derive(Debug)]
pub(super) struct Operation<K> {
    pub(super) request: BlockRequest,
    /// Its memory.
    pub(super) pieces: Vec<RawPiece>,
    /// Set for a write that io_uring or this thread executes.
    pub(super) part: Option<PartWrite>,
    /// After the request has succeeded, the file must be synced before the request is answered.
    pub(super) syncs_after: bool,
    /// Keeps that memory mapped; `None` if the index is free.
    keep: Option<K>,
}

impl<K> Operation<K> {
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

/// All requests under way, by index.
#[derive(Debug)]
pub(super) struct Operations<K> {
    indexes: Vec<Operation<K>>,
    /// By index.
    claims: Vec<Claim>,
    free: Vec<u32>,
}

impl<K> Default for Operations<K> {
    fn default() -> Self {
        Self { indexes: Vec::new(), claims: Vec::new(), free: Vec::new() }
    }
}

impl<K> Operations<K> {
    /// Number of requests.
    pub(super) fn count(&self) -> usize {
        self.indexes.len() - self.free.len()
    }

    /// Whether a request conflicts with none of them.
    pub(super) fn may_take(&self, op: BlockOp, range: ByteRange) -> bool {
        let claim = Claim::of(op, range);
        !self.claims.iter().any(|other| claim.meets(other))
    }

    /// Adds a request. Returns its index.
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
            Some(index) => {
                let operation = &mut self.indexes[index as usize];
                operation.request = request;
                operation.keep = keep;
                operation.part = None;
                operation.syncs_after = false;
                operation.pieces.clear();
                operation.pieces.extend(pieces);
                self.claims[index as usize] = claim;
                index
            }
            None => {
                let pieces = pieces.into_iter().collect();
                self.indexes.push(Operation {
                    request,
                    pieces,
                    part: None,
                    syncs_after: false,
                    keep,
                });
                self.claims.push(claim);
                // There are at most as many indexes as entries in the in-flight table.
                (self.indexes.len() - 1) as u32
            }
        }
    }

    /// The request of an index, if one is under way there.
    pub(super) fn get(&self, index: u32) -> Option<&Operation<K>> {
        self.indexes.get(index as usize).filter(|operation| operation.keep.is_some())
    }

    /// Frees the index of a request that has ended.
    pub(super) fn remove(&mut self, index: u32) {
        let operation = &mut self.indexes[index as usize];
        operation.part = None;
        if operation.keep.take().is_some() {
            self.claims[index as usize] = Claim::NONE;
            self.free.push(index);
        }
    }
}

impl<K> Index<u32> for Operations<K> {
    type Output = Operation<K>;

    fn index(&self, index: u32) -> &Operation<K> {
        &self.indexes[index as usize]
    }
}

impl<K> IndexMut<u32> for Operations<K> {
    fn index_mut(&mut self, index: u32) -> &mut Operation<K> {
        &mut self.indexes[index as usize]
    }
}

impl<K> Drop for Operations<K> {
    fn drop(&mut self) {
        // The kernel may still use this memory, so it stays mapped until the process ends.
        for operation in &mut self.indexes {
            std::mem::forget(operation.keep.take());
        }
    }
}
