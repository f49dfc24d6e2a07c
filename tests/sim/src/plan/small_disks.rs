//! The plans of runs with small disks: one of the other plans, made short, with one scenario.

use super::{Plan, chance, draw, mixture, one_of};
use crate::faults::Fault;
use crate::operator::Step;
use crate::ownership::SMALL_CAPACITY;
use spline_types::Level;
use std::time::Duration;

/// What happens to the space, beside the faults.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Scenario {
    /// A disk is away while all data is overwritten.
    ReturningDisk,
    /// A disk dies while all are full.
    DeadDisk,
    /// A disk is replaced after small writes into holes between snapshots.
    ReplacedDisk,
    /// A flatten, asked or automatic, does not fit at first.
    Flatten,
    /// Nor does the restore of a backup.
    Restore,
    /// A pool or a tenant is full, beside another.
    FullNeighbour,
    /// Files are overwritten and replaced more often than their old data fits.
    FileGarbage,
    /// The pool or the tenant of a file system is full.
    FullFileSystem,
    /// A mirrored volume is overwritten while the line is down.
    MirrorOutage,
    /// The rounds of a nearly full primary fail for a moment.
    NearlyFullPrimary,
    /// A volume moves to another pool while its guest writes. Another move loses its room.
    Move,
    /// The smallest disk gets full while it leads nothing.
    SmallFollower,
    /// A large disk dies or is drained, and smaller ones must take its replicas.
    SpareDisks,
    /// A guest needs the space of volumes in the trash.
    Trash,
    /// The metadata of a full cluster is restored from a backup that lacks a volume.
    RestoredMetadata,
    /// The round of a mirror does not fit beside the guests of the standby.
    FullStandby,
    /// A pool that codes gets full, and takes overwrites.
    FullCodedPool,
    /// A volume that only fits if it is coded is cut and overwritten, and loses a disk.
    CodedVolume,
}

impl Scenario {
    /// By the remainder of the seed.
    pub(crate) const ALL: [Self; 16] = [
        Self::ReturningDisk,
        Self::DeadDisk,
        Self::ReplacedDisk,
        Self::Flatten,
        Self::Restore,
        Self::FullNeighbour,
        Self::FileGarbage,
        Self::FullFileSystem,
        Self::MirrorOutage,
        Self::NearlyFullPrimary,
        Self::Move,
        Self::SmallFollower,
        Self::SpareDisks,
        Self::Trash,
        Self::RestoredMetadata,
        Self::FullStandby,
    ];

    /// Those of runs with erasure coding.
    pub(crate) const OF_CODING: [Self; 2] = [Self::FullCodedPool, Self::CodedVolume];

    fn may_limit_tenant(self) -> bool {
        use Scenario::*;
        matches!(
            self,
            Flatten | Restore | FullNeighbour | FileGarbage | FullFileSystem | MirrorOutage | Move
        )
    }

