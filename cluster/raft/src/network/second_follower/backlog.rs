//! The streams of a host that keep appends back, and when they are released. Pure: a stream is
//! released by dropping it.
//!
//! All are released together, so that their appends share a system call and a sync. `bounded`: that
//! happens after the backlog's wait or after [`BYTES`], and as soon as a commit is overdue.

use fnv::FnvHashMap;
use std::collections::hash_map::Entry;
use std::time::Duration;

use tokio::time::Instant;

use crate::vocabulary::GroupId;

/// Most bytes of entries that gather.
pub(super) const BYTES: usize = 256 << 10;
/// A commit is overdue after so many times the first follower's usual time,
const OVERDUE_FACTOR: u32 = 3;
/// but not before this, because each look wakes the thread.
const OVERDUE_MIN: Duration = Duration::from_millis(4);
/// If so many batches in a row end with an overdue commit, a disk is slow and not only busy. Each
/// write would wait until it is overdue,
const OVERDUE_IN_A_ROW: u32 = 4;
/// so no stream waits for this long.
const PAUSE: Duration = Duration::from_secs(1);

/// Indexes in a leader's log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Positions {
    pub(super) last: Option<u64>,
    pub(super) committed: Option<u64>,
}

/// What [`Backlog::tick`] has found.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Tick {
    /// Streams still wait, and the next tick is due then.
    Again(Instant),
    /// No stream waits any more.
    Ended,
    /// The same, because a commit was overdue.
    Overdue,
}

pub(super) struct Backlog<S> {
    wait: Duration,
    /// At most one stream of each group, or its entries would reach no follower.
    streams: FnvHashMap<GroupId, Waiting<S>>,
    /// When the first of the streams was added.
    since: Option<Instant>,
    /// Bytes of entries that first followers have got since the last release.
    bytes: usize,
    /// The last so many batches have ended with an overdue commit.
    overdue_in_a_row: u32,
    paused_until: Option<Instant>,
}

struct Waiting<S> {
    stream: S,
    /// How long a commit of its group may take.
    limit: Duration,
    awaited: Option<AwaitedCommit>,
}

/// An entry that a tick has found uncommitted.
#[derive(Clone, Copy)]
struct AwaitedCommit {
    index: u64,
    overdue_at: Instant,
}

impl<S> Backlog<S> {
    pub(super) fn new(wait: Duration) -> Self {
        let streams = FnvHashMap::default();
        Self { wait, streams, since: None, bytes: 0, overdue_in_a_row: 0, paused_until: None }
    }

    /// Adds a stream whose group's first follower takes `usual` for an answer. Returns false if the
    /// group has a stream here already, and during a [`PAUSE`].
    pub(super) fn add(&mut self, group: GroupId, stream: S, usual: Duration, now: Instant) -> bool {
        if Some(now) < self.paused_until {
            return false;
        }

        let Entry::Vacant(place) = self.streams.entry(group) else { return false };
        let limit = (OVERDUE_FACTOR * usual).max(OVERDUE_MIN);
        place.insert(Waiting { stream, limit, awaited: None });
        self.since.get_or_insert(now);
        true
    }

    /// Notes further bytes of entries.
    pub(super) fn grow(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= BYTES {
            self.release_all();
        }
    }

    pub(super) fn release(&mut self, group: GroupId) {
        self.streams.remove(&group);
    }

    /// Releases the streams if their time is up, or if a commit is overdue. It samples the
    /// `positions`, so it notices a late commit after one to two times the limit.
    pub(super) fn tick(&mut self, now: Instant, positions: impl Fn(&S) -> Positions) -> Tick {
        let end = self.since.map(|since| since + self.wait);
        let Some(mut next) = end.filter(|end| now < *end && !self.streams.is_empty()) else {
            self.release_all();
            return Tick::Ended;
        };

        for waiting in self.streams.values_mut() {
            let Positions { last, committed } = positions(&waiting.stream);
            let overdue_at = now + waiting.limit;
            let newest = last.map(|index| AwaitedCommit { index, overdue_at });
            let is_open = |awaited: &AwaitedCommit| Some(awaited.index) > committed;
            waiting.awaited = waiting.awaited.filter(is_open).or(newest.filter(is_open));
            next = next.min(waiting.awaited.map_or(overdue_at, |awaited| awaited.overdue_at));
        }

        if next > now {
            return Tick::Again(next);
        }
        let in_a_row = self.overdue_in_a_row.saturating_add(1);
        self.release_all();
        self.overdue_in_a_row = in_a_row;
        self.paused_until = (in_a_row >= OVERDUE_IN_A_ROW).then_some(now + PAUSE);
        Tick::Overdue
    }

