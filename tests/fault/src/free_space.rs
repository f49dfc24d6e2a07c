//! Checks that writes are refused for want of space only around a full disk.
//!
//! Has no side effects. The workload reports refusals, and the test reports when a disk is full.

use spline_types::lock::Mutex;
use std::time::Instant;

/// Whether the cluster of a workload has room.
#[derive(Debug, Default)]
pub struct FreeSpace(Mutex<State>);

#[derive(Clone, Copy, Debug, Default)]
enum State {
    /// No disk was ever full.
    #[default]
    Plenty,
    /// A disk is full, or some server may still think so.
    Short,
    /// All servers have known since this time that there is room again.
    Back(Instant),
}

impl FreeSpace {
    /// Records that a disk is about to be filled.
    pub fn runs_short(&self) {
        *self.0.lock() = State::Short;
    }

    /// Records that all servers know since `at` that there is room again.
    pub fn comes_back(&self, at: Instant) {
        *self.0.lock() = State::Back(at);
    }

    /// Whether a write that was sent at this time may be refused.
    pub fn excuses(&self, sent: Instant) -> bool {
        match *self.0.lock() {
            State::Plenty => false,
            State::Short => true,
            State::Back(since) => sent <= since,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn only_writes_that_met_a_full_disk_may_be_refused() {
        let (free_space, sent) = (FreeSpace::default(), Instant::now());
        assert!(!free_space.excuses(sent));
        free_space.runs_short();
        assert!(free_space.excuses(sent));
        free_space.comes_back(sent + Duration::from_secs(1));
        assert!(free_space.excuses(sent), "was under way");
        assert!(!free_space.excuses(sent + Duration::from_secs(2)));
    }
}
