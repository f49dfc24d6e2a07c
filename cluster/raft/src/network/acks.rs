//! How recently a majority has accepted this replica as leader. Lease reads and read rounds rely on
//! this.
//!
//! `append_stream` and `heartbeats` report every message that a peer has accepted, with a time
//! before it was sent. `hosted_replica` and `group` read the result. openraft keeps such a record
//! too, but may count a message as accepted when the peer has only answered an earlier one. A
//! leader would then read under a lease that no follower has granted.
//!
//! A leader whose entries pass by the core also notes here how far they have got.

use smallvec::SmallVec;
use spline_types::lock::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::MutexGuard;
use std::sync::atomic::{AtomicU64, Ordering};

use openraft::RaftMetrics;
use tokio::sync::Notify;

use crate::direct_rules::Tally;
use crate::openraft_types::{LeaderId, LogId, TypeConfig};
use crate::vocabulary::NodeId;
use spline_process::clock::Moment;

/// Up to so many voters, the check of a lease allocates nothing.
const VOTERS_INLINE: usize = 5;

/// The acknowledgements of one group.
#[derive(Default)]
pub(crate) struct Acks {
    heard: Mutex<BTreeMap<NodeId, Ack>>,
    change: Notify,
    /// The newest term in which this replica, as leader, has begun to transfer its leadership.
    /// Terms begin at 1.
    transfer_term: AtomicU64,
    /// While this is set, openraft's heartbeats are answered here, for the peers that were heard
    /// since.
    answers_since: Mutex<Option<Moment>>,
    /// Of the last reservation.
    tally: Mutex<Option<Tally>>,
    /// Positions of the tally that their peers turned out not to have, because a disk lost a write.
    lost: Mutex<BTreeMap<NodeId, LogId>>,
}

/// Ends [`Acks::answer_locally`] when it is dropped.
pub(crate) struct LocalAnswers<'a>(&'a Acks);

impl Drop for LocalAnswers<'_> {
    fn drop(&mut self) {
        *self.0.answers_since.lock() = None;
    }
}

/// A peer accepted a message of `leader` that was sent at `sent` or later.
#[derive(Clone, Copy)]
struct Ack {
    leader: LeaderId,
    sent: Moment,
}

