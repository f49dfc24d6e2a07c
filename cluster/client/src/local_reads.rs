//! When a session may read from the replica on this host instead of the leader. Pure; called by
//! `volume`.
//!
//! `no_stale_read`: under a grant, no other session changes the volume. So the replica has the
//! right data for a range if it has applied the log up to the first grant, and up to this session's
//! last change of that range. Recent changes are listed, and reads that overlap them go to the
//! leader. The others are summed up in one index, which the replica must have reached.

use fnv::FnvHashMap;
use spline_process::clock::Moment;
use spline_types::{ByteRange, CopysetId};
use spline_wire::chunk_messages::GRANT;
use std::collections::VecDeque;
use std::time::Duration;

/// So long before its end a grant is renewed.
const RENEW_AHEAD: Duration = Duration::from_millis(100);
/// Meanwhile one read in this time goes to the leader for that.
const RENEW_EVERY: Duration = Duration::from_millis(50);
/// How long a change is listed. A healthy follower has applied it long before.
const LISTED_FOR: Duration = Duration::from_secs(1);
/// Most listed changes of a copyset (`bounded`).
const LISTED_MAX: usize = 256;
/// After a refusal, the leader is asked for so long. The replica may only lack a heartbeat.
const REFUSED_PAUSE: Duration = Duration::from_millis(250);

/// What a read sees.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Subject {
    /// This range of the session's volume.
    Volume(ByteRange),
    /// A snapshot. The first grant tells that followers answer, and it never runs out.
    Snapshot,
}

/// What one session knows of its copysets.
#[derive(Debug, Default)]
pub(crate) struct LocalReads {
    copysets: FnvHashMap<CopysetId, CopysetReads>,
}

/// What it knows of one.
#[derive(Debug, Default)]
pub(crate) struct CopysetReads {
    granted_until: Option<Moment>,
    renewed_at: Option<Moment>,
    /// The highest index of the first grant and of the changes that are not listed.
    needed: u64,
    /// The leader's index at its first answer for a snapshot.
    needed_for_snapshots: Option<u64>,
    /// Oldest first.
    changes: VecDeque<Change>,
    /// A change has failed, and may be applied at any time.
    has_failed: bool,
    paused_until: Option<Moment>,
}

#[derive(Debug)]
struct Change {
    range: ByteRange,
    index: u64,
    at: Moment,
}

impl LocalReads {
    pub(crate) fn of(&mut self, copyset: CopysetId) -> &mut CopysetReads {
        self.copysets.entry(copyset).or_default()
    }
}

impl CopysetReads {
    /// The index that the local replica needs for a read; `None` if the read goes to the leader.
    /// The caller must also know that no change of the range is running.
    pub(crate) fn needed(&mut self, subject: Subject, now: Moment) -> Option<u64> {
        if self.paused_until > Some(now) {
            return None;
        }
        let Subject::Volume(range) = subject else { return self.needed_for_snapshots };
        if self.granted_until <= Some(now) {
            return None;
        }
        if self.wants_grant(subject, now) && self.renewed_at < Some(now.before(RENEW_EVERY)) {
            self.renewed_at = Some(now);
            return None;
        }

        self.unlist(now);
        self.is_unchanged(range).then_some(self.needed)
    }

    /// Whether no listed change overlaps a range, and none has failed.
    pub(crate) fn is_unchanged(&self, range: ByteRange) -> bool {
        !self.has_failed && !self.changes.iter().any(|change| change.range.overlaps(range))
    }

    /// Whether a read that goes to the leader should ask for a grant.
    pub(crate) fn wants_grant(&self, subject: Subject, now: Moment) -> bool {
        match subject {
            Subject::Volume(_) => !self.has_failed && self.granted_until < Some(now + RENEW_AHEAD),
            Subject::Snapshot => self.needed_for_snapshots.is_none(),
        }
    }

