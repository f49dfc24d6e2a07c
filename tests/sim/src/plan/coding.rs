//! The plans of runs with erasure coding: one of the other plans, on six to eight chunkservers.

use super::{Focus, Plan, Scenario, SmallDisks, chance, draw, one_of};
use crate::faults::Fault;
use crate::operator::Step;
use spline_types::Level;
use std::time::Duration;

/// One of so many seeds has small disks. The others include those with shared machines.
const SMALL_DISK_SEEDS: u64 = 3;

impl Plan {
    pub(super) fn with_coding(self, seed: u64) -> Self {
        let plan = match draw(0..20) {
            _ if seed % SMALL_DISK_SEEDS == 1 => self.with_coding_on_small_disks(),
            0..5 => self.with_lost_disks(),
            5 => self.with_file_system().with_switches(),
            6 | 7 => self.with_merges().with_pauses().with_switches(),
            8..11 => self.focused(Focus::Crashes).with_pauses().with_switches(),
            11 | 12 => self.focused(Focus::DamageAndMoves).with_pauses(),
            13 => self.focused(Focus::LateMessages).with_pauses().with_switches(),
            _ => self.with_switches(),
        };
        let chunkservers = match plan.small_disks {
            Some(_) => 6,
            None if plan.volume_steps.contains(&Step::LoseShards) => 8,
            None => draw(6..=8),
        };
        Self { codes: true, chunkservers, level: Level::newest().get(), ..plan }
    }

    /// Coding below a mirror, tenants or a tier.
    pub(super) fn with_coding_and_another_subject(self) -> Self {
        let plan = match draw(0..3) {
            0 => Self { replicas: 3, copysets: 1, ..self.with_sites() },
            1 => self.with_tenants().with_pauses(),
            _ => self.with_file_system().with_tier(),
        };
        Self { codes: true, chunkservers: 6, level: Level::newest().get(), ..plan }
    }

    /// Guests pause, so that their data gets cold.
    fn with_pauses(self) -> Self {
        let duration = self.duration.max(Duration::from_secs(draw(8..=16)));
        Self { duration, burst_pause_max: Duration::from_secs(one_of(&[2, 4])), ..self }
    }

    /// Coding is turned off and on.
    fn with_switches(self) -> Self {
        let switches = vec![Step::SwitchCoding; draw(0..3)];
        Self { server_steps: [self.server_steps.clone(), switches].concat(), ..self }
    }

    /// Two disks are lost at once, or so many that a salvage is needed. Nothing else moves
    /// replicas.
    fn with_lost_disks(self) -> Self {
        use {Fault::*, Step::*};
        let loss = if chance(0.3) { LoseTwoDisks } else { LoseShards };
        Self {
            spares_majority: false,
            copysets: 1,
            stalls: 0.0,
            rebuild_after: Duration::from_secs(600),
            fault_time_max: Duration::from_secs(1),
            burst_max: one_of(&[4, 12]),
            faults: vec![Kill, Pause, Reset, SlowDisk, SlowNetwork],
            volume_steps: vec![Create, Snapshot, Snapshot, Clone, loss, loss],
            server_steps: vec![Scrub],
            ..self.with_pauses()
        }
    }

    fn with_coding_on_small_disks(self) -> Self {
        let scenario = one_of(&Scenario::OF_CODING);
        let small =
            SmallDisks { scenario, limits_tenant: false, lacks_room: false, percent_at_return: 0 };
        Self { copysets: one_of(&[2, 4]), ..self.with_scenario(small) }
    }
}
