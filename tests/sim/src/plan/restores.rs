//! The plans of runs with overwrites in bulk, and restores of metadata of any age.

use super::{Plan, draw, mixture, one_of};
use crate::faults::Fault;
use crate::operator::Step;
use spline_types::Level;
use std::time::Duration;

impl Plan {
    /// A short run on a small cluster, in which every chunkserver keeps the catalogue.
    pub(super) fn with_restores(self) -> Self {
        use {Fault::*, Step::*};
        let millis = Duration::from_millis;
        let faults = [Kill, Stop, PowerCut, Blackout, Pause, Isolation, SlowNetwork, Reset];
        Self {
            has_restores: true,
            duration: Duration::from_secs(draw(4..=10)),
            spares_majority: false,
            chunkservers: 3,
            metadata_servers: one_of(&[1, 1, 1, 3]),
            copysets: draw(1..=2),
            level: Level::newest().get(),
            checkpoint_log: one_of(&["2M", "64M"]),
            log_segment: "2M",
            faults_at_once: draw(1..=2),
            fault_pause_max: millis(one_of(&[1000, 3000])),
            fault_time_max: millis(one_of(&[300, 2000])),
            step_pause_max: millis(500),
            burst_max: 12,
            burst_pause_max: millis(1000),
            readers: 0,
            faults: mixture(&faults),
            volume_steps: vec![RestoreInPlace, RestoreInPlace, LoadDiff, RestoreMetadata],
            server_steps: Vec::new(),
            ..self
        }
    }
}
