//! The proposals that are under way, and how long the next round waits for them.
//!
//! Asked by `proposal_rounds`. A proposal carries its [`RoundTicket`] through openraft. Must not
//! know what a proposal means.

use spline_types::lock::Mutex;
use std::ops::RangeInclusive;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

/// A round waits half as long again as its group's previous one took, within these limits. The
/// timer is exact to a millisecond.
pub(crate) const ROUND_WAIT: RangeInclusive<Duration> =
    Duration::from_millis(1)..=Duration::from_millis(6);

/// The proposals under way in the rounds of a host, except large ones.
#[derive(Default)]
pub(crate) struct RoundTracker {
    in_flight: Mutex<InFlight>,
    drained: Notify,
}

/// The proposals that the next round waits for: those since the last time that a wait was given up.
#[derive(Clone, Copy, Default)]
pub(crate) struct InFlight {
    pub(crate) number: u64,
    pub(crate) proposals: usize,
}

/// When the last small proposal of a group ended, and how long it had taken. Each group has its
/// own, so that a slow one does not make the others wait longer.
#[derive(Default)]
pub(crate) struct Pace(Mutex<Option<(Instant, Duration)>>);

impl Pace {
    fn last(&self) -> MutexGuard<'_, Option<(Instant, Duration)>> {
        // A panic can not leave this half changed, because only assignments run under the lock.
        self.0.lock()
    }

    pub(crate) fn wait(&self) -> Duration {
        let took = self.last().map_or(Duration::ZERO, |(_, took)| took);
        (took * 3 / 2).clamp(*ROUND_WAIT.start(), *ROUND_WAIT.end())
    }

    /// Whether a round has just ended that was slow enough for the timer to measure a wait for its
    /// callers.
    pub(crate) fn follows_slow_round(&self) -> bool {
        let last = *self.last();
        last.is_some_and(|(ended, took)| {
            took >= *ROUND_WAIT.start() && ended.elapsed() < self.wait() / 2
        })
    }
}

/// One proposal's part in a round. It is dropped when the outcome is known.
pub(crate) struct RoundTicket {
    tracker: Arc<RoundTracker>,
    number: u64,
    pace: Arc<Pace>,
    since: Instant,
}

impl RoundTicket {
    pub(crate) fn take(tracker: &Arc<RoundTracker>, pace: &Arc<Pace>) -> RoundTicket {
        let mut in_flight = tracker.in_flight();
        in_flight.proposals += 1;
        RoundTicket {
            tracker: tracker.clone(),
            number: in_flight.number,
            pace: pace.clone(),
            since: Instant::now(),
        }
    }
}

impl Drop for RoundTicket {
    fn drop(&mut self) {
        *self.pace.last() = Some((Instant::now(), self.since.elapsed()));

        let mut in_flight = self.tracker.in_flight();
        if in_flight.number != self.number {
            return;
        }
        in_flight.proposals -= 1;
        if in_flight.proposals == 0 {
            self.tracker.drained.notify_waiters();
        }
    }
}

impl RoundTracker {
    pub(crate) fn in_flight(&self) -> MutexGuard<'_, InFlight> {
        // A panic can not leave this half changed, because only assignments run under the lock.
        self.in_flight.lock()
    }

    /// Waits until no proposal is under way.
    pub(crate) async fn drained(&self) {
        // Made before the check, so that no notification is missed.
        let drained = self.drained.notified();
        if self.in_flight().proposals > 0 {
            drained.await;
        }
    }

    /// Gives up the proposals that are under way, unless that was done since `number`: no later
    /// round waits for them.
    pub(crate) fn abandon(&self, number: u64) {
        let mut in_flight = self.in_flight();
        if in_flight.number == number && in_flight.proposals > 0 {
            *in_flight = InFlight { number: number + 1, proposals: 0 };
            self.drained.notify_waiters();
        }
    }
}
