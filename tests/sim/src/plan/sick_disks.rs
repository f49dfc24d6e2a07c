//! The plans of runs with sick disks: a few seconds of damage among other faults, and an ending.

use super::{Plan, chance, draw, mixture, one_of};
use crate::faults::Fault;
use crate::operator::Step;
use spline_types::Level;
use std::time::Duration;

/// Groups of three neighbouring seeds take turns, and one group of three has erasure coding. So it
/// also meets the shared machines of the multiples of three.
const CODING_TURN: u64 = 3;

#[derive(Clone, Copy, Debug)]
pub(crate) struct SickDisks {
    pub(crate) spread: Spread,
    pub(crate) ending: Ending,
}

/// Which disks damage what.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Spread {
    /// Each disk damages the blocks at its own positions in slots, and their checksums.
    AllDisks,
    /// One disk damages all blocks and whole pages of checksums. It loses writes of blocks.
    OneDisk,
    /// The same, but it loses writes of checksums instead, and damages their log. Both together
    /// could leave an old block with its old checksum, which no read can notice.
    OneDiskWithChecksumLog,
}

/// What happens after the last fault, while the damage is still on the disks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Ending {
    /// Only the usual checks.
    Checks,
    /// A disk is drained until it is empty.
    Drain,
    /// A disk is lost, or its log is.
    LostDisk,
    /// A disk is lost while another lags. That one has the only sound copy of some blocks.
    LostDiskAndLaggard,
    /// All copies of some blocks are destroyed, a disk is drained, and the blocks are overwritten.
    LostBlocks,
    /// A disk loses writes together with their checksums.
    StaleReplica,
}

impl Ending {
    pub(crate) const ALL: [Self; 6] = [
        Self::Checks,
        Self::Drain,
        Self::LostDisk,
        Self::LostDiskAndLaggard,
        Self::LostBlocks,
        Self::StaleReplica,
    ];

    pub(crate) fn counter(self) -> String {
        format!("ending.{self:?}")
    }
}

impl Plan {
    pub(super) fn with_sick_disks(self, seed: u64) -> Self {
        use Ending::*;
        let codes = (seed / CODING_TURN).is_multiple_of(CODING_TURN);
        let ending = if codes {
            one_of(&[Checks, Drain, Drain, LostDisk, LostDisk, LostBlocks, LostBlocks])
        } else if chance(0.7) {
            one_of(&[Checks, Checks, Drain, LostDisk])
        } else {
            one_of(&[LostDiskAndLaggard, LostBlocks, StaleReplica])
        };
        let spread = if matches!(ending, LostBlocks | LostDiskAndLaggard) || chance(0.65) {
            Spread::AllDisks
        } else {
            one_of(&[Spread::OneDisk, Spread::OneDiskWithChecksumLog])
        };

        let plan = self.with_damage(codes);
        let spare_disks = match ending {
            Drain | LostBlocks => 1,
            Checks | LostDisk => draw(0..=1),
            LostDiskAndLaggard | StaleReplica => 0,
        };
        let plan = Self {
            sick_disks: Some(SickDisks { spread, ending }),
            chunkservers: plan.chunkservers + spare_disks,
            ..plan
        };

        match ending {
            Checks if !codes && chance(0.3) => plan.with_sick_file_system(),
            Checks | Drain | LostDisk => plan,
            // A part of a block that only the laggard has sound would be written on the damage.
            LostDiskAndLaggard => {
                Self { whole_blocks: true, copysets: 1, ..plan.without_snapshots() }
            }
            LostBlocks | StaleReplica => plan.without_snapshots(),
        }
    }

    /// Whether the run ends in this way.
    pub(crate) fn ends_with(&self, ending: Ending) -> bool {
        self.sick_disks.is_some_and(|sick| sick.ending == ending)
    }

    fn with_damage(self, codes: bool) -> Self {
        use {Fault::*, Step::*};
        let millis = Duration::from_millis;
        let damage = mixture(&[BadSector, BadSector, BitRot, LostWrite, MisdirectedWrite]);
        let kinds = mixture(&[Kill, Stop, PowerCut, Blackout, Isolation, SlowDisk, Reset]);
        let mut others = Vec::from_iter(damage.iter().step_by(2).map(|_| one_of(&kinds)));
        let mut volume_steps =
            mixture(&[Create, Snapshot, ReadSnapshot, DeleteSnapshot, RollBack, Clone, Flatten]);

        // A guest that has been replaced may read old data from a paused leader.
        if chance(0.3) {
            others.push(ClockPause);
        } else if chance(0.4) {
            others.extend([RestartNebd, RestartNebd]);
            volume_steps.extend([Migrate, FailOver]);
        }

        Self {
            duration: Duration::from_secs(if codes { draw(5..=8) } else { draw(3..=6) }),
            spares_majority: false,
            chunkservers: if codes { 6 } else { 3 },
            metadata_servers: 1,
            copysets: one_of(&[1, 1, 2]),
            level: Level::newest().get(),
            checkpoint_log: one_of(&["64K", "64K", "256K", "2M"]),
            faults_at_once: draw(3..=5),
            stalls: one_of(&[0.0, 0.0, 0.3]),
            fault_pause_max: millis(one_of(&[400, 1200])),
            fault_time_max: millis(one_of(&[500, 2000])),
            step_pause_max: millis(one_of(&[1000, 2000])),
            burst_max: one_of(&[4, 12]),
            burst_pause_max: millis(if codes { 3000 } else { one_of(&[300, 1000]) }),
            whole_blocks: false,
            codes,
            faults: [damage, others].concat(),
            volume_steps,
            server_steps: mixture(&[Drain, Drain, Scrub, TransferLeadership, LoseSickDisk]),
            ..self
        }
    }

    /// A snapshot would keep the blocks that an ending destroys, and would have writes go to new
    /// slots.
    fn without_snapshots(self) -> Self {
        Self { checkpoint_log: "64K", volume_steps: vec![Step::RaiseLevel], ..self }
    }

    /// Each mount finds the leader by itself, so one may still ask a leader that was paused.
    fn with_sick_file_system(mut self) -> Self {
        self.faults.retain(|fault| *fault != Fault::RestartNebd);
        self.faults.extend([Fault::ClockPause; 3]);
        let files = self.clone().with_file_system();
        Self {
            duration: self.duration,
            chunkservers: self.chunkservers,
            metadata_servers: 1,
            spares_mounts: false,
            kills_within_calls: 0.0,
            faults: self.faults,
            volume_steps: vec![Step::Snapshot],
            server_steps: vec![Step::Scrub, Step::Drain],
            ..files
        }
    }
}
