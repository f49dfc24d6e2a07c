//! Linearizable reads at the leader: under its lease, or after a round to the followers.
//!
//! Called by the user of a [`Group`] before and after it reads its state machine. Nothing here
//! touches the log.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;

use super::Group;
use crate::error::ProposeError;
use crate::hosted_replica::Member;
use crate::openraft_types::LeaderId;
use spline_process::clock::Moment;

/// A replica's time as leader.
#[derive(Clone, Copy, Debug)]
pub struct Leadership {
    pub(super) leader: LeaderId,
    /// A moment at or after its election.
    pub since: Moment,
}

/// The right to answer one local read linearizably. Read first, then check
/// [`ReadLease::still_held`].
pub struct ReadLease {
    /// `None` after a round to the followers: any later read is then linearizable.
    leased: Option<(Arc<Member>, LeaderId)>,
}

impl std::fmt::Debug for ReadLease {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReadLease").field("by_lease", &self.leased.is_some()).finish()
    }
}

impl ReadLease {
    /// Whether the data read since the lease was taken may be returned. It may not if the process
    /// was suspended or starved in between; then take a new lease and read again.
    pub fn still_held(&self) -> bool {
        match &self.leased {
            None => true,
            Some((member, leader)) => held_lease(member) == Some(*leader),
        }
    }
}

/// The leadership under which this replica may read now without asking its followers, from cached
/// state.
pub(super) fn held_lease(member: &Member) -> Option<LeaderId> {
    let raft = member.raft.borrow_watched();
    let leader = raft.vote.leader_id;
    // This replica has applied the first entry of its own term, so its state contains everything
    // that earlier leaders acknowledged.
    let is_ready = raft.state == ServerState::Leader
        && raft.running_state.is_ok()
        && !member.stopped.load(Ordering::Acquire)
        && leader.node_id == member.node.0
        && raft.last_applied.as_ref().is_some_and(|applied| applied.leader_id == leader);
    if !is_ready || member.is_transferring_leadership(leader.term) {
        return None;
    }

    // The cached state may lag behind a vote that this replica has given since. The log has every
    // vote before it counts.
    if member.log.vote().is_none_or(|vote| vote.leader_id != leader) {
        return None;
    }

    // A single voter needs no lease: no other node can be elected without its vote.
    let is_alone = || {
        let mut voters = raft.membership_config.membership().get_joint_config().iter().flatten();
        voters.next() == Some(&member.node.0) && voters.all(|voter| *voter == member.node.0)
    };
    if !member.has_grown.load(Ordering::Acquire) && is_alone() {
        return Some(leader);
    }

    let acked = member.quorum_heard(&raft)?;
    (acked.elapsed() < member.timing.read_lease()).then_some(leader)
}

impl Group {
    /// Returns when a linearizable local read may start. That is at once while the leader's lease
    /// holds. Otherwise it takes one round to the followers, which all waiting reads share.
    ///
    /// # Errors
    /// `NotLeader` if this replica does not lead or reaches no majority.
    pub async fn read_lease(&self) -> Result<ReadLease, ProposeError> {
        self.lease_or_round(|| self.held_read_lease()).await
    }

    /// Returns once a majority has accepted this leader after the call. Unlike a lease, that also
    /// holds if the clock has left out a pause, as that of a virtual machine does.
    ///
    /// # Errors
    /// As [`Group::read_lease`].
    pub async fn confirm_leadership(&self) -> Result<(), ProposeError> {
        let member = &self.member;
        let called = Moment::now();
        let confirmed = || {
            let leader = held_lease(member)?;
            let heard = member.quorum_heard(&member.raft.borrow_watched())?;
            let is_confirmed = heard > called && held_lease(member) == Some(leader);
            is_confirmed.then_some(ReadLease { leased: None })
        };
        self.lease_or_round(confirmed).await.map(drop)
    }

    /// Makes a round unless `held` gives a lease, which it may do after the round of another call.
    async fn lease_or_round(
        &self,
        held: impl Fn() -> Option<ReadLease>,
    ) -> Result<ReadLease, ProposeError> {
        let member = &self.member;
        if let Some(lease) = held() {
            return Ok(lease);
        }
        self.require_leader()?;

        let begun = Moment::now();
        let mut failed = member.round.lock().await;
        if let Some(lease) = held() {
            return Ok(lease);
        }
        self.require_leader()?;

        let outcome =
            if failed.is_some_and(|at| at >= begun) { Err(()) } else { self.read_round().await };
        match outcome {
            Ok(()) => {
                member.metrics.reads_by_round.inc();
                Ok(ReadLease { leased: None })
            }
            Err(()) => {
                *failed = Some(Moment::now());
                member.metrics.reads_refused.inc();
                Err(ProposeError::NotLeader { leader: self.other_leader() })
            }
        }
    }

    /// As [`Group::read_lease`], if that need not wait.
    pub fn held_read_lease(&self) -> Option<ReadLease> {
        let leader = held_lease(&self.member)?;
        self.member.metrics.reads_by_lease.inc();
        Some(ReadLease { leased: Some((self.member.clone(), leader)) })
    }

    /// Returns this replica's leadership, once its state has all that earlier leaders have
    /// committed.
    ///
    /// # Errors
    /// As [`Group::read_lease`].
    pub async fn leadership(&self) -> Result<Leadership, ProposeError> {
        let member = &self.member;
        // Taken first: if this leadership ends meanwhile, it logs nothing any more.
        let leader = member.log.vote().map(|vote| vote.leader_id);
        self.read_lease().await?;

        let since = member.log.leader_since().unwrap_or(member.started);
        let leader = leader.ok_or(ProposeError::NotLeader { leader: None })?;
        Ok(Leadership { leader, since })
    }

    /// One round to the followers. openraft's part waits until everything committed before is
    /// applied. The second part waits until a majority has accepted a message sent since the round
    /// began, because openraft also counts messages that may never have been sent.
    async fn read_round(&self) -> Result<(), ()> {
        let member = &self.member;
        let begun = Moment::now();
        let limit = member.timing.election_min;
        member.replica.read_round(limit).await?;
        let is_heard = || {
            member.quorum_heard(&member.raft.borrow_watched()).is_some_and(|heard| heard >= begun)
        };
        tokio::time::timeout(limit, member.acks.until(is_heard)).await.map_err(drop)
    }

    fn require_leader(&self) -> Result<(), ProposeError> {
        if !self.member.is_running() {
            return Err(ProposeError::Stopped);
        }
        if self.member.state() == ServerState::Leader && !self.is_withdrawn() {
            return Ok(());
        }
        self.member.metrics.reads_refused.inc();
        Err(ProposeError::NotLeader { leader: self.other_leader() })
    }
}
