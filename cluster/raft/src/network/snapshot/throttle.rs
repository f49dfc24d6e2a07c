//! How fast a host sends snapshots. All its transfers share the limits.
//!
//! Called by `snapshot::send`. Transfers never exceed the configured rate. While the host also
//! serves clients, they take at most half of the time: each item is followed by a pause as long as
//! it took. A busy disk or network thus slows them down by itself, and they never stop.
//! A transfer that paces proposals takes no pauses.

use spline_types::lock::Mutex;
use std::time::Duration;

use tokio::time::Instant;

/// Clients count as present for this long after their last request.
const CLIENTS_FOR: Duration = Duration::from_secs(1);
/// Transfers get this part of the time while there are clients.
const TIME_SHARE: u32 = 2;
/// The most that one item counts. A receiver that hangs must not hold up transfers to others.
const ITEM_TIME_MAX: Duration = Duration::from_millis(100);

/// The limits of all transfers of a host.
pub(crate) struct Throttle {
    bytes_per_second: u64,
    state: Mutex<State>,
}

struct State {
    /// When the rate allows the next item,
    free_at: Instant,
    /// and when the last pause for clients ends.
    paused_until: Instant,
    /// The host's count of requests, and when it was last seen to change.
    requests: u64,
    asked_at: Option<Instant>,
}

impl Throttle {
    /// 0 means no limit of bytes.
    pub(crate) fn new(bytes_per_second: u64) -> Throttle {
        let now = Instant::now();
        let state = State { free_at: now, paused_until: now, requests: 0, asked_at: None };
        Throttle { bytes_per_second, state: Mutex::new(state) }
    }

    /// Notes the host's count of requests when a transfer begins. Nobody looks at it between
    /// transfers, so requests of long ago would otherwise count as new.
    pub(super) fn ignore_earlier(&self, requests: u64) {
        self.state.lock().requests = requests;
    }

    /// Whether clients use this host, which has counted `requests` of them so far.
    pub(crate) fn has_clients(&self, requests: u64, now: Instant) -> bool {
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.requests, requests) != requests {
            state.asked_at = Some(now);
        }
        state.asked_at.is_some_and(|at| now < at + CLIENTS_FOR)
    }

    /// Returns when an item of `bytes` may be sent. `taken` is the time that the item before it
    /// took from clients. If that is zero, the item does not wait for the pauses of others either.
    pub(crate) fn next_send_time(&self, bytes: usize, taken: Duration, now: Instant) -> Instant {
        let by_rate = match self.bytes_per_second {
            0 => Duration::ZERO,
            rate => Duration::from_secs_f64(bytes as f64 / rate as f64),
        };
        let mut state = self.state.lock();
        let start = state.free_at.max(now);
        state.free_at = start + by_rate;
        if taken.is_zero() {
            return start;
        }

        let start = start.max(state.paused_until);
        state.paused_until = start + TIME_SHARE * taken.min(ITEM_TIME_MAX);
        start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_item_costs_its_bytes_or_twice_its_time() {
        let throttle = Throttle::new(1000);
        let now = Instant::now();
        let items = [(500, 0), (500, 10), (1, 30), (1, 60_000), (1, 0), (1, 1)];
        let times = items.map(|(bytes, ms)| {
            (throttle.next_send_time(bytes, Duration::from_millis(ms), now) - now).as_millis()
        });
        assert_eq!(times, [0, 500, 1000, 1060, 1002, 1260]);
    }

    #[test]
    fn requests_before_a_transfer_do_not_slow_it_down() {
        let throttle = Throttle::new(0);
        let now = Instant::now();
        throttle.ignore_earlier(7);
        assert!(!throttle.has_clients(7, now));
        assert!(throttle.has_clients(8, now));

        throttle.ignore_earlier(9);
        assert!(throttle.has_clients(9, now), "another transfer has seen them");
    }

    #[test]
    fn clients_count_for_a_while_after_their_last_request() {
        let throttle = Throttle::new(0);
        let now = Instant::now();
        assert!(!throttle.has_clients(0, now));
        assert!(throttle.has_clients(1, now));
        assert!(throttle.has_clients(1, now + CLIENTS_FOR / 2));
        assert!(!throttle.has_clients(1, now + CLIENTS_FOR));
    }
}
