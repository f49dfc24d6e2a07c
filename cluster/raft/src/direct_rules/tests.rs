//! Each rule with the case that it is for.

use super::*;
use crate::openraft_types::Vote;
use crate::proposal_quota::EntryCommand;
use crate::vocabulary::LogCommand;

const LEADER: LeaderId = LeaderId { term: 5, node_id: 1 };
const EARLIER: LeaderId = LeaderId { term: 4, node_id: 2 };

fn id(index: u64) -> LogId {
    LogId::new(LEADER, index)
}

fn append(indexes: Range<u64>, bytes: usize) -> AppendRequest {
    let command = LogCommand::new(Default::default(), vec![0; bytes].into());
    let entry =
        |at| Entry { log_id: id(at), payload: EntryPayload::Normal(command.clone().into()) };
    AppendRequest {
        vote: Vote { leader_id: LEADER, committed: true },
        prev_log_id: Some(id(indexes.start - 1)),
        leader_commit: Some(id(indexes.start - 1)),
        entries: indexes.map(entry).collect(),
    }
}

fn following() -> Following {
    let mut following = Following::default();
    following.accepted(LEADER, following.ended());
    following
}

#[test]
fn only_commands_that_continue_the_accepted_leader_pass_by() {
    let next = || append(5..7, 1);
    assert!(following().allows(&next()) && !Following::default().allows(&next()));

    let changes: [fn(&mut AppendRequest); 5] = [
        |append| append.entries.clear(),
        |append| append.entries[1].payload = EntryPayload::Blank,
        |append| append.entries[1].log_id.index += 1,
        |append| append.prev_log_id = Some(LogId::new(EARLIER, 4)),
        |append| append.vote.leader_id = EARLIER,
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut append = next();
        change(&mut append);
        assert!(!following().allows(&append), "change {number}");
    }
}

#[test]
fn only_an_append_from_after_an_interruption_ends_it() {
    let (mut following, next) = (following(), append(5..6, 1));
    let before = following.ended();
    following.begin_interruption();
    let during = following.ended();
    following.accepted(LEADER, during);
    assert!(!following.allows(&next));

    following.end_interruption();
    [before, during].into_iter().for_each(|begun| following.accepted(LEADER, begun));
    assert!(!following.allows(&next));

    following.accepted(LEADER, following.ended());
    assert!(following.allows(&next));
}

#[test]
fn a_catch_up_has_all_entries_and_the_newest_commit() {
    let mut following = following();
    assert!(following.appended(append(5..7, 1), 3).is_none());
    assert!(!following.allows(&append(8..9, 1)), "the catch-up would have a gap");

    let catch_up = following.appended(append(7..8, 1), 3).expect("is due");
    let ids = Vec::from_iter(catch_up.entries.iter().map(|entry| entry.log_id));
    assert_eq!(ids, [5, 6, 7].map(id));
    assert_eq!((catch_up.prev_log_id, catch_up.leader_commit), (Some(id(4)), Some(id(6))));

    assert!(following.take_catch_up().is_none());
    assert!(following.appended(append(8..9, BYTES - 1), 3).is_none());
    assert!(following.appended(append(9..10, 1), 3).is_some());
}

#[test]
fn many_tiny_commands_make_a_catch_up_due() {
    let command = entry_bundle::tie(&vec![LogCommand::default(); COMMANDS as usize / 2]);
    let bundle = EntryCommand { command, permit: None, kind: EntryKind::Bundle };
    let mut following = following();
    let are_due = [5, 6].map(|index| {
        let mut append = append(index..index + 1, 0);
        append.entries[0].payload = EntryPayload::Normal(bundle.clone());
        following.appended(append, 48).is_some()
    });
    assert_eq!(are_due, [false, true]);
}

fn synced(node: u64, index: u64) -> Synced {
    Synced { node: NodeId(node), last: id(index) }
}

/// Has the ids 10 to 13. The third voter lacks entry 9.
fn reservation() -> Reservation {
    let voters = [synced(1, 9), synced(2, 9), synced(3, 8)];
    let mut reservation = Reservation::new(LEADER, voters, id(9)).expect("of its own term");
    assert!(reservation.fill(1).is_none() && reservation.extend(id(10), 4));
    reservation
}

#[test]
fn a_leader_counts_no_entry_of_another_term() {
    let behind = Synced { node: NodeId(3), last: LogId::new(EARLIER, 8) };
    assert!(Reservation::new(LEADER, [synced(1, 9), synced(2, 9), behind], id(9)).is_none());
}

#[test]
fn each_id_is_filled_once_and_in_order() {
    let mut reservation = reservation();
    assert!(!reservation.extend(id(15), 1) && !reservation.extend(LogId::new(EARLIER, 14), 1));
    assert!(reservation.extend(id(14), 1));

    let filled = Vec::from_iter(std::iter::from_fn(|| reservation.fill(1)));
    assert_eq!(filled, [10, 11, 12, 13, 14].map(id));
    assert!(reservation.free().is_empty());
}

#[test]
fn any_two_voters_commit_and_none_alone() {
    for (one, other) in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
        let mut reservation = reservation();
        reservation.note_synced(synced(one, 12));
        reservation.note_synced(synced(4, 12));
        assert_eq!(reservation.committed(), None);

        reservation.note_synced(synced(other, 11));
        reservation.note_synced(synced(other, 10));
        assert_eq!(reservation.committed(), Some(10..=11));
    }
}

#[test]
fn the_core_reads_in_steps_what_all_voters_have() {
    let mut reservation = reservation();
    [1, 2].into_iter().for_each(|node| reservation.note_synced(synced(node, 13)));
    assert!(!reservation.widen_readable(1));

    reservation.note_synced(synced(3, 11));
    assert!(!reservation.widen_readable(3) && reservation.readable() == 10);
    assert!(reservation.widen_readable(2) && reservation.readable() == 12);

    reservation.fill(BYTES);
    reservation.note_synced(synced(3, 12));
    assert!(reservation.widen_readable(48) && reservation.readable() == 13);
}
