//! When a queue is lent to the gateway. Pure: time comes as arguments.
//!
//! Lending costs a pause, in which nothing is fetched and the open requests end. So only a busy
//! queue is lent, and attempts become rare while they do not pay.

use std::time::{Duration, Instant};

/// The time over which requests are counted.
const WINDOW: Duration = Duration::from_secs(1);
/// Longest wait for the open requests.
const DRAIN_LIMIT: Duration = Duration::from_millis(10);
/// Longest pause between two attempts.
const PAUSE_MAX: Duration = Duration::from_secs(64);
/// For tests: loans, and the pauses between them, last so many milliseconds.
const TEST_VARIABLE: &str = "SPLINE_TEST_LOAN_MS";

/// How eagerly queues are lent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pace {
    /// A queue with more requests in a [`WINDOW`] is busy.
    pub requests: u32,
    /// Shortest pause between two attempts. A shorter loan has not paid.
    pub pause: Duration,
    /// Whether each loan is recalled after that time.
    pub recalls: bool,
}

impl Pace {
    pub(crate) const USUAL: Self =
        Self { requests: 100, pause: Duration::from_secs(1), recalls: false };

    pub(crate) fn of_environment() -> Self {
        let millis = std::env::var(TEST_VARIABLE).ok().and_then(|text| text.parse().ok());
        let pause = millis.map(Duration::from_millis);
        pause.map_or(Self::USUAL, |pause| Self { requests: 0, pause, recalls: true })
    }
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// nebd serves the queue, and has fetched so many requests since then.
    Own {
        fetched: u32,
        since: Instant,
    },
    /// It fetches nothing, and waits for the open requests.
    Draining {
        until: Instant,
    },
    Lent {
        since: Instant,
        is_recalled: bool,
    },
}

/// The state of one queue.
#[derive(Debug)]
pub(crate) struct LoanPolicy {
    pace: Pace,
    state: State,
    next_attempt: Instant,
    /// The pause before that.
    pause: Duration,
}

impl LoanPolicy {
    pub(crate) fn new(pace: Pace, now: Instant) -> Self {
        let state = State::Own { fetched: 0, since: now };
        Self { pace, state, next_attempt: now, pause: Duration::ZERO }
    }

    /// Whether nebd may fetch.
    pub(crate) fn is_own(&self) -> bool {
        matches!(self.state, State::Own { .. })
    }

    pub(crate) fn is_lent(&self) -> bool {
        matches!(self.state, State::Lent { .. })
    }

    pub(crate) fn note_fetch(&mut self, now: Instant) {
        if let State::Own { fetched, since } = &mut self.state {
            if now >= *since + WINDOW {
                (*fetched, *since) = (0, now);
            }
            *fetched = fetched.saturating_add(1);
        }
    }

    /// Whether the queue is to be lent once it has no open request. Begins and ends the wait for
    /// that.
    pub(crate) fn wants_loan(&mut self, is_possible: impl FnOnce() -> bool, now: Instant) -> bool {
        match self.state {
            State::Own { fetched, .. } => {
                let is_due = fetched > self.pace.requests && now >= self.next_attempt;
                if is_due && is_possible() {
                    self.state = State::Draining { until: now + DRAIN_LIMIT };
                }
            }
            State::Draining { until } if now >= until || !is_possible() => self.resume(now),
            State::Draining { .. } | State::Lent { .. } => {}
        }
        matches!(self.state, State::Draining { .. })
    }

    pub(crate) fn note_loan(&mut self, now: Instant) {
        self.state = State::Lent { since: now, is_recalled: false };
    }

    /// Returns whether a recall must be sent.
    pub(crate) fn recall(&mut self) -> bool {
        let State::Lent { is_recalled, .. } = &mut self.state else { return false };
        !std::mem::replace(is_recalled, true)
    }

    /// Ends a loan or an attempt.
    pub(crate) fn resume(&mut self, now: Instant) {
        let Pace { pause, recalls, .. } = self.pace;
        let has_paid = matches!(self.state, State::Lent { since, .. } if now >= since + pause);
        let next = if has_paid || recalls { pause } else { 2 * self.pause };

        self.pause = next.min(PAUSE_MAX).max(pause);
        self.next_attempt = now + self.pause;
        self.state = State::Own { fetched: 0, since: now };
    }

    /// When the wait for open requests ends, or the loan is to be recalled.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        match self.state {
            State::Draining { until } => Some(until),
            State::Lent { since, is_recalled: false } if self.pace.recalls => {
                Some(since + self.pace.pause)
            }
            State::Own { .. } | State::Lent { .. } => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fetches requests at a steady rate until the queue is to be lent, for two minutes at most.
    fn run(policy: &mut LoanPolicy, now: &mut Instant, per_second: u32) -> Option<Duration> {
        let start = *now;
        for _ in 0..120 * per_second {
            *now += WINDOW / per_second;
            policy.note_fetch(*now);
            if policy.wants_loan(|| true, *now) {
                return Some(*now - start);
            }
        }
        None
    }

    #[test]
    fn only_a_busy_queue_is_lent() {
        let mut now = Instant::now();
        let mut policy = LoanPolicy::new(Pace::USUAL, now);
        assert_eq!(run(&mut policy, &mut now, 100), None);
        assert!(run(&mut policy, &mut now, 125).is_some_and(|took| took < 2 * WINDOW));

        assert!(!policy.is_own());
        assert!(!policy.wants_loan(|| false, now) && policy.is_own());
    }

    #[test]
    fn attempts_that_do_not_pay_become_rare() {
        let mut now = Instant::now();
        let mut policy = LoanPolicy::new(Pace::USUAL, now);
        run(&mut policy, &mut now, 1000);
        for seconds in [1, 2, 4, 8, 16, 32, 64, 64] {
            now += DRAIN_LIMIT;
            assert!(!policy.wants_loan(|| true, now) && policy.is_own());
            assert_eq!(run(&mut policy, &mut now, 1000).map(|it| it.as_secs()), Some(seconds));
        }

        policy.note_loan(now);
        assert_eq!([policy.recall(), policy.recall()], [true, false]);
        now += WINDOW;
        policy.resume(now);
        assert_eq!(run(&mut policy, &mut now, 1000).map(|it| it.as_secs()), Some(1));
    }
}
