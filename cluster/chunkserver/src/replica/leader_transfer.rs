//! Chooses the replica to which a leader transfers leadership: one that was never asked, or else
//! the one asked longest ago.
//!
//! Used by the copyset, with one list for each reason to transfer leadership. Pure: knows neither
//! raft nor the clock. Invariants: `bounded` (one entry per recently asked candidate).

use spline_raft::NodeId;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// How long a candidate counts as recently asked. If leadership comes back within this time, that
/// candidate could not help either.
pub(crate) const LATELY: Duration = Duration::from_secs(30);

/// The replicas that were asked to lead, and when.
#[derive(Default)]
pub(crate) struct TransferAttempts(HashMap<NodeId, Instant>);

impl TransferAttempts {
    /// Returns the candidate that was never asked, or else the one asked longest ago. It counts as
    /// asked from `now` on.
    pub(crate) fn next(
        &mut self,
        candidates: impl IntoIterator<Item = NodeId>,
        now: Instant,
    ) -> Option<NodeId> {
        self.0.retain(|_, at| now.saturating_duration_since(*at) < LATELY);
        let next = candidates.into_iter().min_by_key(|node| self.0.get(node).copied())?;
        self.0.insert(next, now);
        Some(next)
    }

    /// Like [`TransferAttempts::next`], but only returns a candidate that was not asked [`LATELY`].
    pub(crate) fn next_new(
        &mut self,
        candidates: impl IntoIterator<Item = NodeId>,
        now: Instant,
    ) -> Option<NodeId> {
        let is_new = |node: &NodeId| {
            self.0.get(node).is_none_or(|at| now.saturating_duration_since(*at) >= LATELY)
        };
        let new: Vec<_> = candidates.into_iter().filter(is_new).collect();
        self.next(new, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(2);
    const B: NodeId = NodeId(3);

    #[test]
    fn each_is_asked_once_before_the_data_is_given_up() {
        let (mut asked, start) = (TransferAttempts::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(asked.next_new([A, B], at(0)), Some(A));
        assert_eq!(asked.next_new([A, B], at(1)), Some(B));
        assert_eq!(asked.next_new([A, B], at(2)), None);
        assert_eq!(asked.next_new([A, B], at(30)), Some(A), "it was long ago");
        assert_eq!(asked.next_new([A, B], at(30)), None);
        assert_eq!(asked.next_new([], at(99)), None);
    }

    #[test]
    fn the_one_asked_longest_ago_is_next() {
        let (mut asked, start) = (TransferAttempts::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(asked.next([B], at(0)), Some(B));
        assert_eq!(asked.next([B, A], at(1)), Some(A));
        assert_eq!(asked.next([A, B], at(2)), Some(B));
        assert_eq!(asked.next([B], at(3)), Some(B), "better than nobody");
    }
}