    /// Notes a grant for a request that began at `asked`.
    pub(crate) fn note_grant(&mut self, subject: Subject, applied: u64, asked: Moment) {
        if subject == Subject::Snapshot {
            self.needed_for_snapshots.get_or_insert(applied);
            return;
        }

        if self.granted_until.is_none() {
            self.needed = self.needed.max(applied);
        }
        self.granted_until = self.granted_until.max(Some(asked + GRANT));
    }

    /// Notes that the local replica has not answered a read.
    pub(crate) fn note_refusal(&mut self, now: Moment) {
        self.paused_until = Some(now + REFUSED_PAUSE);
    }

    /// Notes that a change is applied, at `index` or before.
    pub(crate) fn note_change(&mut self, range: ByteRange, index: u64, now: Moment) {
        if self.granted_until.is_some_and(|until| now < until + LISTED_FOR) {
            self.changes.push_back(Change { range, index, at: now });
        } else {
            self.needed = self.needed.max(index);
        }
        self.unlist(now);
    }

    /// Notes that a change has ended without a known place in the log.
    pub(crate) fn note_failure(&mut self) {
        self.has_failed = true;
    }

    fn unlist(&mut self, now: Moment) {
        while let Some(oldest) = self.changes.front()
            && (self.changes.len() > LISTED_MAX || now >= oldest.at + LISTED_FOR)
        {
            self.needed = self.needed.max(oldest.index);
            self.changes.pop_front();
        }
        if self.changes.is_empty() {
            self.changes = VecDeque::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(number: u64) -> ByteRange {
        ByteRange::new(number << 12, 1 << 12).expect("fits")
    }

    fn of(number: u64) -> Subject {
        Subject::Volume(block(number))
    }

    #[test]
    fn a_grant_counts_from_its_request_and_one_read_renews_it() {
        let (mut reads, start) = (CopysetReads::default(), Moment::now());
        assert_eq!(reads.needed(of(0), start), None);
        reads.note_grant(of(0), 7, start);
        assert_eq!(reads.needed(of(0), start), Some(7));
        assert_eq!(reads.needed(Subject::Snapshot, start), None);

        let late = start + (GRANT - RENEW_EVERY);
        assert!(!reads.wants_grant(of(0), start) && reads.wants_grant(of(0), late));
        assert_eq!([reads.needed(of(0), late), reads.needed(of(0), late)], [None, Some(7)]);
        assert_eq!(reads.needed(of(0), start + GRANT), None);

        reads.note_grant(of(0), 99, late);
        assert_eq!(reads.needed(of(0), start + GRANT), Some(7), "only own changes came since");
    }

    #[test]
    fn each_change_is_listed_or_needed() {
        let (mut reads, start) = (CopysetReads::default(), Moment::now());
        reads.note_change(block(0), 8, start);
        reads.note_grant(of(0), 7, start);
        reads.note_change(block(1), 9, start);
        assert_eq!([0, 1].map(|number| reads.needed(of(number), start)), [Some(8), None]);

        (0..LISTED_MAX).for_each(|_| reads.note_change(block(2), 10, start));
        assert_eq!([1, 2].map(|number| reads.needed(of(number), start)), [Some(9), None]);

        let later = start + LISTED_FOR;
        reads.note_grant(of(0), 99, later);
        assert_eq!(reads.needed(of(2), later), Some(10));
    }

    #[test]
    fn a_refusal_counts_for_a_while_and_a_failed_change_for_good() {
        let (mut reads, start) = (CopysetReads::default(), Moment::now());
        reads.note_grant(Subject::Snapshot, 7, start);
        assert_eq!(reads.needed(of(0), start), None);
        reads.note_refusal(start);
        assert_eq!(reads.needed(Subject::Snapshot, start), None);

        let later = start + REFUSED_PAUSE;
        reads.note_failure();
        reads.note_grant(of(0), 8, later);
        assert_eq!(reads.needed(of(0), later), None);
        assert_eq!(reads.needed(Subject::Snapshot, later), Some(7));
    }
}
