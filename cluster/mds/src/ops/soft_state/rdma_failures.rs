//! The pairs of hosts between which processes have given RDMA up, as they report each second.
//!
//! Has no side effects: callers pass the time.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// A failure counts for five reports.
const LIVE: Duration = Duration::from_secs(5);
/// Most pairs. An operator reads only the first ones.
const PAIRS_MAX: usize = 1024;
/// Most letters of a reason.
const REASON_MAX: usize = 300;

/// Two hosts, the lower address first.
pub(crate) type HostPair = [IpAddr; 2];

/// When each pair was last reported with each reason.
#[derive(Debug, Default)]
pub(crate) struct RdmaFailures(BTreeMap<(String, HostPair), Instant>);

impl RdmaFailures {
    pub(crate) fn note_failure(&mut self, from: IpAddr, to: IpAddr, reason: &str, now: Instant) {
        let reason = reason.chars().filter(|it| !it.is_control()).take(REASON_MAX).collect();
        let key = (reason, [from.min(to), from.max(to)]);
        if !self.0.contains_key(&key) {
            self.0.retain(|_, at| now < *at + LIVE);
        }
        if self.0.len() < PAIRS_MAX || self.0.contains_key(&key) {
            self.0.insert(key, now);
        }
    }

    pub(crate) fn by_reason(&self, now: Instant) -> BTreeMap<&str, BTreeSet<HostPair>> {
        let mut all = BTreeMap::<_, BTreeSet<_>>::new();
        for ((reason, pair), _) in self.0.iter().filter(|(_, at)| now < **at + LIVE) {
            all.entry(reason.as_str()).or_default().insert(*pair);
        }
        all
    }
}
