//! Shows that the steps of a run have met lent queues.

use crate::guest::{Address, Guest};
use crate::site::Site;
use anyhow::ensure;

/// A queue is lent for half of the time, so one of so many samples finds it lent.
const SAMPLES_MIN: u64 = 40;

#[derive(Debug, Default)]
pub(super) struct Loans {
    steps_with_queues: u64,
    steps_with_loans: u64,
}

impl Loans {
    /// Called after each step.
    pub(super) fn sample(&mut self, guests: &[Guest], site: &Site) {
        if guests.iter().any(|guest| matches!(guest.address, Address::Vhost(_))) {
            self.steps_with_queues += 1;
            self.steps_with_loans += u64::from(site.has_lent_queue());
        }
    }

    pub(super) fn ensure_some(&self) -> anyhow::Result<()> {
        let is_proven = self.steps_with_queues < SAMPLES_MIN || self.steps_with_loans > 0;
        ensure!(is_proven, "no queue was lent, so the run proves little: {self:?}");
        Ok(())
    }
}
