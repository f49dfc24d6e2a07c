//! Whether a member keeps up with its leader.
//!
//! Called by [`super::Topology`] with each report of the member. Pure. Under load a member is
//! always some entries behind, and both report at different moments. So entries are not counted.
//! The leader's position is noted as a mark, and the time counts that the member takes to get
//! there. It is easier to stay level than to become level, so that the answer does not flap.

use std::time::{Duration, Instant};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Status {
    /// It has not reached a mark of this metadata leader yet.
    #[default]
    Unproven,
    Level,
    Behind,
}

/// How one member follows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct FollowerLag {
    status: Status,
    /// An index that the leader had applied and the member not, and when that was.
    mark: Option<(u64, Instant)>,
}

impl FollowerLag {
    /// Of a leader, and of a replica without a vote: it gets one only when it has caught up.
    pub(super) const LEVEL: Self = Self { status: Status::Level, mark: None };
    /// Of a member that was away, or needs a snapshot.
    pub(super) const BEHIND: Self = Self { status: Status::Behind, mark: None };

    /// Takes a report. A level member may take up to `limit` for a mark; one that is behind must
    /// reach a mark in half of that.
    pub(super) fn step(self, applied: u64, leaders: u64, limit: Duration, now: Instant) -> Self {
        if applied >= leaders {
            return Self::LEVEL;
        }
        let (mark, since) = self.mark.unwrap_or((leaders, now));
        let allowed = match self.status {
            Status::Unproven => limit / 3,
            Status::Level => limit,
            Status::Behind => limit / 2,
        };
        let status = match (now.saturating_duration_since(since) <= allowed, applied >= mark) {
            (true, true) => Status::Level,
            (true, false) | (false, true) => self.status,
            (false, false) => Status::Behind,
        };
        Self { status, mark: Some(if applied >= mark { (leaders, now) } else { (mark, since) }) }
    }

    pub(super) fn is_level(self) -> bool {
        self.status == Status::Level
    }

    pub(super) fn is_behind(self) -> bool {
        self.status == Status::Behind
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The leader applies 10,000 entries a second; the member is `delay` seconds after it. Returns
    /// the seconds in which it lags.
    fn lagging(mut pace: FollowerLag, delay: impl Fn(u64) -> u64) -> Vec<u64> {
        let start = Instant::now();
        let lags = |second: &u64| {
            let leaders = (100 + second) * 10_000;
            let now = start + Duration::from_secs(*second);
            pace =
                pace.step(leaders - delay(*second) * 10_000, leaders, Duration::from_secs(10), now);
            pace.is_behind()
        };
        (0..60).filter(lags).collect()
    }

    #[test]
    fn a_busy_member_does_not_flap() {
        assert_eq!(lagging(FollowerLag::default(), |_| 1), [0; 0]);
        assert_eq!(
            lagging(FollowerLag::LEVEL, |second| 1 + second % 8),
            [0; 0],
            "its disk stalls again and again"
        );
        assert_eq!(lagging(FollowerLag::LEVEL, |_| 7), [0; 0]);
        assert_eq!(lagging(FollowerLag::BEHIND, |_| 7).len(), 60);
    }

    #[test]
    fn a_member_lags_from_standing_still_until_it_has_caught_up() {
        assert_eq!(lagging(FollowerLag::LEVEL, |second| second), (12..60).collect::<Vec<_>>());
        assert_eq!(lagging(FollowerLag::default(), |_| 90), (4..60).collect::<Vec<_>>());
        assert_eq!(
            lagging(FollowerLag::BEHIND, |second| if second < 20 { 50 } else { 1 }),
            (0..=20).collect::<Vec<_>>()
        );
    }
}
