//! The plans of runs with RDMA. In most, nothing else fails.

use super::{Plan, draw, one_of};
use crate::faults::Fault;
use crate::operator::Step;
use spline_types::Level;
use std::time::Duration;

/// One of so many seeds has the other faults too. Half of those have erasure coding.
const MIXED_SEEDS: u64 = 4;

impl Plan {
    pub(super) fn with_rdma(self, seed: u64) -> Self {
        let mut plan = match (seed % MIXED_SEEDS, seed / MIXED_SEEDS % MIXED_SEEDS) {
            (0, 0) => self.with_coding(seed),
            (0, 1) => self.with_coding_and_another_subject(),
            (0, _) => self,
            _ => self.without_faults(),
        };
        plan.faults.push(Fault::DroppedRdma);
        // Otherwise no path would come back after its first failure.
        plan.server_steps.push(Step::SwitchRdma);
        Self { has_rdma: true, level: Level::newest().get(), ..plan }
    }

    /// Guests are nearly always busy, so that they meet each pause.
    fn without_faults(self) -> Self {
        Self {
            duration: Duration::from_secs(draw(4..=10)),
            spares_majority: false,
            faults: Vec::new(),
            faults_at_once: 1,
            fault_pause_max: Duration::from_secs(3),
            fault_time_max: Duration::from_secs(one_of(&[1, 4, 12])),
            step_pause_max: Duration::from_secs(6),
            burst_max: one_of(&[4, 12]),
            burst_pause_max: Duration::from_millis(300),
            volume_steps: vec![Step::RaiseLevel],
            server_steps: Vec::new(),
            ..self
        }
    }

    /// Whether guests have no other reason to wait.
    pub(crate) fn fails_only_rdma(&self) -> bool {
        self.faults == [Fault::DroppedRdma]
            && self.server_steps == [Step::SwitchRdma]
            && self.volume_steps == [Step::RaiseLevel]
    }
}
