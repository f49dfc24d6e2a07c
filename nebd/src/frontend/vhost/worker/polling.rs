//! How long a thread polls for the next request before it sleeps. Polling costs less than a short
//! sleep.
//!
//! Used by the worker. Pure: time comes as arguments. `bounded`: at most [`LONGEST`] after the last
//! answer. There is no polling while the guest's requests come further apart than that, so an idle
//! or slow guest costs no CPU time.

use std::time::Duration;

/// Longest polling: what a sleep and a wake-up between two processors cost, and the limit that
/// QEMU's own threads use.
pub(crate) const LONGEST: Duration = Duration::from_micros(32);
/// First polling, once it seems worth while.
const SHORTEST: Duration = Duration::from_micros(4);

/// The polling time, adapted to the guest.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Polling {
    window: Duration,
}

impl Polling {
    /// How long to poll now.
    pub(crate) fn window(&self) -> Duration {
        self.window
    }

    /// Records that the guest's next request came `waited` after the last answer, whether the
    /// thread polled or slept.
    pub(crate) fn learn(&mut self, waited: Duration) {
        if waited > LONGEST {
            self.window = Duration::ZERO;
        } else if waited > self.window {
            self.window = (self.window * 2).clamp(SHORTEST, LONGEST);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn us(count: u64) -> Duration {
        Duration::from_micros(count)
    }

    #[test]
    fn the_window_grows_while_requests_come_quickly_and_closes_when_they_do_not() {
        let mut polling = Polling::default();
        assert_eq!(polling.window(), Duration::ZERO);
        for expected in [4, 8, 16, 16, 16] {
            polling.learn(us(12));
            assert_eq!(polling.window(), us(expected));
        }
        polling.learn(us(30));
        polling.learn(us(32));
        assert_eq!(polling.window(), LONGEST);
        polling.learn(us(33));
        assert_eq!(polling.window(), Duration::ZERO);
    }
}