impl Acks {
    fn heard(&self) -> MutexGuard<'_, BTreeMap<NodeId, Ack>> {
        // Entries are replaced as a whole, so the map is valid even after a panic.
        self.heard.lock()
    }

    /// `peer` accepted a message of `leader` that was not sent before `sent`.
    pub(crate) fn note(&self, peer: NodeId, leader: LeaderId, sent: Moment) {
        let mut heard = self.heard();
        let newest = heard.entry(peer).or_insert(Ack { leader, sent });
        let rank = |leader: LeaderId| (leader.term, leader.node_id);
        if (rank(newest.leader), newest.sent) < (rank(leader), sent) {
            *newest = Ack { leader, sent };
        }
        drop(heard);
        self.change.notify_waiters();
    }

    pub(crate) fn publish(&self, tally: Tally) {
        *self.tally.lock() = Some(tally);
    }

    /// What `leader` knows ahead of its core.
    pub(crate) fn tally(&self, leader: LeaderId) -> Option<Tally> {
        self.tally.lock().filter(|tally| tally.leader == leader)
    }

    /// The last entry that `node` has synced past the core of `leader`, unless it has lost that.
    pub(crate) fn synced_by(&self, leader: LeaderId, node: NodeId) -> Option<LogId> {
        let synced = self.tally(leader)?.synced_by(node)?;
        (self.lost.lock().get(&node) != Some(&synced)).then_some(synced)
    }

    /// Notes that `node` has told `leader` that it lacks `entry`.
    pub(crate) fn note_conflict(&self, leader: LeaderId, node: NodeId, entry: LogId) {
        if let Some(synced) = self.synced_by(leader, node).filter(|synced| *synced >= entry) {
            self.lost.lock().insert(node, synced);
        }
    }

    /// The last entry that a member is known to have synced. `None` unless `raft` leads.
    pub(crate) fn matched(&self, raft: &RaftMetrics<TypeConfig>, node: NodeId) -> Option<LogId> {
        let in_core = *raft.replication.as_ref()?.get(&node.0)?;
        in_core.max(self.synced_by(raft.vote.leader_id, node))
    }

    /// The last entry that a leader knows to be committed.
    pub(crate) fn committed(&self, raft: &RaftMetrics<TypeConfig>) -> Option<LogId> {
        raft.cluster_committed.max(self.tally(raft.vote.leader_id).map(|tally| tally.committed()))
    }

    /// From now on no read may rely on the lease of this replica's leadership in `term`, because
    /// the peers are about to be told that they may vote for another node.
    pub(crate) fn begin_leader_transfer(&self, term: u64) {
        self.transfer_term.fetch_max(term, Ordering::AcqRel);
    }

    /// Whether leadership of `term` is being transferred.
    pub(crate) fn is_transferring_leadership(&self, term: u64) -> bool {
        self.transfer_term.load(Ordering::Acquire) == term
    }

    /// Whether `peer` accepted a message of `leader` that was sent after `since`.
    pub(crate) fn is_fresh(&self, peer: NodeId, leader: LeaderId, since: Moment) -> bool {
        self.heard().get(&peer).is_some_and(|heard| heard.leader == leader && heard.sent > since)
    }

    /// Has openraft's heartbeats answered without a message, for the peers that were heard `since`.
    /// Such an answer is not noted here, so it extends no lease and proves no read.
    pub(crate) fn answer_locally(&self, since: Moment) -> LocalAnswers<'_> {
        *self.answers_since.lock() = Some(since);
        LocalAnswers(self)
    }

    /// Whether openraft's heartbeat of `leader` to `peer` need not be sent.
    pub(crate) fn answers_for(&self, peer: NodeId, leader: LeaderId) -> bool {
        let since = *self.answers_since.lock();
        since.is_some_and(|since| self.is_fresh(peer, leader, since))
    }

    /// Time since `peer` last accepted a message of `leader`.
    pub(crate) fn since(&self, peer: NodeId, leader: LeaderId) -> Option<std::time::Duration> {
        self.heard()
            .get(&peer)
            .filter(|heard| heard.leader == leader)
            .map(|heard| heard.sent.elapsed())
    }

    /// The latest moment at which every one of `configs` (two while the membership changes) had a
    /// majority that accepts `leader`, which is `me`. `None` if there was no such moment, or if
    /// `me` is no longer in any config: such a leader transfers leadership without telling this
    /// record. `now` is when a node last heard itself.
    pub(crate) fn quorum(
        &self,
        leader: LeaderId,
        me: NodeId,
        configs: &[BTreeSet<u64>],
        now: Moment,
    ) -> Option<Moment> {
        if !configs.iter().any(|voters| voters.contains(&me.0)) {
            return None;
        }
        let heard = self.heard();
        let sent = |node: &u64| match NodeId(*node) {
            node if node == me => Some(now),
            node => heard.get(&node).filter(|heard| heard.leader == leader).map(|heard| heard.sent),
        };
        let of_config = |voters: &BTreeSet<u64>| {
            let mut times: SmallVec<Moment, VOTERS_INLINE> =
                voters.iter().filter_map(sent).collect();
            times.sort_unstable_by(|a, b| b.cmp(a));
            times.get(voters.len() / 2).copied()
        };
        configs.iter().map(of_config).min().flatten()
    }

    /// Returns once `is_so` holds. It is checked after every change.
    pub(crate) async fn until(&self, is_so: impl Fn() -> bool) {
        loop {
            // Enabled before the check, so that no change is missed.
            let mut change = std::pin::pin!(self.change.notified());
            change.as_mut().enable();
            if is_so() {
                return;
            }
            change.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn leader(term: u64) -> LeaderId {
        LeaderId { term, node_id: 1 }
    }

    #[test]
    fn a_majority_of_every_config_counts_and_only_for_this_leadership() {
        let acks = Acks::default();
        let start = Moment::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let three: BTreeSet<u64> = [1, 2, 3].into();
        let quorum = |configs: &[BTreeSet<u64>], term| {
            acks.quorum(leader(term), NodeId(1), configs, at(100))
        };

        let one = [three.clone()];
        assert_eq!(quorum(&one, 5), None, "nobody has answered");
        acks.note(NodeId(2), leader(5), at(10));
        assert_eq!(quorum(&one, 5), Some(at(10)));
        acks.note(NodeId(3), leader(5), at(20));
        acks.note(NodeId(2), leader(5), at(7));
        assert_eq!(
            quorum(&one, 5),
            Some(at(20)),
            "the better of two; an old answer that comes late changes nothing"
        );
        assert_eq!(quorum(&one, 6), None, "another term");

        let joint = [three, [1, 4, 5].into()];
        assert_eq!(quorum(&joint, 5), None);
        acks.note(NodeId(5), leader(5), at(15));
        assert_eq!(quorum(&joint, 5), Some(at(15)));

        assert_eq!(quorum(&[[1].into()], 9), Some(at(100)), "alone");
        assert_eq!(quorum(&[[2, 3].into()], 5), None, "no longer a voter");

        acks.note(NodeId(5), leader(4), at(90));
        assert_eq!(quorum(&joint, 5), Some(at(15)), "a late answer to an older leadership");
        assert!(
            acks.is_fresh(NodeId(5), leader(5), at(14))
                && !acks.is_fresh(NodeId(5), leader(5), at(15))
        );
        assert!(
            !acks.is_fresh(NodeId(5), leader(4), at(1))
                && !acks.is_fresh(NodeId(7), leader(5), at(1))
        );
    }
}
