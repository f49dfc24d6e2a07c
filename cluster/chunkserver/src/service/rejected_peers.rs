//! Connections that were refused because they were meant for another server. Each is logged once,
//! and reported to the metadata server for a while.
//!
//! Written by the service, read by the heartbeat. Must not know: sockets, frames. `bounded`: only
//! the newest [`KEPT`] are remembered.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// More entries would not tell more, because the cause is usually one wrong configuration or one
/// moved disk.
const KEPT: usize = 16;
/// How long a refusal is reported. A process that was refused tries again within a second.
const LATELY: Duration = Duration::from_secs(10);
/// How often the log repeats the same refusal.
const REMIND_EVERY: Duration = Duration::from_secs(600);

/// The refused connections and the reasons.
#[derive(Debug, Default)]
pub(crate) struct RejectedPeers(Mutex<VecDeque<Rejection>>);

#[derive(Debug)]
struct Rejection {
    from: IpAddr,
    reason: String,
    logged_at: Instant,
    last: Instant,
}

impl RejectedPeers {
    /// Notes a connection that was refused at `now`. Returns whether it should be logged.
    pub(crate) fn record(&self, from: IpAddr, reason: &str, now: Instant) -> bool {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(same) =
            known.iter_mut().find(|known| known.from == from && known.reason == reason)
        {
            same.last = now;
            let is_due = now.saturating_duration_since(same.logged_at) >= REMIND_EVERY;
            same.logged_at = if is_due { now } else { same.logged_at };
            return is_due;
        }
        if known.len() == KEPT {
            known.pop_front();
        }
        known.push_back(Rejection { from, reason: reason.to_owned(), logged_at: now, last: now });
        true
    }

    /// Returns the recent refusals as text.
    pub(crate) fn lately(&self, now: Instant) -> Vec<String> {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let lately =
            known.iter().filter(|known| now.saturating_duration_since(known.last) < LATELY);
        lately.map(|known| format!("from {}: {}", known.from, known.reason)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    #[test]
    fn each_is_told_once_and_forgotten_when_it_stays_away() {
        let (rejected_peers, start) = (RejectedPeers::default(), Instant::now());
        let from = |last| IpAddr::from(Ipv4Addr::new(10, 0, 0, last));
        assert!(rejected_peers.record(from(1), "another cluster", start));
        assert!(!rejected_peers.record(from(1), "another cluster", start + LATELY));
        assert!(rejected_peers.record(from(2), "another cluster", start));
        assert_eq!(rejected_peers.lately(start + LATELY), ["from 10.0.0.1: another cluster"]);
        assert!(
            rejected_peers.record(from(1), "another cluster", start + REMIND_EVERY),
            "it is still there"
        );
        for last in 3..=200 {
            rejected_peers.record(from(last), "another cluster", start);
        }
        assert_eq!(rejected_peers.lately(start).len(), KEPT);
    }
}
