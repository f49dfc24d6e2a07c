//! The commit position that a follower knows, and has not given to openraft's core yet. Pure.
//!
//! Each step of the commit position costs the core a turn and the state machine a batch, and no
//! caller waits for a follower to apply. So a follower commits after several entries, or at the
//! next heartbeat. What it holds back is in its log, and a new leader commits it again.

use openraft::EntryPayload;

use crate::openraft_types::{AppendRequest, LeaderId, LogId, command_bytes};

/// The position is passed on when it has advanced by so many entries,
const ENTRIES: u64 = 8;
/// or when so many bytes have arrived.
const BYTES: usize = 256 << 10;

/// What one follower holds back.
#[derive(Debug, Default)]
pub(crate) struct HeldCommit {
    /// The sender of the last append.
    leader: Option<LeaderId>,
    /// The newest position that it has told,
    told: Option<LogId>,
    /// and the newest that the core has got with an append.
    passed: Option<LogId>,
    /// Bytes that have arrived since.
    bytes: usize,
    /// See [`last_urgent`].
    urgent: Option<LogId>,
}

/// The last entry of an append whose commit followers must learn at once: a change of members, or
/// a blank entry, such as a leader's first.
pub(crate) fn last_urgent(append: &AppendRequest) -> Option<LogId> {
    let mut entries = append.entries.iter();
    entries.rfind(|entry| !matches!(entry.payload, EntryPayload::Normal(_))).map(|it| it.log_id)
}

impl HeldCommit {
    /// Notes an append, and returns the commit position with which it goes to the core.
    pub(crate) fn receive(&mut self, append: &AppendRequest) -> Option<LogId> {
        let leader = Some(append.vote.leader_id);
        let is_first = self.leader != leader;
        if is_first {
            *self = Self { leader, ..Self::default() };
        }
        self.told = self.told.max(append.leader_commit);
        self.bytes += append.entries.iter().map(command_bytes).sum::<usize>();
        self.urgent = self.urgent.max(last_urgent(append));

        let index = |position: Option<LogId>| position.map_or(0, |id| id.index);
        if is_first
            || append.entries.is_empty()
            || self.is_urgent()
            || self.bytes >= BYTES
            || index(self.told) >= index(self.passed) + ENTRIES
        {
            (self.passed, self.bytes) = (self.told, 0);
        }
        self.passed
    }

    /// Whether the core waits for the commit of an [urgent](last_urgent) entry.
    pub(crate) fn is_urgent(&self) -> bool {
        self.urgent > self.passed
    }

    /// The sender of the last append.
    pub(crate) fn leader(&self) -> Option<LeaderId> {
        self.leader
    }

    /// The newest entry that is known to be committed, of a log that ends with `last`. `leader`
    /// says in a heartbeat that all entries before the index `committed` are.
    pub(crate) fn at_heartbeat(
        &self,
        leader: LeaderId,
        committed: u64,
        last: LogId,
    ) -> Option<LogId> {
        // Otherwise the log may have a deposed leader's entries at committed indexes.
        if last.leader_id != leader {
            return None;
        }
        if last.index + 1 == committed {
            return Some(last);
        }
        self.told.filter(|_| self.leader == Some(leader)).map(|told| told.min(last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::openraft_types::{Entry, Vote};
    use crate::vocabulary::LogCommand;

    const LEADER: LeaderId = LeaderId { term: 5, node_id: 1 };

    fn id(index: u64) -> LogId {
        LogId::new(LEADER, index)
    }

    /// The entry at `index`, from a leader that has committed all before it.
    fn append(index: u64, bytes: usize) -> AppendRequest {
        let command = LogCommand::new(Default::default(), vec![0; bytes].into());
        AppendRequest {
            vote: Vote { leader_id: LEADER, committed: true },
            prev_log_id: Some(id(index - 1)),
            leader_commit: Some(id(index - 1)),
            entries: vec![Entry {
                log_id: id(index),
                payload: EntryPayload::Normal(command.into()),
            }],
        }
    }

    #[test]
    fn the_position_is_passed_on_in_batches() {
        let mut held = HeldCommit::default();
        let mut receive = |append| held.receive(&append).expect("a position").index;
        let passed = Vec::from_iter((1..=10).map(|index| receive(append(index, 4096))));
        assert_eq!(passed, [0, 0, 0, 0, 0, 0, 0, 0, 8, 8]);

        assert_eq!(receive(append(11, BYTES)), 10);
        assert_eq!(receive(append(12, 4096)), 10);
        assert_eq!(receive(AppendRequest { entries: Vec::new(), ..append(13, 0) }), 12);

        let entries = vec![Entry { log_id: id(13), payload: EntryPayload::Blank }];
        assert_eq!(receive(AppendRequest { entries, ..append(13, 0) }), 12);
        assert_eq!([14, 15].map(|index| receive(append(index, 1))), [13, 13]);
    }

    #[test]
    fn a_heartbeat_commits_only_a_log_that_ends_with_an_entry_of_its_leader() {
        let mut held = HeldCommit::default();
        [1, 2, 3].into_iter().for_each(|index| _ = held.receive(&append(index, 1)));
        assert_eq!(held.at_heartbeat(LEADER, 4, id(3)), Some(id(3)));
        assert_eq!(held.at_heartbeat(LEADER, 3, id(3)), Some(id(2)));
        assert_eq!(held.at_heartbeat(LEADER, 9, id(3)), Some(id(2)));

        let next = LeaderId { term: 6, node_id: 2 };
        assert_eq!(held.at_heartbeat(next, 4, id(3)), None);
    }
}
