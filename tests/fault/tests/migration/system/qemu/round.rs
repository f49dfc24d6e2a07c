//! What happens during each migration. Has no side effects.

use {Moment::*, Round::*, Side::*};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Side {
    Source,
    Destination,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Moment {
    /// The guest runs on the source, and its memory is being sent.
    PreCopy,
    /// The guest is stopped, and the rest of its memory is not sent yet.
    Switchover,
    /// The destination has the whole guest, but has not started it.
    Arrived,
    /// The guest runs on the destination, and has just taken the first of its volumes over.
    Resumed,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Round {
    Plain,
    /// A gateway gets kill -9, and is started again.
    Kill(Side, Moment),
    Upgrade(Side, Moment),
    /// The guest stays on the source.
    Cancel(Moment),
}

/// The rounds of `make test-system`.
pub(super) const SHORT: [Round; 5] = [
    Plain,
    Cancel(Switchover),
    Kill(Destination, Resumed),
    Kill(Source, PreCopy),
    Upgrade(Destination, Switchover),
];

/// There and back so many times, with faults in between: a quarter as many of each sort, but at
/// least one at each moment on each side.
pub(super) fn long(trips: usize) -> Vec<Round> {
    let everywhere = |fault: fn(Side, Moment) -> Round| {
        [PreCopy, Switchover, Resumed]
            .map(|moment| [fault(Source, moment), fault(Destination, moment)])
            .concat()
    };
    let sorts = [
        everywhere(Kill),
        [PreCopy, Switchover, Arrived].map(Cancel).to_vec(),
        everywhere(Upgrade),
    ];
    let mut faults =
        sorts.iter().flat_map(|sort| sort.iter().copied().cycle().take(sort.len().max(trips / 4)));
    let mut rounds: Vec<Round> =
        (0..trips).flat_map(|_| [Plain, Plain].into_iter().chain(faults.next())).collect();
    rounds.extend(faults);
    rounds
}
