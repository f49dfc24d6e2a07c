//! Whether this host's disk or network is so much worse than its peers' that it should lead
//! nothing.
//!
//! `leader_transfer` decides with [`judge`], and notes the result in [`HostHealth`]. Peers tell
//! each other their [`PeerHealth`] in the answers to heartbeats. Has no side effects.

use spline_types::lock::Mutex;
pub use spline_types::{Symptom, Thresholds};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use crate::vocabulary::{HostId, NodeId};
use spline_process::clock::Moment;

/// A symptom counts for so long after it was last seen. Heartbeats to the metadata server then do
/// not miss it.
const SYMPTOM_FOR: Duration = Duration::from_secs(3);
/// After a start or a pause of this process, its peers need so long to find out that they reach it
/// again.
const REACHED_AFTER: Duration = Duration::from_secs(3);

/// What a host says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PeerHealth {
    /// The service time of its disk, now or lately, whichever is worse.
    pub(crate) service_time: Duration,
    /// It should not lead if another can.
    pub(crate) is_demoted: bool,
    /// The hosts that it reaches badly.
    pub(crate) unreached: Vec<HostId>,
}

/// The health of this host.
#[derive(Default)]
pub(crate) struct HostHealth {
    state: Mutex<State>,
    /// Whether there is a symptom. Read for each request, without the lock.
    is_sick: AtomicBool,
    /// Set by the user.
    pub(crate) is_demoted: AtomicBool,
    /// Notified when requests that wait for the disk should be sent elsewhere.
    pub(crate) withdrawn: Notify,
}

#[derive(Default)]
struct State {
    thresholds: Thresholds,
    /// The last symptom, and when it was seen.
    symptom: Option<(Symptom, Moment)>,
    /// When the first peer called after the start, or after a pause of this process.
    reached: Option<Moment>,
}

impl HostHealth {
    pub(crate) fn thresholds(&self) -> Thresholds {
        self.state.lock().thresholds
    }

    pub(crate) fn set_thresholds(&self, thresholds: Thresholds) {
        self.state.lock().thresholds = thresholds;
    }

    pub(crate) fn symptom(&self) -> Option<Symptom> {
        self.state.lock().symptom.map(|(symptom, _)| symptom)
    }

    pub(crate) fn is_sick(&self) -> bool {
        self.is_sick.load(Ordering::Acquire)
    }

    /// Whether other hosts should lead rather than this one.
    pub(crate) fn is_last_choice(&self) -> bool {
        self.is_sick() || self.is_demoted.load(Ordering::Relaxed)
    }

    /// Notes what was seen now. Returns the symptom that counts.
    pub(crate) fn note(&self, seen: Option<Symptom>, now: Moment) -> Option<Symptom> {
        let mut state = self.state.lock();
        state.symptom = seen
            .map(|symptom| (symptom, now))
            .or(state.symptom.filter(|(_, at)| now < *at + SYMPTOM_FOR));
        self.is_sick.store(state.symptom.is_some(), Ordering::Release);
        state.symptom.map(|(symptom, _)| symptom)
    }

    pub(crate) fn note_call(&self, now: Moment) {
        self.state.lock().reached.get_or_insert(now);
    }

    pub(crate) fn note_pause(&self) {
        self.state.lock().reached = None;
    }

    /// Whether a peer that does not reach this host says something about the network.
    pub(crate) fn should_be_reached(&self, now: Moment) -> bool {
        self.state.lock().reached.is_some_and(|since| now >= since + REACHED_AFTER)
    }
}

/// What this host suspects of itself.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Suspicion {
    pub(crate) host: HostId,
    /// The service time of overdue requests, if that is slow for this disk.
    pub(crate) stall: Option<Duration>,
    /// Whether the peers' word on the network counts.
    pub(crate) should_be_reached: bool,
}

/// Returns the symptom that a group's other voters confirm, and those voters. They must be a
/// majority of each of `configs`: otherwise the group needs this host anyway, or the others are no
/// better.
pub(crate) fn judge(
    own: Suspicion,
    others: &[(NodeId, &PeerHealth)],
    configs: &[BTreeSet<u64>],
    thresholds: &Thresholds,
) -> Option<(Symptom, Vec<NodeId>)> {
    [Symptom::Disk, Symptom::Network].into_iter().find_map(|symptom| {
        let confirms = |peer: &PeerHealth| match symptom {
            Symptom::Disk => {
                own.stall.is_some_and(|time| thresholds.is_slow(time, peer.service_time))
            }
            Symptom::Network => own.should_be_reached && peer.unreached.contains(&own.host),
        };
        let better = BTreeSet::from_iter(
            others.iter().filter(|(_, peer)| confirms(peer)).map(|(node, _)| node.0),
        );
        (!better.is_empty() && is_majority(&better, configs))
            .then(|| (symptom, better.into_iter().map(NodeId).collect()))
    })
}

/// Whether `up` is a majority of each set of voters. There are two sets while the members change.
pub(crate) fn is_majority(up: &BTreeSet<u64>, configs: &[BTreeSet<u64>]) -> bool {
    configs.iter().all(|voters| 2 * voters.intersection(up).count() > voters.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Host 1 judges itself in a group of three. Each peer is its service time in ms, and whether
    /// it reaches host 1.
    fn verdict(stall: Option<u32>, peers: &[(u32, bool)]) -> Option<Symptom> {
        let health = |(ms, reaches): &(u32, bool)| PeerHealth {
            service_time: *ms * MS,
            unreached: Vec::from_iter((!reaches).then_some(HostId(1))),
            is_demoted: false,
        };
        let peers = Vec::from_iter(peers.iter().map(health));
        let own =
            Suspicion { host: HostId(1), stall: stall.map(|ms| ms * MS), should_be_reached: true };
        let others = Vec::from_iter((2..).map(NodeId).zip(&peers));
        judge(own, &others, &[[1, 2, 3].into()], &Thresholds::default()).map(|(symptom, _)| symptom)
    }

    #[test]
    fn a_stall_counts_only_if_a_majority_is_far_faster() {
        assert_eq!(verdict(Some(400), &[(1, true), (8, true)]), Some(Symptom::Disk));
        assert_eq!(verdict(Some(400), &[(300, true), (500, true)]), None, "all are slow");
        assert_eq!(
            verdict(Some(400), &[(1, true), (100, true)]),
            None,
            "the majority needs a slow one anyway"
        );
        assert_eq!(
            verdict(Some(600), &[(1, true), (100, true)]),
            Some(Symptom::Disk),
            "a hang grows worse than any"
        );
        assert_eq!(verdict(Some(9000), &[(1, true)]), None, "the other one is away");
    }

    #[test]
    fn one_bad_link_does_not_tell_whose_fault_it_is() {
        assert_eq!(verdict(None, &[(1, false), (1, true)]), None);
        assert_eq!(verdict(None, &[(1, false), (1, false)]), Some(Symptom::Network));
    }

    #[test]
    fn a_symptom_outlasts_its_cause_and_a_start_is_none() {
        let (health, now) = (HostHealth::default(), Moment::now());
        health.note(Some(Symptom::Disk), now);
        assert_eq!(health.note(None, now + (SYMPTOM_FOR - MS)), Some(Symptom::Disk));
        assert_eq!((health.note(None, now + SYMPTOM_FOR), health.is_sick()), (None, false));

        assert!(!health.should_be_reached(now + REACHED_AFTER), "it may not listen yet");
        health.note_call(now);
        assert!(!health.should_be_reached(now) && health.should_be_reached(now + REACHED_AFTER));
        health.note_pause();
        assert!(!health.should_be_reached(now + REACHED_AFTER));
    }
}
