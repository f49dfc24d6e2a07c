//! When a link looks for more work instead of sleeping.
//!
//! A client with one request at a time spends much of its time on wake-ups. Busy polling saves
//! those of the gateway, and costs a processor. So a link polls only for such a client, and only
//! for what has lately come quickly. Pure. Used by the link's `ring`.

use std::time::{Duration, Instant};

/// Longest time of polling for one event. KVM polls as long for an idle guest.
const LIMIT: Duration = Duration::from_micros(200);
/// So many requests in a row must be quick. One is too few: a flush follows its write at once.
const QUICK_REQUESTS: u8 = 2;

/// What a link has waited for lately.
pub(super) struct BusyPolling {
    /// When it last took or answered a request.
    moved_at: Instant,
    /// Requests that have been running since.
    running: usize,
    /// How many requests in a row have come soon after the answer before.
    quick_requests: u8,
    /// The last lone request was answered soon.
    is_engine_quick: bool,
}

impl BusyPolling {
    pub(super) fn new(now: Instant) -> Self {
        Self { moved_at: now, running: 0, quick_requests: 0, is_engine_quick: false }
    }

    /// Notes that requests were taken or answered, and how many run now.
    pub(super) fn moved(&mut self, running: usize, now: Instant) {
        let is_quick = now < self.moved_at + LIMIT;
        match self.running {
            0 if is_quick => self.quick_requests = self.quick_requests.saturating_add(1),
            1 => self.is_engine_quick = is_quick,
            _ => self.quick_requests = 0,
        }
        (self.moved_at, self.running) = (now, running);
    }

    /// Whether the next event will probably come soon.
    pub(super) fn goes_on(&self, now: Instant) -> bool {
        let is_expected = match self.running {
            0 => true,
            1 => self.is_engine_quick,
            _ => false,
        };
        is_expected && self.quick_requests >= QUICK_REQUESTS && now < self.moved_at + LIMIT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOON: Duration = Duration::from_micros(50);

    /// Whether a link polls in each state.
    #[derive(PartialEq, Eq, Debug, Default)]
    struct Polls {
        for_answer: bool,
        for_request: bool,
    }

    /// A client that sends `depth` requests at once, and waits for all answers.
    fn polls(depth: usize, client: Duration, engine: Duration) -> Polls {
        let mut now = Instant::now();
        let (mut polling, mut polls) = (BusyPolling::new(now), Polls::default());
        for _ in 0..QUICK_REQUESTS {
            now += client;
            polling.moved(depth, now);
            polls.for_answer = polling.goes_on(now);

            now += engine;
            polling.moved(0, now);
            polls.for_request = polling.goes_on(now);
            assert!(!polling.goes_on(now + LIMIT));
        }
        polls
    }

    #[test]
    fn a_link_polls_only_for_quick_events_of_a_client_with_one_request() {
        assert_eq!(polls(1, SOON, SOON), Polls { for_answer: true, for_request: true });
        assert_eq!(polls(1, SOON, LIMIT), Polls { for_answer: false, for_request: true });
        assert_eq!(polls(1, LIMIT, SOON), Polls::default());
        assert_eq!(polls(2, SOON, SOON), Polls::default());
    }

    #[test]
    fn a_client_that_pauses_after_each_flush_is_not_polled_for() {
        let mut now = Instant::now();
        let mut polling = BusyPolling::new(now);
        for (waited, running) in [(LIMIT, 1), (SOON, 0), (SOON, 1), (SOON, 0)].repeat(3) {
            now += waited;
            polling.moved(running, now);
            assert!(!polling.goes_on(now));
        }
    }
}