    fn release_all(&mut self) {
        if self.since.is_some() {
            self.overdue_in_a_row = 0;
        }
        self.streams.clear();
        (self.since, self.bytes) = (None, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const WAIT: Duration = Duration::from_millis(20);

    /// The streams of groups 1 and 2, whose first follower takes 2 ms.
    fn two_waiting(now: Instant) -> Backlog<()> {
        let mut backlog = Backlog::new(WAIT);
        assert!([1, 2].into_iter().all(|group| backlog.add(GroupId(group), (), 2 * MS, now)));
        backlog
    }

    fn log(last: u64, committed: u64) -> impl Fn(&()) -> Positions {
        move |()| Positions { last: Some(last), committed: Some(committed) }
    }

    #[test]
    fn streams_wait_together_while_commits_go_on() {
        let start = Instant::now();
        let (mut backlog, mut now, mut index) = (two_waiting(start), start, 0);
        assert!(backlog.add(GroupId(3), (), MS, start + MS));

        while let Tick::Again(next) = backlog.tick(now, log(index + 1, index)) {
            assert_eq!(backlog.streams.len(), 3);
            (now, index) = (next, index + 1);
        }
        assert_eq!((now - start, backlog.streams.len()), (WAIT, 0));
    }

    #[test]
    fn an_overdue_commit_releases_them() {
        let start = Instant::now();
        let mut backlog = two_waiting(start);
        assert_eq!(backlog.tick(start, log(7, 7)), Tick::Again(start + 6 * MS));
        assert_eq!(backlog.tick(start + 6 * MS, log(8, 7)), Tick::Again(start + 12 * MS));
        assert_eq!(backlog.tick(start + 9 * MS, log(9, 7)), Tick::Again(start + 12 * MS));

        assert_eq!(backlog.tick(start + 12 * MS, log(9, 7)), Tick::Overdue);
        assert!(backlog.streams.is_empty());
    }

    #[test]
    fn no_stream_waits_for_a_while_if_each_commit_is_overdue() {
        let (mut backlog, mut now) = (Backlog::new(WAIT), Instant::now());
        // Returns whether the write was deferred.
        let mut write = |pause, is_slow| {
            now += pause;
            let is_added = backlog.add(GroupId(1), (), MS, now);
            let positions = log(8, if is_slow { 7 } else { 8 });
            while let Tick::Again(next) = backlog.tick(now, &positions) {
                now = next;
            }
            is_added
        };

        assert!((0..OVERDUE_IN_A_ROW).all(|_| write(WAIT, true)));
        assert!(!write(WAIT, true));
        assert!(write(PAUSE, true) && !write(WAIT, true), "one write tries it again");

        assert!(write(PAUSE, false));
        assert!((0..OVERDUE_IN_A_ROW).all(|_| write(WAIT, true)), "the count begins anew");
    }

    #[test]
    fn enough_bytes_release_them_and_the_next_ones_wait_anew() {
        let start = Instant::now();
        let mut backlog = two_waiting(start);
        backlog.grow(BYTES - 1);
        assert_eq!(backlog.streams.len(), 2);
        backlog.grow(1);
        assert!(backlog.streams.is_empty());

        assert!(backlog.add(GroupId(1), (), WAIT, start + 5 * MS));
        backlog.grow(1);
        assert_eq!(backlog.tick(start + WAIT, log(7, 7)), Tick::Again(start + 5 * MS + WAIT));
    }

    #[test]
    fn a_group_never_defers_both_followers() {
        let now = Instant::now();
        let mut backlog = two_waiting(now);
        assert!(!backlog.add(GroupId(1), (), MS, now));

        backlog.release(GroupId(1));
        assert!(backlog.add(GroupId(1), (), MS, now));
    }
}
