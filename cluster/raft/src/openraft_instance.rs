//! One running openraft instance behind a trait without type parameters. `host_state` creates the
//! instance. All later calls enter openraft here.
//!
//! Called by `hosted_replica`, `group`, `proposal_rounds`, `receiver`, `ticker`. openraft calls
//! back into this crate at four places: [`direct_log`](crate::direct_log) to write and read the
//! log, [`network`](crate::network) to reach the peers,
//! [`state_machine::adapter`](crate::state_machine::adapter) to apply committed entries, and
//! [`Proposer`] with the outcome of a proposal.

use openraft::storage::{RaftSnapshotBuilder, RaftStateMachine};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use futures_util::future::BoxFuture;
use openraft::errors::{Fatal, InitializeError, RaftError as OpenraftError};
use openraft::impls::EmptyNode;
use openraft::{ChangeMembers, LinearizerOption, Raft, Snapshot};

use crate::direct_gate::Gate;
use crate::error::RaftError;
use crate::openraft_types::{
    AppendRequest, AppendResult, LeaderId, MetricsReceiver, Proposed, Proposer, SnapshotMeta,
    TransferRequest, TypeConfig, Vote, VoteRequest, VoteResponse,
};
use crate::proposal_quota::EntryCommand;
use crate::state_machine::SnapshotSink;
use crate::state_machine::adapter::{SharedAdapter, SnapshotData};

/// What the rest of the crate needs from a running replica. Errors given as strings are for the log
/// of the peer that asked.
pub(crate) trait Replica: Send + Sync {
    fn metrics(&self) -> MetricsReceiver;
    fn gate(&self) -> &Gate;
    fn append(&self, request: AppendRequest) -> BoxFuture<'_, Result<AppendResult, String>>;
    fn vote(&self, request: VoteRequest) -> BoxFuture<'_, Result<VoteResponse, String>>;
    fn pre_vote(&self, request: VoteRequest) -> BoxFuture<'_, Result<VoteResponse, String>>;
    fn handle_transfer(&self, request: TransferRequest) -> BoxFuture<'_, Result<(), String>>;
    /// Hands a proposal to openraft and returns once it is queued there. The outcome goes to
    /// `proposer` later, and is a refusal if another than `leader` leads. `Err`: the replica has
    /// stopped and nothing was queued.
    fn propose(
        &self,
        command: EntryCommand,
        proposer: Option<Proposer<Proposed>>,
        leader: Option<LeaderId>,
    ) -> BoxFuture<'_, Result<(), ()>>;
    /// Makes one round to a quorum, then waits until everything committed before is applied. `Err`:
    /// no linearizable read is possible.
    fn read_round(&self, limit: Duration) -> BoxFuture<'_, Result<(), ()>>;
    fn initialize(&self, members: BTreeMap<u64, EmptyNode>)
    -> BoxFuture<'_, Result<(), RaftError>>;
    /// Adds a learner and waits until it has nearly caught up.
    fn add_learner(&self, node: u64) -> BoxFuture<'_, Result<(), RaftError>>;
    fn change(&self, change: ChangeMembers<u64, EmptyNode>)
    -> BoxFuture<'_, Result<(), RaftError>>;
    fn elect(&self, pre_vote: bool) -> BoxFuture<'_, ()>;
    fn heartbeat(&self) -> BoxFuture<'_, ()>;
    fn transfer(&self, to: u64) -> BoxFuture<'_, Result<(), RaftError>>;
    fn build_checkpoint(&self) -> BoxFuture<'_, Result<(), RaftError>>;
    /// Makes a checkpoint of which openraft does not learn. It has no newer position to learn.
    fn repeat_checkpoint(&self) -> BoxFuture<'_, Result<(), RaftError>>;
    fn purge(&self, index: u64) -> BoxFuture<'_, Result<(), RaftError>>;
    fn sink(&self) -> BoxFuture<'_, Result<io::Result<Box<dyn SnapshotSink>>, String>>;
    fn install(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        sink: Box<dyn SnapshotSink>,
    ) -> BoxFuture<'_, Result<Vote, String>>;
    fn stop(&self) -> BoxFuture<'_, ()>;
    /// Returns once openraft's core task has ended, whether it was stopped, has failed or has
    /// panicked.
    fn gone(&self) -> BoxFuture<'static, ()>;
}

fn stopped(fatal: Fatal<TypeConfig>) -> RaftError {
    RaftError::Stopped(fatal.to_string())
}

/// openraft, and the gate that each request passes which depends on a follower's log.
pub(crate) struct Instance {
    pub(crate) raft: Raft<TypeConfig, SharedAdapter>,
    pub(crate) gate: Gate,
}

impl Replica for Instance {
    fn metrics(&self) -> MetricsReceiver {
        self.raft.metrics()
    }

    fn gate(&self) -> &Gate {
        &self.gate
    }

