use super::Kind::{GivenUp, Read, Write};
use super::*;

/// Each operation is: kind, value, epoch, start and end.
fn is_allowed(operations: &[(Kind, Value, u64, Range<u64>)]) -> bool {
    let at = |number| Moment(Duration::ZERO, number);
    let operation = |(kind, value, epoch, time): &(Kind, Value, u64, Range<u64>)| Operation {
        kind: *kind,
        first: 7,
        values: vec![*value],
        epoch: Some(*epoch),
        time: at(time.start)..at(time.end),
    };
    check(&[0; SECTORS], &operations.iter().map(operation).collect::<Vec<_>>()).is_ok()
}

#[test]
fn an_answered_write_is_never_lost() {
    assert!(is_allowed(&[(Write, 1, 1, 1..3), (Read, 0, 1, 2..4), (Read, 1, 1, 5..6)]));
    assert!(!is_allowed(&[(Write, 1, 1, 1..2), (Read, 0, 1, 3..4)]));
    assert!(!is_allowed(&[(Read, 1, 1, 1..2), (Write, 1, 1, 3..4)]));
}

#[test]
fn a_write_takes_effect_once_in_each_session() {
    let a_b = [(Read, 1, 1, 2..3), (Write, 2, 1, 4..5), (Read, 2, 1, 6..7)];
    assert!(!is_allowed(&[&a_b[..], &[(Write, 1, 1, 1..9), (Read, 1, 1, 10..11)]].concat()));

    let sent_again = [(GivenUp, 1, 1, 1..8), (Write, 1, 2, 9..10), (Read, 1, 2, 11..12)];
    assert!(is_allowed(&[a_b, sent_again].concat()));
}

#[test]
fn a_write_that_was_given_up_may_come_late_but_not_after_newer_requests() {
    let given_up = (GivenUp, 1, 1, 1..2);
    assert!(is_allowed(&[given_up.clone(), (Read, 0, 1, 3..4), (Read, 1, 1, 5..6)]));
    assert!(!is_allowed(&[given_up.clone(), (Write, 2, 1, 3..4), (Read, 1, 1, 5..6)]));
    assert!(!is_allowed(&[given_up, (Read, 0, 2, 3..4), (Read, 1, 2, 5..6)]));
}

#[test]
fn an_older_session_is_not_served_after_a_newer_one() {
    assert!(is_allowed(&[(Read, 0, 2, 1..3), (Read, 0, 1, 2..4)]));
    assert!(!is_allowed(&[(Read, 0, 2, 1..2), (Read, 0, 1, 3..4)]));
}

#[test]
fn an_older_session_reads_nothing_stale_after_a_write_of_a_newer_one() {
    let write = (Write, 1, 2, 2..3);
    assert!(is_allowed(&[write.clone(), (Read, 0, 1, 1..5)]));
    assert!(!is_allowed(&[write.clone(), (Read, 0, 1, 4..5)]));
    assert!(!is_allowed(&[write, (Read, 1, 1, 1..5)]));
}

#[test]
fn no_read_goes_back_in_time() {
    for write in [(Write, 1, 1, 1..9), (GivenUp, 1, 1, 1..2)] {
        assert!(is_allowed(&[write.clone(), (Read, 1, 1, 3..5), (Read, 0, 1, 4..6)]));
        assert!(!is_allowed(&[write, (Read, 1, 1, 3..4), (Read, 0, 1, 5..6)]));
    }
}
