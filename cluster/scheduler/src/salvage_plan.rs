//! Decides which copysets must be salvaged, and which replica survives in each. Pure.

mod data_losses;

pub use data_losses::{DataLoss, DataLosses};

use super::completeness::Completeness;
use super::topology::Topology;
use spline_metadata::MetaState;
use spline_metadata::command::salvage::Restart;
use spline_metadata::record::Copyset;
use spline_metadata::record::is_majority;
use spline_metadata::record::salvage::{Stamp, Start};
use spline_metadata::refusal::Refusal;
use spline_types::{ChunkserverId, CopysetId, LogPosition, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// A chunkserver that was silent for less may only be restarting, unless it was declared lost.
const SILENCE_MIN: Duration = Duration::from_mins(1);
/// The terms of a salvaged copyset begin so much higher. No number of elections gets there.
pub const TERM_STEP: u64 = 1 << 32;

/// The copysets that have no quorum without the lost chunkservers.
pub type Plan = BTreeMap<CopysetId, PlannedRestart>;

/// How a copyset without a quorum is restarted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlannedRestart {
    /// What the log records of it.
    pub restart: Restart,
    /// The end of the survivor's log.
    pub log_end: Option<LogPosition>,
    /// The survivor has all changes with a lower stamp.
    pub complete_before: Stamp,
}

/// What a plan is made from.
pub struct Planner<'a> {
    /// The metadata.
    pub state: &'a MetaState,
    /// What the chunkservers have reported.
    pub topology: &'a Topology,
    /// What shows that a survivor has all writes.
    pub completeness: &'a Completeness,
    /// The chunkservers that an operator has named.
    pub lost: &'a BTreeSet<ChunkserverId>,
    /// The time of the plan.
    pub now: Instant,
}

impl Planner<'_> {
    /// # Errors
    /// `NotFound`; `Precondition` if a named chunkserver may still run, or one that is not named
    /// might bring a quorum back.
    pub fn plan(&self) -> Result<Plan, Refusal> {
        self.lost.iter().try_for_each(|id| self.ensure_lost(*id))?;

        let mut plan = Plan::new();
        for (id, row) in self.state.copysets() {
            if self.has_quorum(id, row) {
                continue;
            }
            let is_concerned = row.holders().any(|replica| self.is_lost(id, replica));
            let is_awaited =
                |replica: &ReplicaId| !self.is_lost(id, *replica) && !self.runs(id, *replica);
            match row.replicas.iter().copied().find(is_awaited) {
                _ if !is_concerned => {}
                Some(replica) => return Err(awaited(id, replica.chunkserver())),
                None => _ = plan.insert(id, self.restart(id, row, plan.len())?),
            }
        }
        Ok(plan)
    }

    fn ensure_lost(&self, id: ChunkserverId) -> Result<(), Refusal> {
        let Some(server) = self.state.chunkserver(id) else {
            return Err(Refusal::not_found(format!(
                "no such chunkserver, see spline cluster status: id={id}"
            )));
        };
        let silent_for = self.topology.silent_for(id, self.now);
        if server.gone || silent_for >= SILENCE_MIN {
            return Ok(());
        }
        let why = if self.topology.server(id).is_some() {
            "was heard within a minute"
        } else {
            "may have run within a minute, before this metadata server began to lead"
        };
        let seconds = silent_for.as_secs();
        Err(Refusal::precondition(format!(
            "chunkserver {id} {why}, so its data may not be lost: if it is, try again in {} s: \
             silent_for={seconds}s",
            SILENCE_MIN.as_secs() - seconds
        )))
    }

    fn is_lost(&self, copyset: CopysetId, replica: ReplicaId) -> bool {
        let id = replica.chunkserver();
        self.lost.contains(&id)
            || self.state.chunkserver(id).is_none_or(|server| server.banned)
            || self.topology.has_lost(copyset, replica)
    }

    /// A replica that is not reported yet counts, because its chunkserver is about to make it.
    fn runs(&self, copyset: CopysetId, replica: ReplicaId) -> bool {
        !self.is_lost(copyset, replica)
            && self.topology.can_store(replica.chunkserver(), self.now)
            && !self.topology.is_absent(copyset, replica)
    }

    fn has_quorum(&self, id: CopysetId, row: &Copyset) -> bool {
        let has_majority = |voters: &Vec<ReplicaId>| {
            let running = voters.iter().filter(|replica| self.runs(id, **replica));
            is_majority(running.count(), voters.len())
        };
        // A change whose newcomers do not vote yet is simply cancelled.
        let is_settled = self.topology.leader(id, self.now).is_some_and(|it| it.learners.is_some());
        let sets = row.voter_sets();
        sets.iter().take(if is_settled { 1 } else { sets.len() }).all(has_majority)
    }

    /// Empty copysets are spread by their `turn`.
    fn restart(
        &self,
        id: CopysetId,
        row: &Copyset,
        turn: usize,
    ) -> Result<PlannedRestart, Refusal> {
        let running = Vec::from_iter(
            (row.holders().filter(|replica| self.runs(id, *replica)))
                .filter_map(|replica| self.topology.running(id, replica)),
        );
        let votes = |replica| row.replicas.contains(&replica);
        let survivor = (running.iter())
            .filter(|held| votes(held.replica) || held.durable.is_some())
            .max_by_key(|held| (held.durable, votes(held.replica)));
        let start = match survivor {
            Some(held) => Start::Survivor(held.replica),
            None => Start::Empty(self.place(id, row, turn)?),
        };

        // The newest log has all committed entries that the others have.
        let voters = running.iter().filter(|held| votes(held.replica));
        // What was found before the last promotion says nothing of the new voter.
        let complete = voters
            .map(|it| self.completeness.before(self.state, it.replica.chunkserver()))
            .filter(|stamp| *stamp > row.promoted_at);
        let newest = running.iter().map(|held| held.term).fold(row.term, u64::max);
        let term = (newest.max(self.topology.term(id)) / TERM_STEP + 1) * TERM_STEP;
        Ok(PlannedRestart {
            restart: Restart { copyset: id, start, term },
            log_end: survivor.and_then(|held| held.durable),
            complete_before: complete.max().unwrap_or_default(),
        })
    }

    fn place(&self, id: CopysetId, row: &Copyset, turn: usize) -> Result<ChunkserverId, Refusal> {
        let Self { state, topology, lost, now, .. } = *self;
        let usable = Vec::from_iter(state.chunkservers().filter(|server| {
            !(server.gone || server.draining || lost.contains(&server.id))
                && state.pools().has(row.pool, server)
                && topology.can_store(server.id, now)
        }));
        let place = turn.checked_rem(usable.len()).map(|at| usable[at].id);
        place.ok_or_else(|| {
            Refusal::precondition(format!(
                "a copyset has no replica left, and its pool no chunkserver on which it could begin \
                 empty: add a disk first: copyset={id} pool={}",
                state.pools().get(row.pool).name
            ))
        })
    }
}

fn awaited(copyset: CopysetId, id: ChunkserverId) -> Refusal {
    Refusal::precondition(format!(
        "the replica on chunkserver {id} does not run, and may have newer data than the others: \
         start or restart that chunkserver; name it too only if its data is lost: copyset={copyset}"
    ))
}
