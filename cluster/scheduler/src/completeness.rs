//! Finds out up to which stamp the replicas of each chunkserver are complete. If one is the last
//! replica of its copyset later, the volumes that were closed before are intact. Pure.
//!
//! The rule is that of Raft's elections: a log has all committed entries if it is at least as new
//! as the logs of a majority. So no leader has to be trusted.

use super::topology::Topology;
use spline_metadata::MetaState;
use spline_metadata::record::Copyset;
use spline_metadata::record::salvage::Stamp;
use spline_types::{ChunkserverId, CopysetId, LogPosition, ReplicaId};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A round waits so long for chunkservers that lag, before a newer stamp begins the next.
const ROUND_LIMIT: Duration = Duration::from_secs(5);

/// The soft state of one leadership.
#[derive(Debug, Default)]
pub struct Completeness {
    round: Option<Round>,
    complete_before: BTreeMap<ChunkserverId, Stamp>,
}

#[derive(Debug)]
struct Round {
    /// The next stamp when it began.
    stamp: Stamp,
    /// The metadata's revision then. A report that knows it was made later.
    revision: u64,
    begun: Instant,
    /// For each copyset, the newest log of a majority of such reports.
    marks: BTreeMap<CopysetId, Option<LogPosition>>,
}

impl Completeness {
    /// The voters on a chunkserver have all changes with a lower stamp than this.
    pub fn before(&self, state: &MetaState, id: ChunkserverId) -> Stamp {
        let logged = state.chunkserver(id).map(|server| server.progress.complete_before);
        logged.max(self.complete_before.get(&id).copied()).unwrap_or_default()
    }

    /// Forgets what is known of a chunkserver, because its directory was put back.
    pub fn forget(&mut self, id: ChunkserverId) {
        self.complete_before.remove(&id);
        self.round = None;
    }

    /// Looks at the last reports. `revision` is at least that of `state`.
    pub fn step(&mut self, state: &MetaState, revision: u64, topology: &Topology, now: Instant) {
        let stamp = state.last_stamp().next();
        let up = state.chunkservers().map(|server| server.id).filter(|id| topology.is_up(*id, now));
        let behind = Vec::from_iter(up.filter(|id| self.before(state, *id) < stamp));
        if behind.is_empty() {
            return;
        }

        let goes_on = |round: &Round| {
            let is_awaited = behind.iter().any(|id| self.before(state, *id) < round.stamp);
            round.stamp == stamp || (is_awaited && now < round.begun + ROUND_LIMIT)
        };
        if !self.round.as_ref().is_some_and(goes_on) {
            self.round = None;
        }
        let marks = BTreeMap::new();
        let round = self.round.get_or_insert(Round { stamp, revision, begun: now, marks });

        for id in behind {
            if state.copysets_of(id).all(|(copyset, row)| round.has_all(id, copyset, row, topology))
            {
                self.complete_before.insert(id, round.stamp);
            }
        }
    }
}

impl Round {
    /// Whether the voters of a copyset on a chunkserver have what was committed before the round.
    fn has_all(
        &mut self,
        id: ChunkserverId,
        copyset: CopysetId,
        row: &Copyset,
        topology: &Topology,
    ) -> bool {
        // A replica that is lost will be no survivor, and one that joins gets a stamp when it
        // votes.
        let mut own = (row.replicas.iter()).filter(|replica| {
            replica.chunkserver() == id && !topology.has_lost(copyset, **replica)
        });
        own.all(|replica| {
            let held = topology.running(copyset, *replica);
            held.zip(self.mark(copyset, row, topology)).is_some_and(|(it, mark)| it.durable >= mark)
        })
    }

    /// `None` until a majority has reported.
    fn mark(
        &mut self,
        copyset: CopysetId,
        row: &Copyset,
        topology: &Topology,
    ) -> Option<Option<LogPosition>> {
        if let Some(mark) = self.marks.get(&copyset) {
            return Some(*mark);
        }
        let log_end = |replica: &ReplicaId| {
            let report = topology.last_report(replica.chunkserver())?;
            let held = topology.running(copyset, *replica)?;
            (report.after_revision >= self.revision).then_some(held.durable)
        };

        let mut mark = None;
        for voters in row.voter_sets() {
            let ends = Vec::from_iter(voters.iter().filter_map(log_end));
            if 2 * ends.len() <= voters.len() {
                return None;
            }
            mark = ends.into_iter().fold(mark, Option::max);
        }
        self.marks.insert(copyset, mark);
        Some(mark)
    }
}
