//! Whether an export has changes that no flush covers.
//!
//! Shared by the in-flight tables of one export, because a flush in one queue covers the writes of
//! all. The source of a migration still gets flushes after it has lost the volume; they succeed if
//! there is nothing to flush. Must not know: the link.

use spline_types::{BlockOp, BlockRequest, Fault};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// The changes that were answered before a request was made.
#[derive(Clone, Copy, Debug)]
pub struct Mark(u64);

/// Counts of one export.
#[derive(Debug, Default)]
pub struct Unflushed {
    /// Changes that failed, or were answered from a volatile cache.
    changes: AtomicU64,
    /// How many of them were followed by a successful flush.
    flushed: AtomicU64,
    /// The volume was lost with such changes. A flush of a later session does not save them.
    spoiled: AtomicBool,
}

impl Unflushed {
    /// What a flush covers that is made now.
    pub fn mark(&self) -> Mark {
        Mark(self.changes.load(SeqCst))
    }

    /// Whether a flush has nothing to do.
    pub fn is_empty(&self) -> bool {
        self.flushed.load(SeqCst) == self.changes.load(SeqCst) && !self.spoiled.load(SeqCst)
    }

    /// Records the end of a request that was made at `mark`. Returns the result for the guest.
    ///
    /// # Errors
    /// That of `result`, unless only a needless flush was fenced.
    pub fn ended(
        &self,
        request: &BlockRequest,
        mark: Mark,
        volatile_cache: bool,
        result: Result<(), Fault>,
    ) -> Result<(), Fault> {
        if result == Err(Fault::Fenced) {
            return self.fenced(request.op);
        }
        if request.op == BlockOp::Flush && result.is_ok() {
            self.flushed.fetch_max(mark.0, SeqCst);
        } else if request.op.modifies() && (result.is_err() || (volatile_cache && !request.fua)) {
            self.changes.fetch_add(1, SeqCst);
        }
        result
    }

    /// Records that another gateway has the volume.
    pub fn lost(&self) {
        self.spoiled.fetch_or(!self.is_empty(), SeqCst);
    }

    /// The result of a request to a volume that another gateway has.
    ///
    /// # Errors
    /// `Fenced`, unless it is a flush with nothing to do.
    pub fn fenced(&self, op: BlockOp) -> Result<(), Fault> {
        self.spoiled.fetch_or(op.modifies(), SeqCst);
        if op == BlockOp::Flush && self.is_empty() { Ok(()) } else { Err(Fault::Fenced) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_types::{ByteRange, RequestId};

    const FLUSH: BlockRequest = BlockRequest {
        id: RequestId::new(1),
        op: BlockOp::Flush,
        range: ByteRange::EMPTY,
        fua: false,
    };
    const WRITE: BlockRequest = BlockRequest { op: BlockOp::Write, ..FLUSH };

    #[test]
    fn only_durable_writes_need_no_flush() {
        for (volatile, fua, result, is_durable) in [
            (false, false, Ok(()), true),
            (true, true, Ok(()), true),
            (true, false, Ok(()), false),
            (false, true, Err(Fault::NoSpace), false),
            (false, true, Err(Fault::Fenced), false),
        ] {
            let all = Unflushed::default();
            assert_eq!(
                all.ended(&BlockRequest { fua, ..WRITE }, all.mark(), volatile, result),
                result
            );
            assert_eq!(
                all.fenced(BlockOp::Flush).is_ok(),
                is_durable,
                "{volatile} {fua} {result:?}"
            );
        }
    }

    #[test]
    fn a_flush_covers_what_was_answered_before_it_in_the_same_session() {
        let all = Unflushed::default();
        let empty_after = |request, mark, result| {
            assert_eq!(all.ended(&request, mark, true, result), result);
            all.is_empty()
        };
        let early = all.mark();
        assert!(!empty_after(WRITE, early, Ok(())));
        assert!(!empty_after(FLUSH, early, Ok(())));
        assert!(!empty_after(FLUSH, all.mark(), Err(Fault::Internal)));
        assert!(empty_after(FLUSH, all.mark(), Ok(())));
        assert!(!empty_after(WRITE, all.mark(), Ok(())));
        all.lost();
        assert!(!empty_after(FLUSH, all.mark(), Ok(())));
    }
}
