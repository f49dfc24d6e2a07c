//! Whether a peer can be reached. The log says when it is lost, when it is back, and every few
//! minutes in between, however often connections are tried.
//!
//! Told by `peers`. Must never know connections.

use spline_types::lock::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::vocabulary::HostId;

/// A peer that is back this soon was only restarted, or its connection broke. That is not logged.
const GRACE: Duration = Duration::from_secs(1);
/// How often the log repeats that a peer is still away.
const REMIND_EVERY: Duration = Duration::from_secs(600);
/// A peer that was not tried for this long no longer counts as lost. Members of one group try each
/// other far more often.
const TRIED_LATELY: Duration = Duration::from_secs(5);
/// Pauses between attempts. They grow while the peer is away: short at first, so that a peer that
/// is starting is found at once.
const PAUSES: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(50)..=Duration::from_millis(500);

/// What is known of one peer.
pub(crate) struct Reachability {
    host: HostId,
    /// Whether `outage` has a value. Read with every answer, without the lock.
    is_away: AtomicBool,
    outage: Mutex<Option<Outage>>,
}

struct Outage {
    since: Instant,
    /// The last attempt.
    tried: Instant,
    logged_at: Option<Instant>,
}

impl Reachability {
    pub(crate) fn new(host: HostId) -> Reachability {
        Reachability { host, is_away: AtomicBool::new(false), outage: Mutex::default() }
    }

    /// Which peer this is.
    pub(crate) fn host(&self) -> HostId {
        self.host
    }

    /// The peer has not answered for `silence`, or can not be reached. Returns true if this was
    /// logged.
    pub(crate) fn missed(&self, silence: Duration, why: &str) -> bool {
        let mut current = self.outage.lock();
        self.is_away.store(true, Ordering::Release);
        let now = Instant::now();
        let since = now.checked_sub(silence).unwrap_or(now);
        let outage = current.get_or_insert(Outage { since, tried: now, logged_at: None });
        outage.tried = now;
        let is_due = match outage.logged_at {
            None => now - outage.since >= GRACE,
            Some(logged_at) => now - logged_at >= REMIND_EVERY,
        };
        if !is_due {
            return false;
        }
        outage.logged_at = Some(now);
        let away_seconds = (now - outage.since).as_secs();
        tracing::warn!(
            peer = %self.host, why, away_seconds, "peer is lost, start it or check the network"
        );
        true
    }

    /// The peer has answered. Returns true if it had been logged as lost.
    pub(crate) fn heard(&self) -> bool {
        if !self.is_away.load(Ordering::Acquire) {
            return false;
        }
        let mut current = self.outage.lock();
        self.is_away.store(false, Ordering::Release);
        let Some(outage) = current.take().filter(|outage| outage.logged_at.is_some()) else {
            return false;
        };
        tracing::info!(
            peer = %self.host, away_seconds = outage.since.elapsed().as_secs(), "peer is back"
        );
        true
    }

    /// Whether the peer was logged as lost and a recent attempt has failed. A host that is no
    /// longer anyone's peer is not tried any more.
    pub(crate) fn is_lost(&self) -> bool {
        let outage = self.outage.lock();
        outage.as_ref().is_some_and(|outage| {
            outage.logged_at.is_some() && outage.tried.elapsed() < TRIED_LATELY
        })
    }

    /// For how long the peer has been away; `None` unless a recent attempt has failed.
    pub(crate) fn away_for(&self) -> Option<Duration> {
        let outage = self.outage.lock();
        outage
            .as_ref()
            .filter(|outage| outage.tried.elapsed() < TRIED_LATELY)
            .map(|outage| outage.since.elapsed())
    }

    /// How long to wait before the peer is tried again.
    pub(crate) fn pause(&self) -> Duration {
        let outage = self.outage.lock();
        let outage = outage.as_ref().map_or(Duration::ZERO, |outage| outage.since.elapsed());
        (outage / 8).clamp(*PAUSES.start(), *PAUSES.end())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_peer_is_told_once_and_so_is_its_return() {
        let reachability = Reachability::new(HostId(2));
        assert!(!reachability.heard(), "it was never missed");
        assert!(!reachability.missed(Duration::ZERO, "refused"), "it may only be starting");
        assert_eq!(reachability.pause(), *PAUSES.start());
        assert!(!reachability.heard(), "back before anybody was told");
        let logged_at =
            |silence| (0..1000).filter(|_| reachability.missed(silence, "refused")).count();
        assert_eq!(logged_at(GRACE), 1);
        assert!(reachability.is_lost());
        assert!(reachability.heard() && !reachability.is_lost());
        assert!(!reachability.heard());
        assert_eq!(logged_at(100 * GRACE), 1, "lost again");
        assert_eq!(reachability.pause(), *PAUSES.end());
    }
}