    pub(crate) fn counter(self) -> String {
        format!("scenario.{self:?}")
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct SmallDisks {
    pub(crate) scenario: Scenario,
    /// A tenant's limit is small, in place of the disks.
    pub(crate) limits_tenant: bool,
    /// The spare disks are too small for the data.
    pub(crate) lacks_room: bool,
    /// How full the cluster is when a disk returns.
    pub(crate) percent_at_return: u64,
}

impl Plan {
    /// Whether a tenant's limit is small, in place of the disks.
    pub(crate) fn limits_tenant(&self) -> bool {
        self.small_disks.is_some_and(|small| small.limits_tenant)
    }

    /// Whether the second site has the small disks, in place of the first.
    pub(crate) fn has_small_standby(&self) -> bool {
        self.small_disks.is_some_and(|small| small.scenario == Scenario::FullStandby)
    }

    pub(super) fn with_small_disks(self, seed: u64) -> Self {
        let count = Scenario::ALL.len() as u64;
        let scenario = Scenario::ALL[(seed % count) as usize];
        let is_variant = (seed / count).is_multiple_of(2);
        let small = SmallDisks {
            scenario,
            limits_tenant: is_variant && scenario.may_limit_tenant(),
            lacks_room: is_variant && scenario == Scenario::SpareDisks,
            percent_at_return: one_of(&[60, 85, 85]),
        };
        self.with_scenario(small)
    }

    pub(super) fn with_scenario(mut self, small: SmallDisks) -> Self {
        use {Fault::*, Scenario::*};
        let (secs, scenario) = (Duration::from_secs, small.scenario);

        // Another program's data would explain any refusal, and a scenario may lose any one disk.
        self.faults.retain(|it| !matches!(it, FullDisk | FailingDisk | BitRot | MisdirectedWrite));
        self.faults.push(Kill);
        let plan = match scenario {
            FileGarbage | FullFileSystem => self.with_file_system().with_one_mount(small),
            MirrorOutage | NearlyFullPrimary | FullStandby => self.with_sites(),
            SpareDisks => self.with_few_requests(small).with_spare_disks(small),
            _ => self.with_few_requests(small),
        };

        // A short log makes a replica that was away need a transfer.
        let needs_transfer = matches!(scenario, ReturningDisk | ReplacedDisk | SpareDisks);
        let is_roomy = small.limits_tenant || scenario == FullStandby;
        Self {
            small_disks: Some(small),
            // A flatten logs 2 MiB at once, and a tier that brings data back 1 MiB.
            log_segment: "4M",
            duration: secs(draw(4..=8)),
            spares_majority: false,
            level: Level::newest().get(),
            capacity: if is_roomy { "1G" } else { SMALL_CAPACITY },
            checkpoint_log: if needs_transfer { "64K" } else { "256K" },
            rebuild_after: secs(600),
            faults_at_once: plan.faults_at_once.min(2),
            fault_pause_max: secs(3),
            fault_time_max: plan.fault_time_max.min(secs(3)),
            step_pause_max: secs(2),
            ..plan
        }
    }

    /// The usual guests and steps go on beside the scenario.
    fn with_few_requests(self, small: SmallDisks) -> Self {
        use Step::*;
        let usual = [Create, Delete, Migrate, Snapshot, DeleteSnapshot, RollBack, Clone, Flatten];
        let volume_steps = match small.scenario {
            // They make one snapshot at most, so the data still fits.
            Scenario::ReturningDisk if small.percent_at_return > 60 => vec![Migrate, ReadSnapshot],
            Scenario::SpareDisks | Scenario::Trash => vec![Migrate, ReadSnapshot],
            // It does nothing. The restore would undo what other steps do meanwhile.
            Scenario::RestoredMetadata => vec![RaiseLevel],
            // A restore asks for a quarter of the limit, which only these guests are sure to have.
            Scenario::FullNeighbour => [mixture(&usual), vec![BackUp]].concat(),
            _ => mixture(&usual),
        };
        let server_steps = match small.scenario {
            // The maintenance that transfers a leadership would hold up their own, or their drain.
            Scenario::SmallFollower | Scenario::SpareDisks => vec![Scrub],
            _ => vec![TransferLeadership, TransferLeadership, Scrub],
        };

        let has_two_classes = small.scenario == Scenario::Move
            || (small.scenario == Scenario::FullNeighbour && !small.limits_tenant);
        Self {
            chunkservers: if has_two_classes { 6 } else { 3 },
            has_two_classes,
            metadata_servers: one_of(&[1, 1, 1, 3]),
            copysets: draw(1..=3),
            burst_max: 4,
            readers: 0,
            trims: false,
            volume_steps,
            server_steps,
            ..self
        }
    }

    fn with_spare_disks(self, small: SmallDisks) -> Self {
        // Of several copysets some would fit, and may then fill a small disk.
        let copysets = if small.lacks_room { 1 } else { draw(2..=4) };
        Self { chunkservers: draw(4..=5), copysets, ..self }
    }

    /// No fault costs the mount its registration, so only a lack of space lets a call fail.
    fn with_one_mount(self, small: SmallDisks) -> Self {
        use Fault::*;
        let kills = mixture(&[KillClient, KillFileServers, KillBoth]);
        let has_tier = !small.limits_tenant && chance(0.3);
        Self {
            chunkservers: 3,
            mounts: 1,
            spares_mounts: true,
            faults_at_once: 1,
            faults: [kills, mixture(&[Kill, Stop, Reset, PowerCut, Pause, Isolation])].concat(),
            tier_keep: Duration::from_secs(has_tier.into()),
            ..self
        }
    }
}