    fn append(&self, request: AppendRequest) -> BoxFuture<'_, Result<AppendResult, String>> {
        Box::pin(async move {
            let (pass, leader) = (self.gate.enter_append(request.vote), request.vote.leader_id);
            let answer = self.raft.append_entries(request).await.map_err(|e| e.to_string())?;
            if answer.is_ok() {
                pass.accepted(leader);
            }
            Ok(answer)
        })
    }

    fn vote(&self, request: VoteRequest) -> BoxFuture<'_, Result<VoteResponse, String>> {
        Box::pin(async move {
            let _pass = self.gate.interrupt();
            self.raft.vote(request).await.map_err(|e| e.to_string())
        })
    }

    fn pre_vote(&self, request: VoteRequest) -> BoxFuture<'_, Result<VoteResponse, String>> {
        Box::pin(async move {
            let _pass = self.gate.interrupt();
            self.raft.pre_vote(request).await.map_err(|e| e.to_string())
        })
    }

    fn handle_transfer(&self, request: TransferRequest) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let _pass = self.gate.interrupt();
            let taken =
                self.raft.handle_transfer_leader(request).await.map_err(|e| e.to_string())?;
            taken.map_err(|e| e.to_string())
        })
    }

    fn propose(
        &self,
        command: EntryCommand,
        proposer: Option<Proposer<Proposed>>,
        leader: Option<LeaderId>,
    ) -> BoxFuture<'_, Result<(), ()>> {
        Box::pin(async move {
            let mut write = self.raft.write(command);
            if let Some(proposer) = proposer {
                write = write.responder(proposer);
            }
            if let Some(leader) = leader {
                write = write.with_leader(leader);
            }
            write.await.map_err(drop)
        })
    }

    fn read_round(&self, limit: Duration) -> BoxFuture<'_, Result<(), ()>> {
        Box::pin(async move {
            let fresh = LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(limit);
            let ready = self.raft.get_read_linearizer(fresh).await.map_err(drop)?;
            let applied = ready.try_await_ready(&self.raft, Some(limit)).await.map_err(drop)?;
            applied.map(drop).map_err(drop)
        })
    }

    fn initialize(
        &self,
        members: BTreeMap<u64, EmptyNode>,
    ) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move {
            let _pass = self.gate.interrupt();
            match self.raft.initialize(members).await {
                // Another member was bootstrapped first and has already asked for a vote or sent
                // its log.
                Ok(()) | Err(OpenraftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
                Err(error) => Err(RaftError::Refused(error.to_string())),
            }
        })
    }

    fn add_learner(&self, node: u64) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move {
            let added = self.raft.add_learner(node, EmptyNode::new(), true).await;
            added.map(drop).map_err(|e| RaftError::Refused(e.to_string()))
        })
    }

    fn change(
        &self,
        change: ChangeMembers<u64, EmptyNode>,
    ) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move {
            let changed = self.raft.change_membership(change, false).await;
            changed.map(drop).map_err(|e| RaftError::Refused(e.to_string()))
        })
    }

    fn elect(&self, pre_vote: bool) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let _pass = self.gate.interrupt();
            // A stopped replica does not campaign, so the error does not matter.
            drop(self.raft.trigger().elect(pre_vote).await);
        })
    }

    fn heartbeat(&self) -> BoxFuture<'_, ()> {
        // A stopped replica sends no heartbeats, so the error does not matter.
        Box::pin(async move { drop(self.raft.trigger().heartbeat().await) })
    }

    fn transfer(&self, to: u64) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move { self.raft.trigger().transfer_leader(to).await.map_err(stopped) })
    }

    fn build_checkpoint(&self) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move { self.raft.trigger().snapshot().await.map_err(stopped) })
    }

    fn repeat_checkpoint(&self) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move {
            let builder =
                self.raft.with_state_machine(|machine| Box::pin(machine.get_snapshot_builder()));
            let built = builder.await.map_err(stopped)?.build_snapshot().await;
            let Err(error) = built else { return Ok(()) };

            // No checkpoint can follow a failed one, so this one stops the replica.
            self.build_checkpoint().await?;
            Err(RaftError::Stopped(error.to_string()))
        })
    }

    fn purge(&self, index: u64) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move { self.raft.trigger().purge_log(index).await.map_err(stopped) })
    }

    fn sink(&self) -> BoxFuture<'_, Result<io::Result<Box<dyn SnapshotSink>>, String>> {
        Box::pin(async move {
            let asked = self.raft.with_state_machine(|machine| Box::pin(machine.sink()));
            asked.await.map_err(|e| e.to_string())
        })
    }

    fn install(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        sink: Box<dyn SnapshotSink>,
    ) -> BoxFuture<'_, Result<Vote, String>> {
        Box::pin(async move {
            let _pass = self.gate.interrupt();
            // A snapshot has a queue of its own, and must not overtake the catch-up.
            self.raft.is_initialized().await.map_err(|e| e.to_string())?;

            let snapshot = Snapshot { meta, snapshot: SnapshotData::Sink(sink) };
            let installed =
                self.raft.install_full_snapshot(vote, snapshot).await.map_err(|e| e.to_string())?;
            Ok(installed.vote)
        })
    }

    fn stop(&self) -> BoxFuture<'_, ()> {
        // If the task panicked, the panic has been reported already.
        Box::pin(async move { drop(self.raft.shutdown().await) })
    }

    fn gone(&self) -> BoxFuture<'static, ()> {
        // The core owns the sender, so the channel closes when the core ends. Unlike other channels
        // this one does not change with every entry.
        let mut changes = self.raft.watch_vote_progress();
        Box::pin(async move { while changes.changed().await.is_ok() {} })
    }
}
